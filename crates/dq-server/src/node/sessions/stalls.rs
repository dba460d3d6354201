//! Logs stalled writes along with their cause, and logs again when they resume.

use std::collections::BTreeSet;

use bytes::Bytes;
use dq_wire::Role;

use crate::node::Replica;
use crate::node::leader::head::Head;

/// Writes that have waited this long are logged as stalled.
const STALL_SECONDS: u64 = 10;

/// The databases whose writes have been logged as stalled.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    databases: BTreeSet<Bytes>,
    /// The first uncommitted entry at the previous check, if any.
    pending: Option<u64>,
}

impl Replica {
    /// Logs the databases whose writes have stalled or resumed. Called once a second.
    pub(crate) fn check_stalled_writes(&mut self) {
        let Some(leader) = &self.leadership.leader else {
            return;
        };
        let id = self.settings.id;
        let driver = &self.raft.driver;
        let pending = Some(driver.commit_index() + 1).filter(|next| *next <= driver.last_index());
        // Only blame replication if the log has not advanced, since a slow statement may have reached its commit just
        // now.
        let log_is_stuck = pending.is_some() && pending == leader.stalls.pending;
        let mut stalled = BTreeSet::new();
        for (name, head) in &leader.heads {
            let Some(cause) = self.cause_of_stall(head, log_is_stuck) else {
                continue;
            };
            stalled.insert(name.clone());
            if !leader.stalls.databases.contains(name) {
                let name = String::from_utf8_lossy(name);
                log::warn!(
                    "node {id}: writes to {name:?} have waited {STALL_SECONDS} s for {cause}"
                );
            }
        }
        for name in leader.stalls.databases.difference(&stalled) {
            let name = String::from_utf8_lossy(name);
            log::info!("node {id}: the wait of writes to {name:?} has ended");
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.stalls = Stalls {
                databases: stalled,
                pending,
            };
        }
    }

    /// If a database's oldest write is stalled, returns what it is waiting for and what the operator should check.
    fn cause_of_stall(&self, head: &Head, log_is_stuck: bool) -> Option<String> {
        let is_old = |id| {
            let since = self.sessions.get(id).map_or(u64::MAX, |conn| conn.asked.1);
            self.sessions.stats.micros.saturating_sub(since) >= STALL_SECONDS * 1_000_000
        };
        if log_is_stuck && head.awaiting.first().is_some_and(|(_, id)| is_old(*id)) {
            let voters = self.late_voters().join(", ");
            let voters = if voters.is_empty() {
                "this node's disk"
            } else {
                &voters
            };
            return Some(format!("{voters}: see `dq-server status`"));
        }
        head.lock.first_waiter().filter(|id| is_old(*id))?;
        let holder = self.sessions.get(head.lock.holder()?)?;
        Some(format!(
            "the client {}: see `dq-server statements`",
            holder.origin
        ))
    }

    /// Returns the names of the voters that have not acknowledged the first uncommitted entry.
    fn late_voters(&self) -> Vec<String> {
        let driver = &self.raft.driver;
        let members = driver.configuration();
        let votes = |id| {
            members
                .server(id)
                .is_some_and(|one| one.role == Role::Voter)
        };
        let peers = driver.progress().into_iter();
        peers
            .filter(|peer| votes(peer.id) && peer.match_index <= driver.commit_index())
            .map(|peer| members.name(peer.id))
            .collect()
    }
}
