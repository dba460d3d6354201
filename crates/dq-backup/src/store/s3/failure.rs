//! Why a request to S3 has failed, whether to repeat it, and what the operator can do. Only types, statuses and S3's
//! error codes decide, since messages contain the names of buckets and databases.

use std::error::Error;
use std::{fmt, io, iter};

use hyper::StatusCode;
use object_store::client::{HttpError, HttpErrorKind};
use rustls::CertificateError;

#[derive(Debug)]
pub(super) enum Failure {
    /// An error response. The code is empty unless it has S3's format.
    Refused {
        host: String,
        status: StatusCode,
        code: String,
        message: String,
    },
    /// A page of a listing is not the last, but does not say how to get the next.
    TruncatedListing,
    /// A part of an object was asked for, and the whole has arrived.
    IgnoredRange,
    /// The certificate of the store is not acceptable.
    Certificate(CertificateError),
    /// No complete response has arrived.
    Network(HttpErrorKind, String),
    /// The library has rejected a response or a key.
    Library(object_store::Error),
}

impl Failure {
    pub(super) fn of(error: object_store::Error) -> Failure {
        if let Some(rustls::Error::InvalidCertificate(why)) = cause(&error) {
            return Failure::Certificate(why.clone());
        }
        match cause(&error).map(HttpError::kind) {
            Some(kind) => Failure::Network(kind, with_causes(&error)),
            None => Failure::Library(error),
        }
    }

    /// Returns whether the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Failure::Refused { status, code, .. } => {
                matches!(status.as_u16(), 408 | 429 | 500 | 502..=506 | 508..)
                    || matches!(
                        &**code,
                        "InternalError" | "OperationAborted" | "RequestTimeout" | "SlowDown"
                    )
            }
            Failure::Network(..) => true,
            _ => false,
        }
    }

    /// Returns whether the object or the upload does not exist.
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Failure::Refused { status: StatusCode::NOT_FOUND, code, .. } if code != "NoSuchBucket")
    }

    /// Returns the remedy, if one is known, for a request that needs this right.
    pub(super) fn advice(&self, right: &str) -> Option<String> {
        let advice = match self {
            Failure::Refused { .. } if self.is_transient() => {
                "the store is unavailable, so try again later"
            }
            Failure::Refused { status, code, .. } => match (status.as_u16(), &**code) {
                (_, "AccessDenied") => {
                    return Some(format!("the credentials need the right {right}"));
                }
                (_, "NoSuchBucket") => "create the bucket, or correct its name",
                (_, "InvalidAccessKeyId") => "check AWS_ACCESS_KEY_ID",
                (_, "SignatureDoesNotMatch") => "check AWS_SECRET_ACCESS_KEY",
                (_, "ExpiredToken" | "InvalidToken") => "renew AWS_SESSION_TOKEN",
                (_, "RequestTimeTooSkewed") => "correct this machine's clock",
                (_, "InvalidObjectState") => {
                    "the object is archived: retrieve it, and remove the lifecycle rule"
                }
                (_, "InvalidRequest" | "MissingContentMD5") => {
                    "if the bucket has object lock, set AWS_CHECKSUM_ALGORITHM=SHA256"
                }
                (507, _) => "the store is full, so add space or keep fewer backups",
                (413, _) | (_, "EntityTooLarge") => {
                    "let the store and its proxy accept requests of 8 MiB"
                }
                (300..400, _) | (_, "AuthorizationHeaderMalformed") => {
                    "set AWS_REGION to the bucket's region"
                }
                _ => return None,
            },
            Failure::TruncatedListing => "use a store that supports ListObjectsV2",
            Failure::IgnoredRange => "use a store that supports GetObject with ranges",
            Failure::Certificate(CertificateError::UnknownIssuer) => {
                "set AWS_CA_BUNDLE to a file with the certificate of the store's CA"
            }
            Failure::Certificate(CertificateError::Other(_)) => {
                "issue it again; even a self-signed one needs basicConstraints=CA:FALSE"
            }
            _ => return None,
        };
        Some(advice.to_owned())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Refused {
                host,
                status,
                code,
                message,
            } => {
                write!(f, "{host} responded with {status}")?;
                let mut details = [code, message].into_iter().filter(|it| !it.is_empty());
                details.try_for_each(|it| write!(f, ": {}", one_line(it)))
            }
            Failure::TruncatedListing => {
                f.write_str("the listing is truncated, and has no continuation token")
            }
            Failure::IgnoredRange => f.write_str("the store has ignored the range of a request"),
            Failure::Certificate(why) => write!(f, "the store's certificate is not valid ({why})"),
            Failure::Network(_, why) => f.write_str(why),
            Failure::Library(error) => f.write_str(&with_causes(error)),
        }
    }
}

/// Returns an error and its causes.
fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| {
        match error.downcast_ref::<io::Error>() {
            // Its `source` skips the error that it wraps.
            Some(error) => error.get_ref().map(|inner| inner as _),
            None => error.source(),
        }
    })
}

fn cause<E: Error + 'static>(error: &object_store::Error) -> Option<&E> {
    causes(error).find_map(|it| it.downcast_ref())
}

/// Formats an error and its causes on one line.
pub(super) fn with_causes(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    for part in causes(error).map(ToString::to_string) {
        if !text.contains(&part) {
            text = format!("{text}: {part}");
        }
    }
    one_line(&text)
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::s3::transport;

    fn failure(status: u16, body: &str) -> Option<Failure> {
        let status = StatusCode::from_u16(status).expect("a status");
        transport::failure("store".to_owned(), status, body.as_bytes())
    }

    #[test]
    fn status_and_code_decide_whatever_the_message_says() {
        for (status, code, is_transient, advice) in [
            (503, "SlowDown", true, "unavailable"),
            (200, "InternalError", true, "unavailable"),
            (400, "RequestTimeout", true, "unavailable"),
            (400, "InvalidRequest", false, "AWS_CHECKSUM_ALGORITHM"),
            (301, "PermanentRedirect", false, "AWS_REGION"),
            (403, "AccessDenied", false, "s3:GetObject"),
            (403, "InvalidObjectState", false, "archived"),
            (404, "NoSuchBucket", false, "create the bucket"),
            (413, "", false, "8 MiB"),
            (507, "XMinioStorageFull", false, "is full"),
        ] {
            let message = "<Message>certificate redirect RequestTimeout</Message>";
            let body = format!("<Error><Code>{code}</Code>{message}</Error>");
            let failure = failure(status, &body).expect(code);
            assert_eq!(failure.is_transient(), is_transient, "{code}");
            assert!(!failure.is_not_found());
            dq_blackbox::assert_contains!(failure.advice("s3:GetObject").expect(code), advice);
        }
    }

    #[test]
    fn truncated_listing_needs_a_token() {
        let page = |rest| {
            failure(
                200,
                &format!("<L><IsTruncated>true</IsTruncated><Contents/><Contents/>{rest}</L>"),
            )
        };
        assert!(matches!(page(""), Some(Failure::TruncatedListing)));
        assert!(page("<NextContinuationToken>a</NextContinuationToken>").is_none());
    }
}
