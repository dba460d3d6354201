//! Decides which open connections a reload ends: those whose certificate is revoked, or whose CA or secret is gone.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::CommonState;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::peer::Peer;
use crate::verify::Verifier;

/// How many verdicts are remembered. The connections of a pool share one.
const VERDICTS_MAX: usize = 4096;

/// The CAs and revocations after one load of the files.
#[derive(Debug)]
pub struct Trust {
    verifier: Arc<Verifier>,
    /// A CA has been removed by this or an earlier reload. Otherwise no signature has to be checked again.
    has_lost_ca: bool,
    verdicts: Mutex<HashMap<Vec<CertificateDer<'static>>, bool>>,
}

impl Trust {
    /// `previous` has the trust and our own certificate before a reload.
    pub(crate) fn new(
        verifier: Arc<Verifier>,
        previous: Option<(&Trust, &CertificateDer<'_>)>,
    ) -> Trust {
        let has_lost_ca = previous.is_some_and(|(trust, own)| {
            // The machines renew a shared self-signed certificate one by one, and have only their open connections meanwhile.
            let is_lost = |ca: &CertificateDer<'_>| ca != own && !verifier.trusted.contains(ca);
            trust.has_lost_ca || trust.verifier.trusted.iter().any(is_lost)
        });
        Trust {
            verifier,
            has_lost_ca,
            verdicts: Mutex::default(),
        }
    }

    /// Returns a trust that withdraws whatever this verifier does not accept.
    pub(crate) fn only(verifier: Arc<Verifier>) -> Trust {
        Trust {
            verifier,
            has_lost_ca: true,
            verdicts: Mutex::default(),
        }
    }

    /// Returns whether an accepted connection would now get other rights than it has.
    pub fn changes_rights_of(&self, peer: &Peer) -> bool {
        self.excludes_as_client(&peer.chain, peer.since) != peer.is_member_only
    }

    /// Returns whether a certificate is from an old secret, with which only members are still admitted.
    pub(crate) fn excludes_as_client(
        &self,
        chain: &[CertificateDer<'static>],
        since: UnixTime,
    ) -> bool {
        (self.verifier.for_clients.as_ref()).is_some_and(|it| it.withdraws_chain(chain, since))
    }

    /// Returns whether the peer of a connection that was made at this time is no longer admitted.
    pub fn withdraws(&self, connection: &CommonState, since: SystemTime) -> bool {
        let since =
            UnixTime::since_unix_epoch(since.duration_since(UNIX_EPOCH).unwrap_or_default());
        self.withdraws_chain(connection.peer_certificates().unwrap_or_default(), since)
    }

    /// The dates are checked for `since`. An expiry that closed connections would stop a cluster that is still working.
    pub(crate) fn withdraws_chain(
        &self,
        chain: &[CertificateDer<'static>],
        since: UnixTime,
    ) -> bool {
        if self.verifier.revocations.includes_chain(chain) {
            return true;
        }
        let (true, [own, intermediates @ ..]) = (self.has_lost_ca, chain) else {
            return false;
        };
        let mut verdicts = dq_os::lock(&self.verdicts);
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }
        *verdicts.entry(chain.to_vec()).or_insert_with(|| {
            self.verifier
                .check_client_chain(own, intermediates, since)
                .is_err()
                && self.verifier.check_node(chain, since).is_err()
        })
    }
}
