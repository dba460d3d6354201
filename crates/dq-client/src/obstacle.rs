//! Reasons for a failed connection on which callers act.

use std::io;

use dq_tls::{AlertDescription, CertificateError, Error};

/// Why a node does not serve a client. A search for the leader reports the greatest one that it has met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The node responds, but names no leader.
    KnowsNoLeader,
    /// The node's certificate has expired, or is not valid yet.
    NodeCertificateOutOfDate,
    /// The node refuses plaintext connections.
    TlsRequired,
    /// The node says that the client's certificate has been revoked.
    CertificateRevoked,
}

impl Obstacle {
    pub(crate) fn of(error: &io::Error) -> Option<Obstacle> {
        match dq_tls::cause(error)? {
            Error::AlertReceived(AlertDescription::CertificateRevoked) => {
                Some(Obstacle::CertificateRevoked)
            }
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => Some(Obstacle::NodeCertificateOutOfDate),
            _ => None,
        }
    }
}
