//! Turns TLS errors into messages that an operator can act on.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InconsistentKeys};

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
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("its certificate is from none of the known authorities ({error})")
        }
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

fn received(alert: AlertDescription, error: &Error) -> String {
    match alert {
        AlertDescription::UnknownCA
        | AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::DecryptError => {
            format!("the other side does not trust our certificate ({error})")
        }
        AlertDescription::CertificateExpired => {
            format!("the other side finds our certificate expired ({error})")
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

/// Converts a TLS error into an I/O error that carries its explanation.
pub(crate) fn io_error(error: &Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, explain(error))
}

/// Returns whether these bytes start a TLS handshake, or the alert that a TLS server sends to a plaintext client. The
/// dqlite protocol never starts this way.
pub fn is_tls(first: &[u8]) -> bool {
    const HANDSHAKE: u8 = 22;
    const ALERT: u8 = 21;
    matches!(first, [HANDSHAKE | ALERT, 3, ..])
}
