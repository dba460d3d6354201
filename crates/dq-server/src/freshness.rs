//! The rules for reads: whether a node's data is fresh enough, and if not, what a read waits for.
//!
//! A read has a [`Need`], the node has a [`Standing`], and [`Standing::admit`] gives the [`Verdict`]. This file does no I/O. The
//! node calls it for its clients, and the readers in its process call it on the standing that the event loop has published.
//!
//! ```text
//!   Latest, Within ─┬─ a lease or a recent confirmation ─▶ now
//!                   ├─ Latest, with entries in flight ───▶ after those
//!                   └─ otherwise ────────────────────────▶ after a confirmation
//!   Seen, Any ──────┬─ the node is not kept current ─────▶ elsewhere
//!                   ├─ it has yet to replay its log ─────▶ after the replay
//!                   ├─ it lacks the index ───────────────▶ after that index
//!                   ├─ it lacks what the leader has ─────▶ after that index, while there is a leader
//!                   │  answered in its place
//!                   └─ otherwise ────────────────────────▶ now
//! ```
//!
//! Invariants:
//! - A read pins its version after the verdict or the wait, so the version can only be newer than the standing said.
//! - A confirmation ends every wait, since it proves more than an index or the replay does. An index alone might never be reached:
//!   it may belong to the log before a restore.
//!
//! Two kinds of read run first and are confirmed afterwards, so they are not here: a statement of an ordinary session on the
//! leader, and a page client's lock. Their responses wait as the [rules of a transaction](crate::transaction) say. Whether a
//! leader still leads is for [`Driver::read_state`](dq_raft::Driver::read_state) to decide.
//!
//! [`in_flight`](crate::in_flight) narrows the wait for entries in flight down to those that a read depends on.
//!
//! Times are in microseconds, on the node's clock.

/// How fresh a read has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// It sees every write that was acknowledged before it began.
    Latest,
    /// It sees every write that was acknowledged at least this long before it began.
    Within(u64),
    /// It sees this log index, which its client has seen before, possibly on another node.
    Seen(u64),
    /// It sees whatever this node has.
    Any,
}

/// Who reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    /// A client on a connection, which easily turns to another node.
    Client,
    /// The program that runs the node. It has no other node while this one is cut off, so it is sent away only as a last resort.
    Program,
}

/// What a read has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It may pin the newest version.
    Now,
    /// It may do so after this.
    After(Wait),
    /// This node cannot serve it.
    Elsewhere,
}

/// What a read waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A leader confirms that every write acknowledged before the wait is applied here.
    Confirmation,
    /// This log index is applied here.
    Index(u64),
    /// The node has all that it had before its restart.
    Replay,
}

/// Whether a node receives the cluster's writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply {
    /// It does, as far as it knows. A node that is merely cut off cannot know.
    Replicating,
    /// It has data, but the cluster goes on without it: it has become a spare, cannot store the log, or is being rebuilt.
    LeftBehind,
    /// It has never received any.
    Empty,
}

/// A follower's lease. It shows that the node has received every acknowledged write, but not that it has applied them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// A read has to begin before this time.
    pub until: u64,
    /// The last index that the node has received.
    pub received: u64,
}

/// What a node can promise at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// A read that begins before this time finds every acknowledged write here. It is 0 unless the node leads, and has a lease or needs none.
    pub confirmed_until: u64,
    /// The lease of a follower.
    pub lease: Option<Lease>,
    /// Every write acknowledged before this time is applied here.
    pub confirmed_at: Option<u64>,
    /// The log index that is applied, if the node is a member with a complete log that it has replayed.
    pub applied: Option<u64>,
    /// Whether it is kept current.
    pub supply: Supply,
    /// Its data may be older than before its restart.
    pub awaits_replay: bool,
    /// That will take a snapshot from the leader, and so possibly minutes.
    pub awaits_snapshot: bool,
    /// It leads, or is in contact with a leader.
    pub has_leader: bool,
    /// A log index that includes what the leader has answered to local reads in this node's place, or 0.
    pub forwarded: u64,
}

impl Standing {
    /// The standing of a node of which nothing is known yet.
    pub const UNKNOWN: Standing = Standing {
        confirmed_until: 0,
        lease: None,
        confirmed_at: None,
        applied: None,
        supply: Supply::Empty,
        awaits_replay: true,
        awaits_snapshot: false,
        has_leader: false,
        forwarded: 0,
    };

    /// Decides about a read that has begun by `now`. The clock is read only if it matters.
    pub fn admit(&self, need: Need, asker: Asker, now: impl FnOnce() -> u64) -> Verdict {
        if self.sends_away(need, asker) {
            return Verdict::Elsewhere;
        }
        let wait = match need {
            Need::Latest => {
                let now = now();
                let wait = self.received(now).map_or(Wait::Confirmation, Wait::Index);
                (!self.has_lease(now)).then_some(wait)
            }
            Need::Within(age) => {
                let now = now();
                let is_recent = |at: u64| now.saturating_sub(at) < age;
                (!self.complete_as_of(now).is_some_and(is_recent)).then_some(Wait::Confirmation)
            }
            Need::Seen(seen) => match self.applied {
                Some(applied) => (applied < seen).then_some(Wait::Index(seen)),
                None => Some(Wait::Confirmation),
            },
            Need::Any if self.awaits_replay => Some(Wait::Replay),
            Need::Any => (self.has_leader && self.applied.unwrap_or(0) < self.forwarded)
                .then_some(Wait::Index(self.forwarded)),
        };
        wait.map_or(Verdict::Now, Verdict::After)
    }

    /// Returns what a watch waits for before it runs its query, so that the result includes its own process's writes.
    /// Those are `written`: an index, or [`Need::Latest`] if one of them has none.
    ///
    /// A watch that `is_local` does not wait while there is no leader.
    pub fn watch_waits_for(&self, written: Need, is_local: bool, now: u64) -> Option<Wait> {
        match self.admit(written, Asker::Program, || now) {
            _ if written == Need::Seen(0) || is_local && !self.has_leader => None,
            Verdict::After(wait) => Some(wait),
            Verdict::Now | Verdict::Elsewhere => None,
        }
    }

    fn sends_away(&self, need: Need, asker: Asker) -> bool {
        let (is_current, is_left_behind) = (
            self.supply == Supply::Replicating,
            self.supply == Supply::LeftBehind,
        );
        match (asker, need) {
            (_, Need::Latest) | (Asker::Program, Need::Within(_)) => false,
            (Asker::Client, Need::Seen(_)) => !is_current,
            (Asker::Client, Need::Within(_) | Need::Any) => !is_current || self.awaits_snapshot,
            (Asker::Program, Need::Seen(_)) => is_left_behind,
            // If the leader served it during a rebuild, it would go back in time when this node takes over.
            (Asker::Program, Need::Any) => is_left_behind && !self.awaits_replay,
        }
    }

    /// Returns the last index that any node can have revealed, if this one holds a follower's lease.
    fn received(&self, now: u64) -> Option<u64> {
        let lease = self.lease.filter(|lease| now < lease.until)?;
        self.applied.and(Some(lease.received))
    }

    /// Returns whether a read that begins now need not wait.
    pub fn has_lease(&self, now: u64) -> bool {
        now < self.confirmed_until
            || self
                .received(now)
                .is_some_and(|it| self.applied >= Some(it))
    }

    /// Returns the latest time such that every write acknowledged before it is known to be applied here.
    pub fn complete_as_of(&self, now: u64) -> Option<u64> {
        self.has_lease(now).then_some(now).or(self.confirmed_at)
    }
}

#[cfg(test)]
mod tests;
