//! Recognizes credentials that were put into a location by mistake. Every message about a store shows its location.

use std::path::Path;

const AWS_SECRET_LENGTH: usize = 40;

const MIN_ACCESS_KEY_ID_LENGTH: usize = 16;

/// How the names of parameters that hold credentials end. A prefix may well have `keyspace=` or `author=`.
const SECRET_NAMES: [&str; 16] = [
    "auth",
    "authorization",
    "credential",
    "credentials",
    "creds",
    "key",
    "key_base64",
    "key_id",
    "pass",
    "passphrase",
    "passwd",
    "password",
    "secret",
    "sig",
    "signature",
    "token",
];

/// Fails if a URL or a path seems to contain credentials. The error does not show it.
pub fn refuse_secrets(location: &str) -> Result<(), String> {
    let has_secret = match location.split_once("://") {
        Some((scheme, rest)) => scheme.contains([':', '@']) || is_in_url(rest),
        None => is_mistyped_url(location),
    };
    if has_secret {
        bail!(
            "the backup location must not contain credentials: give a directory's absolute path or s3://BUCKET/PREFIX, \
             and set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        );
    }
    Ok(())
}

/// Checks what follows the scheme. A secret may have slashes, and then ends in what looks like the prefix.
fn is_in_url(rest: &str) -> bool {
    let bucket = rest
        .split('/')
        .find(|it| !it.is_empty())
        .unwrap_or_default();
    let has_capitals = |text: &str| text.contains(char::is_uppercase);
    // Ceph has names of the form `tenant:bucket`, so a colon alone proves nothing.
    let is_key_pair =
        |(id, secret): (&str, &str)| id.len() >= MIN_ACCESS_KEY_ID_LENGTH && has_capitals(secret);
    let after_colon = bucket.split_once(':').map(|(_, it)| it);
    // A prefix may have an `@`, and backups may already be there, so that alone proves nothing.
    let is_user = |(user, _): (&str, &str)| match (after_colon, user.split_once(':')) {
        (Some(name), Some((_, password))) => {
            name.is_empty() || has_capitals(bucket) || looks_generated(password)
        }
        _ => has_capitals(bucket) && looks_generated(user),
    };
    bucket.contains(['@', '%'])
        || bucket.split_once(':').is_some_and(is_key_pair)
        || (rest.split_once('@').or(rest.split_once("%40"))).is_some_and(is_user)
        || has_secret_parameter(rest)
}

/// Returns whether a text has the length of an AWS secret, or is Base64 with padding.
fn looks_generated(text: &str) -> bool {
    text.len() == AWS_SECRET_LENGTH || text.ends_with('=')
}

/// Recognizes `KEY:SECRET@bucket`, `s3:/KEY:SECRET@bucket` and rclone's `:s3,secret_access_key=…:bucket`, which would pass for relative paths.
fn is_mistyped_url(path: &str) -> bool {
    let after_colon = path.split_once(':').map(|(_, it)| it);
    after_colon.is_some_and(|it| it.contains('@') || has_secret_parameter(it))
        && !path.starts_with(['/', '.'])
        && !Path::new(path).exists()
}

/// Other programs take keys as parameters, and so does a presigned URL. Any other parameter is just part of the prefix.
fn has_secret_parameter(text: &str) -> bool {
    let text = text.to_lowercase();
    let parameters = text.split(['?', '&', ';', ',']).skip(1);
    let mut names = parameters.filter_map(|it| Some(it.split_once('=')?.0));
    names.any(|name| SECRET_NAMES.iter().any(|end| name.ends_with(end)))
}
