//! Keeps a reader on the nearest node. It also reads a writer's pages there, since other writers wait for each of its round trips to the leader.
//!
//! A version is named by its content, so any node that has it will do. The writer keeps its pin on the leader, and uses
//! that if the nearest node lags or fails. So nothing is retried, and nothing waits for a node to catch up.

use std::time::{Duration, Instant};

use dq_wire::PAGE_SIZE;
use dq_wire::pages::PageRequest;

use super::PageSession;
use crate::leader::deadline;

/// How long the nearest node may keep a lock holder waiting.
const TIMEOUT: Duration = Duration::from_secs(1);

impl PageSession {
    fn is_at(&self, address: &str) -> bool {
        self.conn.as_ref().is_some_and(|it| it.address() == address)
    }

    /// Returns whether a reader's next transaction should start on another node than its last.
    pub(super) fn should_move(&self) -> bool {
        if self.is_writer || self.conn.is_none() {
            return false;
        } else if self.is_local() {
            let has_recovered = |address| self.client.has_recovered(address, &self.database);
            return self.nearer_node.as_deref().is_some_and(has_recovered);
        }
        self.client.probe_failed_nodes(&self.database);
        let neighbour = self.client.neighbour(self.reads);
        self.is_lagging || neighbour.is_some_and(|it| !self.is_at(&it))
    }

    /// Leaves the neighbour after a slow start of a transaction, unless it is the first node anyway.
    pub(super) fn note_lag(&mut self) {
        let neighbour = self.client.neighbour(self.reads);
        if self.nearer_node.is_some() && neighbour.is_some_and(|it| self.is_at(&it)) {
            self.client.avoid_neighbour();
            self.is_lagging = true;
        }
    }

    /// Pins the version that `writer` has pinned, if the nearest node is a follower and at that version.
    pub fn share_pin(&mut self, writer: &PageSession) {
        let nearest = self.client.nearest(self.reads);
        let nearest = nearest.filter(|it| writer.conn.is_some() && !writer.is_at(it));
        let (Some(nearest), Some(version)) = (nearest, writer.pinned()) else {
            return;
        };
        if self.pinned() == Some(version) || !self.client.has_recovered(&nearest, &self.database) {
            return;
        }
        if !self.is_at(&nearest) {
            self.disconnect();
        }
        let until = self.nearest_deadline();
        let pin = PageRequest::Pin {
            cached: Some(version),
            seen: Some(0),
        };
        if self.connect(until).is_ok()
            && self.is_at(&nearest)
            && let Ok(pinned) = self.call(&pin, until, |it| it.version)
        {
            self.set_snapshot(pinned);
        }
        if self.pinned() != Some(version) {
            self.release();
        }
    }

    /// Reads pages in place of `writer`, if the two [share a pin](PageSession::share_pin). Returns whether it did.
    pub fn read_for(
        &mut self,
        writer: &PageSession,
        first: u32,
        count: u32,
        take: &mut dyn FnMut(u32, &[u8; PAGE_SIZE]),
    ) -> bool {
        // A writer that has lost its connection must take its lock back soon, which its own read does.
        let is_connected = || writer.conn.as_ref().is_some_and(|conn| !conn.is_stale());
        if !self.has_pin || self.pinned() != writer.pinned() || !is_connected() {
            return false;
        }
        let until = self.nearest_deadline();
        let read = self.call(&PageRequest::Read { first, count }, until, |response| {
            for (number, page) in response.pages {
                take(number, page);
            }
        });
        read.inspect_err(|_| self.release()).is_ok()
    }

    /// A timeout makes the whole client leave the node, which one with local reads must not do sooner than usual.
    fn nearest_deadline(&self) -> Instant {
        if self.is_local() {
            self.deadline()
        } else {
            deadline(TIMEOUT)
        }
    }
}
