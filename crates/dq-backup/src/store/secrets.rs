//! Recognizes credentials that were put into a location by mistake. Every message about a store shows its location.

use std::path::Path;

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
    // Ceph has names of the form `tenant:bucket`, but their second part has no capital letters.
    let after_colon = bucket.split_once(':').map(|(_, it)| it);
    let may_be_user = after_colon.is_some() || has_capitals(bucket);
    bucket.contains(['@', '%'])
        || after_colon.is_some_and(has_capitals)
        || may_be_user && (rest.contains('@') || rest.contains("%40"))
        || has_query(rest)
}

/// Recognizes `KEY:SECRET@bucket` or `s3:/KEY:SECRET@bucket`, which would pass for relative paths.
fn is_mistyped_url(path: &str) -> bool {
    let after_colon = path.split_once(':').map(|(_, it)| it);
    after_colon.is_some_and(|it| it.contains('@') || has_query(it))
        && !path.starts_with(['/', '.'])
        && !Path::new(path).exists()
}

/// Other programs take keys as parameters, and so does a presigned URL.
fn has_query(text: &str) -> bool {
    text.split_once('?').is_some_and(|(_, it)| it.contains('='))
}
