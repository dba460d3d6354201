//! Confirms the leader for a write that has changed no page, and so has sent no commit that could fail.
//!
//! On a leader that has been replaced, such a write may have found nothing to do only because its data is outdated.

use std::sync::Arc;

use dq_wire::codes::NOT_LEADER;
use dq_wire::pages::VersionId;
use dq_wire::request::FollowerState;
use dq_wire::{Request, Response};

use super::client::time_left;
use super::{PageError, PageSession, within_transaction};

/// The node in a client's own process.
pub trait OwnNode: Send + Sync {
    /// Returns its state at this moment, if that may count as its acknowledgement of a heartbeat.
    fn follower_state(&self) -> Option<FollowerState>;
}

/// A grant from a leader that may have been replaced before it.
#[derive(Debug, Clone, Copy)]
pub struct Unconfirmed {
    base: VersionId,
    term: u64,
}

impl PageSession {
    /// Sends this node's state with each request for the lock, which usually confirms the leader at no cost.
    pub fn set_own_node(&mut self, node: Arc<dyn OwnNode>) {
        self.own_node = Some(node);
    }

    /// Makes the lock wait for the leader's confirmation even with local reads.
    pub fn confirm_locks(&mut self, on: bool) {
        self.confirms_locks = on;
    }

    /// Returns the grant that the session holds, unless its leader is confirmed.
    pub fn unconfirmed(&self) -> Option<Unconfirmed> {
        let grant = self.grant.filter(|grant| !grant.is_confirmed)?;
        Some(Unconfirmed {
            base: grant.base,
            term: grant.position.term,
        })
    }

    /// Checks that a grant's version has been the latest at some time since its request. This needs no lock, and leaves
    /// the pin as it is.
    ///
    /// # Errors
    /// Code 10250 if no leader is confirmed in time, or if another one leads and has another version.
    pub fn confirm(&mut self, grant: Unconfirmed) -> Result<(), PageError> {
        let term = self.retry(|session, until| {
            session.on_connection(|_, conn| {
                conn.set_timeout(Some(time_left(until)))?;
                Ok(match conn.call(&Request::ReadIndex)?.response {
                    Response::Metadata { weight: term, .. } => Some(term),
                    _ => None,
                })
            })
        });
        if term.map_err(within_transaction)? == Some(grant.term) {
            return Ok(());
        }
        let mut other = self.client.writer(&self.database);
        other.set_timeout(self.timeout);
        let latest = other.retry(|other, until| other.request_pin(None, until, |it| it.version));
        if latest.map_err(within_transaction)? == grant.base {
            return Ok(());
        }
        let message = "the transaction changed nothing, but may have read outdated data from a leader that has been \
                       replaced: run it again";
        Err(PageError {
            code: NOT_LEADER,
            message: message.to_owned(),
        })
    }
}
