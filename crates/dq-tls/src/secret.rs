//! Certificates that are derived from a shared secret, as `proto-spec/secret.md` specifies.
//!
//! The secret is the seed of a CA's key, so each process can issue its own certificate, and the rest is ordinary mutual TLS.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use dq_os::file::{is_mount_point, is_on_read_only_mount};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, date_time_ymd,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SystemRandom, generate};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::config::{TlsError, at};
use crate::files::Credentials;
use crate::rotation::Rotation;

const DIGITS: usize = 64;

/// A random secret has fewer different digits with a probability of 10⁻¹².
const DIFFERENT_DIGITS_MIN: usize = 10;

/// Each one lengthens every handshake, and a rotation needs two.
const SECRETS_MAX: usize = 4;

/// Far more than secrets or an issued file need. The path may name a device.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// PKCS #8 for an Ed25519 key, up to its seed (RFC 8410). ring cannot make a P-256 key from a seed.
const KEY_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// How the name of a derived CA begins.
const AUTHORITY: &str = "dq secret ";

/// The first DNS name of every certificate, which peers accept for any host.
const SHARED_NAME: &str = "dq";

const REMEDY: &str = "create one with `dq-server secret FILE`";

/// One or more secrets. All are trusted, and the first one issues files.
#[derive(Clone)]
pub struct Secret(Vec<String>);

/// What the file of `--secret-file` holds.
pub(crate) enum Content {
    Secret(Secret),
    /// A certificate, its key and the CAs, in PEM.
    Issued,
}

/// A CA's certificate, and its key.
struct Authority {
    params: CertificateParams,
    key: KeyPair,
}

impl Secret {
    /// Returns the text of a new secret.
    ///
    /// # Errors
    /// The system has no source of random numbers.
    pub fn generate() -> Result<String, TlsError> {
        let random = generate::<[u8; DIGITS / 2]>(&SystemRandom::new());
        let failed = |_| TlsError("the system gives no random numbers".to_owned());
        Ok(hex(&random.map_err(failed)?.expose()))
    }

    /// Parses secrets that are separated by white space. Errors call them `origin`, and never quote them.
    ///
    /// # Errors
    /// There is none, or one is not a random value of the right length.
    pub fn parse(text: &str, origin: &Path) -> Result<Secret, TlsError> {
        let mut secrets = Vec::new();
        // `cat` leaves a byte order mark in the middle.
        for word in text.replace('\u{feff}', " ").split_whitespace() {
            let word = word.to_ascii_lowercase();
            if word.len() != DIGITS || !word.bytes().all(|it| it.is_ascii_hexdigit()) {
                let why = format!(
                    "a secret is a line of {DIGITS} hexadecimal digits in plain text, not a password: {REMEDY}"
                );
                return Err(at(origin, &why));
            }
            // Anyone who connects gets a certificate, and can test guesses against it offline.
            if BTreeSet::from_iter(word.bytes()).len() < DIFFERENT_DIGITS_MIN {
                return Err(at(origin, &format!("this secret is not random: {REMEDY}")));
            }
            if !secrets.contains(&word) {
                secrets.push(word);
            }
            if secrets.len() > SECRETS_MAX {
                let why = format!("holds more than {SECRETS_MAX} secrets: remove the old ones");
                return Err(at(origin, &why));
            }
        }
        if secrets.is_empty() {
            return Err(at(origin, &format!("holds no secret: {REMEDY}")));
        }
        Ok(Secret(secrets))
    }

    /// Reads a file of secrets.
    ///
    /// # Errors
    /// The file cannot be read, is open to all users, or holds something else.
    pub fn read(path: &Path) -> Result<Secret, TlsError> {
        match Content::read(path, false)? {
            Content::Secret(secret) => Ok(secret),
            Content::Issued => Err(at(path, &"holds a certificate, not the cluster's secret")),
        }
    }

    /// Returns a certificate with these parameters, the CAs and its key, as one text in PEM. It depends only on the first secret,
    /// and gives no trust to anyone who lacks that one.
    ///
    /// # Errors
    /// The parameters are invalid.
    pub fn issue(&self, params: &CertificateParams) -> Result<String, TlsError> {
        let issue = || {
            let first = Authority::of(&self.0[0])?;
            let (certificate, key) = first.issue(params)?;
            let joint = self
                .joint_authority()?
                .map(|it| first.sign(&it))
                .transpose()?;
            let certificates = [Some(certificate), joint, Some(first.certificate()?)];
            let certificates = certificates.iter().flatten().map(Certificate::pem);
            Ok(certificates.chain([key.serialize_pem()]).collect())
        };
        issue().map_err(cannot_sign)
    }

    /// Returns the credentials of a process that holds the secret, and so may do everything. Clients such as curl check `hosts`.
    pub(crate) fn credentials(
        &self,
        hosts: &[String],
        before: &Rotation,
    ) -> Result<Credentials, TlsError> {
        self.sign_for_holder(hosts, before).map_err(cannot_sign)
    }

    fn sign_for_holder(
        &self,
        hosts: &[String],
        before: &Rotation,
    ) -> Result<Credentials, rcgen::Error> {
        let names = [&[SHARED_NAME.to_owned()], hosts].concat();
        let mut params = timeless(CertificateParams::new(names)?, "secret");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ServerAuth, ClientAuth];

        let (mut authorities, mut trusted) = (Vec::new(), Vec::new());
        for secret in &self.0 {
            let authority = Authority::of(secret)?;
            trusted.push(authority.certificate()?.into());
            authorities.push(authority);
        }
        let ids = Vec::from_iter(self.0.iter().map(|secret| id(secret)));
        let rotation = before.with(&ids);
        let joint = self.joint_authority()?;
        let (certificate, key) = joint.as_ref().unwrap_or(&authorities[0]).issue(&params)?;
        let mut chain = vec![certificate.into()];
        if let Some(joint) = &joint {
            // OpenSSL tries only the first of these. Files from before the rotation need the oldest, and later ones have their own.
            let lines = rotation.by_age.iter();
            for line in lines.filter_map(|id| ids.iter().position(|it| it == id)) {
                chain.push(authorities[line].sign(joint)?.into());
            }
        }
        Ok(Credentials {
            chain,
            key: Arc::new(PrivatePkcs8KeyDer::from(key.serialize_der()).into()),
            trusted,
            rotation,
        })
    }

    /// Returns the CA of those who have all of these secrets, if there are several. Each secret vouches for it, so a peer needs only
    /// one. If a secret vouched for another, that signature would keep the other one valid after its withdrawal.
    fn joint_authority(&self) -> Result<Option<Authority>, rcgen::Error> {
        let sorted = BTreeSet::from_iter(self.0.iter().map(String::as_str));
        let joint = (sorted.len() > 1).then(|| Authority::of(&String::from_iter(sorted)));
        joint.transpose()
    }
}

impl Authority {
    /// Ed25519 signatures are deterministic, so every machine gets the same certificate from this.
    fn of(secret: &str) -> Result<Authority, rcgen::Error> {
        let key = KeyPair::try_from([&KEY_PREFIX[..], &derive(secret, "authority")].concat())?;
        let name = format!("{AUTHORITY}{}", id(secret));
        let mut params = timeless(CertificateParams::default(), &name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Authority { params, key })
    }

    fn certificate(&self) -> Result<Certificate, rcgen::Error> {
        self.params.self_signed(&self.key)
    }

    fn sign(&self, other: &Authority) -> Result<Certificate, rcgen::Error> {
        (other.params).signed_by(&other.key, &Issuer::from_params(&self.params, &self.key))
    }

    /// Returns a certificate for a new key.
    fn issue(&self, params: &CertificateParams) -> Result<(Certificate, KeyPair), rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let issuer = Issuer::from_params(&self.params, &self.key);
        Ok((params.signed_by(&key, &issuer)?, key))
    }
}

impl Content {
    /// A reload accepts a file that is open to all users. Ignoring it would protect nothing, and keep a withdrawn secret in use.
    pub(crate) fn read(path: &Path, is_reload: bool) -> Result<Content, TlsError> {
        let failed = |error| unreadable(path, &error);
        let file = File::open(path).map_err(failed)?;
        let mut bytes = Vec::new();
        (&file)
            .take(FILE_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map_err(failed)?;
        let mode = file.metadata().map_err(failed)?.mode();
        if mode & 0o006 != 0 && !is_provided_to_container(&file, mode) {
            let why = format!(
                "all users have access to it: run `chmod o= {}`, or in a container, mount it read-only or use DQ_SECRET",
                path.display()
            );
            if !is_reload {
                return Err(at(path, &why));
            }
            log::warn!(
                "{}: {why}. Otherwise, the next start will fail",
                path.display()
            );
        }
        let text = String::from_utf8_lossy(&bytes);
        if text.contains("-----BEGIN ") {
            return Ok(Content::Issued);
        }
        Secret::parse(&text, path).map(Content::Secret)
    }
}

/// Returns the public ID of a secret.
fn id(secret: &str) -> String {
    hex(&derive(secret, "name")[..4])
}

/// Container runtimes let any user read a secret, since the container has only one. They mount it read-only, or as podman does, by
/// itself and with the mode 0444. A sandbox of systemd, which gives each of its services an invocation id, also makes files
/// read-only, but leaves them open to the machine's users.
fn is_provided_to_container(file: &File, mode: u32) -> bool {
    let is_provided = is_on_read_only_mount(file) && mode & 0o002 == 0
        || is_mount_point(file) && mode & 0o222 == 0;
    is_provided && std::env::var_os("INVOCATION_ID").is_none()
}

/// Explains why a secret's file cannot be read.
fn unreadable(path: &Path, error: &io::Error) -> TlsError {
    // A message must not repeat a secret.
    let given = path.file_name().unwrap_or_default().to_string_lossy();
    if Secret::parse(&given, path).is_ok() {
        return TlsError(
            "a secret was given in place of its file's name: put it into DQ_SECRET".to_owned(),
        );
    }
    let name = path.display();
    let advice = match error.kind() {
        io::ErrorKind::NotFound => format!(
            ": copy the cluster's secret there, or for a new cluster, run `dq-server secret {name}`"
        ),
        io::ErrorKind::PermissionDenied => {
            format!(": give it to this program's user with `chown USER {name}`")
        }
        _ => String::new(),
    };
    at(path, &format!("{error}{advice}"))
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Secret").finish_non_exhaustive()
    }
}

/// Returns whether a certificate's issuer says that it is derived from a secret.
pub(crate) fn is_from_secret(certificate: &[u8]) -> bool {
    crate::peer::parse(certificate).is_some_and(|it| {
        let mut names = it.issuer().iter_common_name();
        names.any(|name| name.as_slice().starts_with(AUTHORITY.as_bytes()))
    })
}

fn derive(secret: &str, purpose: &str) -> [u8; 32] {
    let key = Salt::new(HKDF_SHA256, b"dq secret 1").extract(secret.as_bytes());
    let (purpose, mut bytes) = ([purpose.as_bytes()], [0; 32]);
    let filled = key
        .expand(&purpose, HKDF_SHA256)
        .and_then(|it| it.fill(&mut bytes));
    filled.expect("this is the length of the hash");
    bytes
}

/// Whoever has the secret can issue another certificate, so dates would only add a dependence on clocks.
fn timeless(mut params: CertificateParams, name: &str) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 1, 1));
    params.use_authority_key_identifier_extension = true;
    params
}

fn cannot_sign(error: rcgen::Error) -> TlsError {
    TlsError(format!(
        "cannot issue a certificate from the secret: {error}"
    ))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::{CertificateDer, UnixTime};

    use super::*;

    fn parse(text: &str) -> Result<Vec<String>, String> {
        let secret = Secret::parse(text, Path::new("FILE"));
        secret.map(|it| it.0).map_err(|error| error.0)
    }

    #[test]
    fn spelling_of_a_file_does_not_change_its_secrets() {
        let both = [(); 2].map(|()| Secret::generate().unwrap());
        let [new, old] = &both;
        for text in [
            format!("{new}\n{old}\n"),
            format!("\u{feff}{new}\r\n\r\n\u{feff}{old}"),
            format!(" {} {old}\t{new}", new.to_uppercase()),
        ] {
            assert_eq!(parse(&text).unwrap(), both);
        }
    }

    #[test]
    fn weak_values_are_refused_without_being_quoted() {
        let good = Secret::generate().unwrap();
        let many = [(); SECRETS_MAX + 1].map(|()| Secret::generate().unwrap());
        for (text, why) in [
            ("hunter2".to_owned(), "not a password"),
            (good[1..].to_owned(), "not a password"),
            (format!("{good}0"), "not a password"),
            (format!("{good}\n{}", &good[..40]), "not a password"),
            ("deadbeef".repeat(8), "not random"),
            (many.join("\n"), "more than"),
            (" \n".repeat(4), "no secret"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(
                error.contains(why) && !error.contains(&text[..7]),
                "{error}"
            );
        }
    }

    /// Whoever connects to a node can keep its certificates, and present them later.
    #[test]
    fn no_certificate_keeps_a_withdrawn_secret_valid() {
        let [new, old] = [(); 2].map(|()| Secret::generate().unwrap());
        let holder = |text: &str| {
            let secret = Secret::parse(text, Path::new("FILE")).unwrap();
            secret.credentials(&[], &Rotation::default()).unwrap()
        };
        let admits = |secret: &str, own: &Credentials, shown: &[CertificateDer<'static>]| {
            let verifier = crate::TlsConfig::from_secret(secret).unwrap().verifier();
            (verifier.check_client_chain(&own.chain[0], shown, UnixTime::now())).is_ok()
        };
        for both in [format!("{new} {old}"), format!("{old} {new}")] {
            let node = holder(&both);
            assert!(admits(&new, &node, &node.chain) && admits(&old, &node, &node.chain));
            assert!(!admits(&new, &holder(&old), &node.chain));
            assert!(!admits(&old, &holder(&new), &node.chain));
        }
    }

    /// A change would split every cluster at its upgrade. The input is no valid secret.
    #[test]
    fn derivation_matches_the_specification() {
        let Authority { params, key } = Authority::of(&"0".repeat(DIGITS)).unwrap();
        let name = params.distinguished_name.get(&DnType::CommonName);
        assert_eq!(name, Some(&"dq secret a362cb3f".into()));
        assert_eq!(
            hex(&key.public_key_raw()[..16]),
            "1380cc878d730e17b76bb8ef2c5134f4"
        );
    }
}
