//! Reasons for a failed connection on which callers act.

use std::io;

use dq_tls::{AlertDescription, CertificateError, Error};

/// Why a node does not serve a client. A search for the leader reports the greatest one that it has met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The node belongs to another cluster. A search reports this or the next one only if no other node responds.
    OtherCluster,
    /// The same, and that cluster is in the place of the client's own. Only a new client can use it.
    ClusterReplaced,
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
    /// Returns whether the node belongs to another cluster.
    pub fn is_foreign(self) -> bool {
        matches!(self, Obstacle::OtherCluster | Obstacle::ClusterReplaced)
    }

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
