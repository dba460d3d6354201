//! The resources in use and their limits, which the simulator and the fuzzers check after every step.

use bytes::Bytes;
use dq_raft::Usage;
use dq_vfs::PAGE_SIZE;

use super::connection::Conn;
use super::memory::MemoryUse;
use crate::config::Settings;
use crate::node::databases::Database;
use crate::node::leader::Leader;
use crate::node::leader::head::Head;
use crate::node::raft::inbound::INCOMING_SNAPSHOTS_MAX;
use crate::node::{Replica, Sessions};

/// Pairs an amount in use with its limit.
fn usage(what: &'static str, held: usize, bound: usize) -> Usage {
    Usage {
        what,
        held: held as u64,
        bound: bound as u64,
    }
}

impl Sessions {
    fn usage(&self, settings: &Settings, see: &mut impl FnMut(Usage)) {
        let clients = settings.client_memory_max;
        let in_flight = |conn: &Conn| conn.request.as_ref().map_or(0, |request| request.size);
        // The largest connection is only looked up when the total is over the limit.
        let with_largest = |of: fn(&MemoryUse) -> usize, max: usize| {
            if of(&self.held) > max {
                max + self.iter().map(|conn| of(&conn.counted)).max().unwrap_or(0)
            } else {
                max
            }
        };
        let with_work = |max: usize| {
            if self.held.requests > max {
                max.max(self.iter().map(in_flight).sum())
            } else {
                max
            }
        };
        let held = &self.held;
        see(usage(
            "bytes of requests",
            held.requests,
            with_work(clients),
        ));
        let bound = with_largest(|held| held.responses, clients);
        see(usage("bytes of responses", held.responses, bound));
        let bound = with_largest(|held| held.sqlite, clients);
        see(usage(
            "bytes that SQLite holds for clients",
            held.sqlite,
            bound,
        ));
        let bound = with_largest(|held| held.peers, settings.peer_memory_max);
        see(usage("bytes of messages of peers", held.peers, bound));
        see(usage(
            "snapshots that arrive",
            self.receivers.len(),
            INCOMING_SNAPSHOTS_MAX,
        ));
        see(usage(
            "clients that leave",
            self.interrupt_checks.len(),
            self.len(),
        ));
    }
}

impl Leader {
    fn usage(&self, settings: &Settings, connections: usize, see: &mut impl FnMut(Usage)) {
        let sum = |of: fn(&Head) -> usize| self.heads.values().map(of).sum::<usize>();
        // Each database may have started one transaction just before the limit was reached.
        let bound = settings.uncommitted_bytes_max + sum(|head| head.largest);
        let held = self.pipeline.bytes();
        see(usage("bytes executed and not applied", held, bound));
        for (what, held) in [
            ("requests before the start", self.awaiting_start.len()),
            ("reads to be confirmed", self.unconfirmed.len()),
            ("writers that wait", sum(|head| head.lock.waiting())),
            ("responses awaiting commit", sum(|head| head.awaiting.len())),
        ] {
            see(usage(what, held, connections));
        }
    }
}

impl Replica {
    /// Reports each resource in use along with its limit. This may visit every connection.
    pub fn usage(&self, mut see: impl FnMut(Usage)) {
        self.sessions.usage(&self.settings, &mut see);
        let leader = self.leadership.leader.as_ref();
        let old_pages_max = self.settings.old_pages_max / PAGE_SIZE;
        see(usage(
            "old pages for readers",
            usize::try_from(self.databases.pins.at_most()).unwrap_or(usize::MAX),
            old_pages_max + old_pages_max / 16,
        ));
        let is_unused = |(name, database): &(&Bytes, &Database)| {
            database.is_unused(leader.and_then(|leader| leader.heads.get(*name)))
                && !leader.is_some_and(|leader| leader.awaits_claim(name))
        };
        let unused = self.databases.by_name.iter().filter(is_unused).count();
        see(usage("databases without content and user", unused, 0));
        for usage in &self.raft.driver.usage() {
            see(*usage);
        }
        // These come last, so that every resource has the same position on all nodes.
        if let Some(leader) = leader {
            leader.usage(&self.settings, self.sessions.len(), &mut see);
        }
    }
}
