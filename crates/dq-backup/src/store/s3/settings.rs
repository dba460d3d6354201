//! Builds an S3 client from the `AWS_…` environment variables, without connecting.
//!
//! The library's `from_env` would not do: it keeps a final line break, panics later on a value that does not fit in a URL
//! or a header, and repeats URLs in its errors, with their passwords.

use std::collections::BTreeMap;
use std::ffi::OsString;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::{Certificate, ClientConfigKey, ClientOptions, RetryConfig};
use reqwest::{Proxy, Url};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::failure::with_causes;
use super::transport::Connector;
use crate::Result;

/// The longest timeout of a request, unless AWS_TIMEOUT is set. It allows for one part over a slow uplink.
const TIMEOUT: &str = "10m";

const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
const METADATA_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";

/// The variables that concern S3, trimmed and not empty.
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn new(environment: impl Iterator<Item = (OsString, OsString)>) -> Result<Settings> {
        let mut variables = BTreeMap::new();
        for (name, value) in environment {
            let name = name.to_string_lossy().into_owned();
            if setting(&name).is_none() && name != CA_BUNDLE && name != METADATA_DISABLED {
                continue;
            }
            // Values that come from files often end in a line break.
            let Some(value) = value.to_str().map(str::trim) else {
                bail!("{name} is not valid UTF-8");
            };
            if !value.is_empty() {
                variables.insert(name, value.to_owned());
            }
        }
        // An endpoint for other services is none of our business if S3 has its own.
        if variables.contains_key("AWS_ENDPOINT_URL_S3") {
            variables.retain(|name, _| setting(name) != Some(Setting::Endpoint));
        }
        for (name, value) in &mut variables {
            // The value may be a secret, so it is never shown.
            check(name, value).map_err(|error| format!("{name} {error}"))?;
        }
        Ok(Settings(variables))
    }

    fn get(&self, wanted: Setting) -> Option<&str> {
        let mut variables = self.0.iter();
        let found = variables.rfind(|(name, _)| setting(name) == Some(wanted));
        found.map(|(_, value)| value.as_str())
    }

    fn endpoint(&self) -> Option<&str> {
        self.get(Setting::S3Endpoint)
            .or(self.get(Setting::Endpoint))
    }

    /// Returns the endpoint if it is not encrypted.
    pub(super) fn plain_endpoint(&self) -> Option<&str> {
        self.endpoint().filter(|url| url.starts_with("http://"))
    }

    pub(super) fn client(&self, bucket: &str) -> Result<AmazonS3> {
        self.check_complete()?;
        // A provider that is already installed will do.
        #[allow(deprecated, reason = "the same provider as in dq-tls")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let options = self.options()?;
        let error = match self.build(bucket, options.clone()) {
            Ok(client) => return Ok(client),
            Err(error) => with_causes(&error),
        };
        // A small image has no CA certificates, and plain HTTP needs none.
        match self.build(bucket, options.with_no_system_certificates(true)) {
            Ok(client) if self.plain_endpoint().is_some() => Ok(client),
            Ok(_) => bail!(
                "cannot load the system's CA certificates: install ca-certificates, or set {CA_BUNDLE}: {error}"
            ),
            Err(error) => bail!("{}: check the AWS_… variables", with_causes(&error)),
        }
    }

    fn check_complete(&self) -> Result<()> {
        let has = |setting| self.get(setting).is_some();
        // Most other stores accept the library's default, us-east-1.
        if !has(Setting::Region) && !has(Setting::DefaultRegion) && self.endpoint().is_none() {
            bail!("set AWS_REGION to the bucket's region, or AWS_ENDPOINT_URL_S3 to another store");
        }
        if has(Setting::AccessKeyId) != has(Setting::SecretAccessKey) {
            bail!("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither");
        }
        // The spellings that the library takes for true.
        let is_true =
            |value: &str| ["1", "true", "on", "yes", "y"].contains(&&*value.to_lowercase());
        let is_anonymous = self.get(Setting::SkipSignature).is_some_and(is_true);
        let has_credentials = has(Setting::AccessKeyId)
            || is_anonymous
            || has(Setting::ContainerCredentialsRelativeUri)
            || (has(Setting::WebIdentityTokenFile) && has(Setting::RoleArn))
            || (has(Setting::ContainerCredentialsFullUri)
                && has(Setting::ContainerAuthorizationTokenFile));
        let disabled = self.0.get(METADATA_DISABLED);
        if !has_credentials && disabled.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            bail!(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, since {METADATA_DISABLED} rules out the instance role"
            );
        }
        Ok(())
    }

    fn options(&self) -> Result<ClientOptions> {
        let options = ClientOptions::new().with_config(ClientConfigKey::Timeout, TIMEOUT);
        let Some(path) = self.0.get(CA_BUNDLE) else {
            return Ok(options);
        };
        let pem = std::fs::read(path).map_err(|error| format!("{CA_BUNDLE}: {path}: {error}"))?;
        let certificates = Certificate::from_pem_bundle(&pem).unwrap_or_default();
        let is_corrupt = |certificate: Result<_, _>| {
            !certificate.is_ok_and(|it| RootCertStore::empty().add(it).is_ok())
        };
        if certificates.is_empty() || CertificateDer::pem_slice_iter(&pem).any(is_corrupt) {
            bail!("{CA_BUNDLE}: {path} is not a file of certificates in PEM format");
        }
        // As in AWS's tools, the bundle replaces the system's certificates.
        let options = options.with_no_system_certificates(true);
        let certificates = certificates.into_iter();
        Ok(certificates.fold(options, ClientOptions::with_root_certificate))
    }

    fn build(&self, bucket: &str, options: ClientOptions) -> object_store::Result<AmazonS3> {
        let mut builder = AmazonS3Builder::new().with_client_options(options);
        for (name, value) in &self.0 {
            if let Some(setting) = setting(name) {
                builder = builder.with_config(setting, value);
            }
        }
        if self.plain_endpoint().is_some() {
            builder = builder.with_allow_http(true);
        }
        // The caller repeats requests, each time with a timeout of its own.
        let once = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        builder
            .with_retry(once)
            .with_http_connector(Connector)
            .with_bucket_name(bucket)
            .with_disable_bulk_delete(true)
            .build()
    }
}

fn setting(variable: &str) -> Option<Setting> {
    let parsed = variable.to_ascii_lowercase().parse().ok();
    parsed.filter(|_| variable.starts_with("AWS_"))
}

fn is_word(text: &str, punctuation: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Checks a variable's value, and normalizes it if it is the endpoint.
fn check(name: &str, value: &mut String) -> Result<(), &'static str> {
    match setting(name) {
        Some(Setting::Client(ClientConfigKey::ProxyCaCertificate)) => {}
        _ if value.contains(char::is_control) => {
            return Err("contains a line break or another control character");
        }
        Some(Setting::AccessKeyId | Setting::SecretAccessKey | Setting::Token)
            if !value.is_ascii() =>
        {
            return Err("contains a character that is not ASCII, perhaps an invisible one");
        }
        Some(Setting::Region | Setting::DefaultRegion) if !is_word(value, ".-_") => {
            return Err("is not a region, such as eu-west-1");
        }
        Some(Setting::Client(ClientConfigKey::ProxyUrl)) if Proxy::all(&*value).is_err() => {
            return Err("is not the URL of a proxy, such as http://HOST:PORT");
        }
        Some(Setting::Endpoint | Setting::S3Endpoint) => {
            let url = url(value)?;
            if url.query().is_some() || url.fragment().is_some() {
                return Err("must not have a query or a fragment");
            }
            *value = url.as_str().trim_end_matches('/').to_owned();
        }
        Some(
            Setting::StsEndpoint | Setting::MetadataEndpoint | Setting::ContainerCredentialsFullUri,
        ) => drop(url(value)?),
        _ => {}
    }
    Ok(())
}

fn url(text: &str) -> Result<Url, &'static str> {
    let is_valid = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && text.contains("://")
            && url.as_str().parse::<hyper::Uri>().is_ok()
    };
    match Url::parse(text).ok().filter(is_valid) {
        None => Err("is not a URL of the form https://HOST[:PORT] or http://HOST[:PORT]"),
        Some(url) if url.password().is_some() || !url.username().is_empty() => {
            Err("must not contain credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        }
        Some(url) => Ok(url),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a client, which sends nothing, from valid settings with these changes.
    fn client(changes: &[(&str, &str)]) -> Result<AmazonS3> {
        let mut variables = BTreeMap::from([
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
            (METADATA_DISABLED, "true"),
        ]);
        variables.extend(changes.iter().copied());
        let variables = variables.into_iter();
        Settings::new(variables.map(|(name, value)| (name.into(), value.into())))?.client("bucket")
    }

    #[test]
    fn wrong_settings_are_named() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
            ("AWS_ENDPOINT_URL", "localhost:1"),
            ("AWS_ENDPOINT_URL_S3", "http://"),
            ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:99999"),
            ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1?secret"),
            ("AWS_REGION", "us east"),
            ("AWS_ACCESS_KEY_ID", "secret\nsecret"),
            ("AWS_ACCESS_KEY_ID", "\u{feff}secret"),
            ("AWS_SESSION_TOKEN", "secret\u{200b}"),
            ("AWS_ENDPOINT_URL_S3", "http://user:secret@127.0.0.1:1"),
            ("AWS_PROXY_URL", "user:secret@127.0.0.1:99999"),
            ("AWS_SECRET_ACCESS_KEY", ""),
            ("AWS_SESSION_TOKEN", "secret\rsecret"),
            ("AWS_ENDPOINT_URL_STS", "https://user:secret@127.0.0.1:1"),
            (CA_BUNDLE, "/no/such/file"),
            (CA_BUNDLE, "/dev/null"),
        ] {
            let error = client(&[(name, value)]).expect_err(name).to_string();
            assert!(error.contains(name) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn value_that_the_library_rejects_is_shown() {
        for (name, value) in [("AWS_TIMEOUT", "soon"), ("AWS_CHECKSUM_ALGORITHM", "none")] {
            let error = client(&[(name, value)]).expect_err(name).to_string();
            assert!(error.contains(value) && error.contains("AWS_"), "{error}");
        }
    }

    #[test]
    fn final_line_break_is_dropped() {
        for value in ["key\n", "key\r\n"] {
            let variable = ("AWS_SECRET_ACCESS_KEY".into(), value.into());
            let settings = Settings::new([variable].into_iter()).expect("valid");
            assert_eq!(settings.get(Setting::SecretAccessKey), Some("key"));
        }
    }

    #[test]
    fn region_is_required_without_an_endpoint() {
        client(&[("AWS_REGION", "")]).expect("another store");
        let error = client(&[("AWS_REGION", ""), ("AWS_ENDPOINT_URL", "")]).expect_err("none");
        assert!(error.to_string().contains("set AWS_REGION"), "{error}");
    }

    #[test]
    fn disabled_instance_role_needs_keys() {
        let none = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];
        let error = client(&none).expect_err("no credentials");
        assert!(error.to_string().contains(METADATA_DISABLED), "{error}");
    }
}
