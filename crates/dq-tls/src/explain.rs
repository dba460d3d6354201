//! Turns TLS errors into messages that an operator can act on.

use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, Error, InconsistentKeys};

use crate::config::TlsError;

/// The private keys that ring can sign with.
pub(crate) const SUPPORTED_KEYS: &str =
    "ECDSA with P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits";

/// The certificate signatures that ring can verify.
const SUPPORTED_SIGNATURES: &str = "ECDSA (P-256 or P-384) with SHA-256 or SHA-384, Ed25519, or RSA \
     (2048 to 8192 bits) with SHA-256, SHA-384 or SHA-512";

/// Unsupported algorithms that CAs use in practice, by their DER-encoded object identifiers.
const ALGORITHM_NAMES: [(&[u8], &str); 11] = [
    (b"\x06\x07\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA with SHA-1"),
    (
        b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x01",
        "ECDSA with SHA-224",
    ),
    (
        b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x04",
        "ECDSA with SHA-512",
    ),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x04",
        "RSA with MD5",
    ),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05",
        "RSA with SHA-1",
    ),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a",
        "a variant of RSA-PSS",
    ),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0e",
        "RSA with SHA-224",
    ),
    (b"\x06\x03\x2b\x65\x71", "Ed448"),
    (b"\x06\x05\x2b\x81\x04\x00\x0a", "the curve secp256k1"),
    (b"\x06\x05\x2b\x81\x04\x00\x21", "the curve P-224"),
    (b"\x06\x05\x2b\x81\x04\x00\x23", "the curve P-521"),
];

/// Explains a handshake or connection error. "The other side" is the peer of the connection.
pub fn explain(error: &Error) -> String {
    match error {
        Error::InvalidMessage(_) => {
            format!("invalid TLS data received: the other side may not be using TLS ({error})")
        }
        Error::NoCertificatesPresented => "the other side presented no certificate".to_owned(),
        Error::InvalidCertificate(why) => certificate(why, error),
        Error::AlertReceived(alert) => received(*alert, error),
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "the private key does not match the certificate".to_owned()
        }
        _ => error.to_string(),
    }
}

fn certificate(why: &CertificateError, error: &Error) -> String {
    match why {
        CertificateError::UnknownIssuer => {
            format!("its certificate was not issued by a trusted CA ({error})")
        }
        // ring does not distinguish an RSA key of the wrong size from a wrong signature.
        CertificateError::BadSignature => format!(
            "its certificate was not issued by a trusted CA, or an RSA key is outside the \
             range of 2048 to 8192 bits ({error})"
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: algorithm,
            ..
        }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            public_key_algorithm_id: algorithm,
            ..
        } => unsupported_signature(algorithm),
        CertificateError::ApplicationVerificationFailure => OTHER_SECRET.to_owned(),
        CertificateError::BadEncoding => MALFORMED.to_owned(),
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(error) => pki(error),
            None if other.0.is::<TlsError>() => other.0.to_string(),
            None => error.to_string(),
        },
        CertificateError::Revoked => "its certificate has been revoked".to_owned(),
        // Leave out rustls's message: it includes timestamps, which would defeat log deduplication.
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate is not valid now: it has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid now: its validity starts in the future; check the clocks"
                .to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("its certificate is for another name ({error})")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!("its certificate does not allow this key usage ({error})")
        }
        _ => error.to_string(),
    }
}

const OTHER_SECRET: &str =
    "the other side has a different secret: give all nodes and clients the same one";

pub(crate) const MALFORMED: &str = "the certificate is not well-formed X.509: issue it again";

fn unsupported_signature(algorithm: &[u8]) -> String {
    let contains = |id: &[u8]| algorithm.windows(id.len()).any(|part| part == id);
    let known = ALGORITHM_NAMES.iter().find(|(id, _)| contains(id));
    let name = known.map_or("an algorithm", |(_, name)| name);
    format!(
        "its certificate is signed using {name}, which is not supported: the CA must use \
         {SUPPORTED_SIGNATURES}"
    )
}

/// Explains the certificate errors for which rustls has no variant of its own.
pub(crate) fn pki(error: &webpki::Error) -> String {
    use webpki::Error as Pki;
    let why = match error {
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => MALFORMED,
        Pki::UnsupportedCertVersion => {
            "the certificate is not X.509 version 3: issue it again with a subjectAltName extension"
        }
        Pki::CaUsedAsEndEntity => {
            "its certificate is marked as a CA but is not in the CA file: issue it again with \
             basicConstraints=CA:FALSE"
        }
        Pki::EndEntityUsedAsCa => {
            "an intermediate certificate is not marked as a CA: issue it again with \
             basicConstraints=CA:TRUE"
        }
        Pki::UnsupportedCriticalExtension => {
            "the certificate has an unsupported critical extension: issue it again without one"
        }
        Pki::PathLenConstraintViolated => {
            "its certificate chain has more intermediates than a CA's path length allows"
        }
        Pki::NameConstraintViolation => {
            "its certificate has a name that the CA's name constraints do not allow"
        }
        _ => return format!("the certificate is invalid ({error})"),
    };
    why.to_owned()
}

fn received(alert: AlertDescription, error: &Error) -> String {
    match alert {
        AlertDescription::UnknownCA
        | AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::DecryptError => {
            format!("the other side does not trust our certificate ({error}), and its log says why")
        }
        AlertDescription::AccessDenied => OTHER_SECRET.to_owned(),
        AlertDescription::CertificateExpired => {
            format!("the other side says that our certificate has expired ({error})")
        }
        AlertDescription::CertificateRevoked => {
            format!("the other side says that our certificate has been revoked ({error})")
        }
        AlertDescription::CertificateRequired => {
            format!("the other side requires a certificate ({error})")
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            format!("no TLS version or cipher suite in common with the other side ({error})")
        }
        _ => error.to_string(),
    }
}

/// A TLS error that is displayed as its explanation.
#[derive(Debug)]
struct Explained(Error);

impl fmt::Display for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&explain(&self.0))
    }
}

impl std::error::Error for Explained {}

/// Converts a TLS error into an I/O error that carries its explanation.
pub(crate) fn io_error(error: &Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Explained(error.clone()))
}

/// Returns the TLS error behind an I/O error of a [`Session`](crate::Session).
pub fn cause(error: &io::Error) -> Option<&Error> {
    Some(&error.get_ref()?.downcast_ref::<Explained>()?.0)
}

/// Returns whether these bytes start a TLS handshake, or the alert that a TLS server sends to a plaintext client. The
/// dqlite protocol never starts this way.
pub fn is_tls(first: &[u8]) -> bool {
    const HANDSHAKE: u8 = 22;
    const ALERT: u8 = 21;
    matches!(first, [HANDSHAKE | ALERT, 3, ..])
}
