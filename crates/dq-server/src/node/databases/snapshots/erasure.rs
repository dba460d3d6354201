//! Removes deleted values from the disk after a `VACUUM`, or the deletion of a database.
//!
//! They remain in the log before that entry, in older snapshots, and in free slots of the page file. All of those can go once
//! a snapshot covers the entry's segment. A busy node needs two snapshots, since the first only closes that segment.
//!
//! The log stays for as long as a member is catching up from it. The I/O layer records that an erasure is pending, since a start
//! does not replay the entries that a snapshot covers.

use dq_vfs::{PENDING_BYTE_PAGE, Version};

use crate::node::Replica;

/// How long a step waits, so that one snapshot serves many entries.
const DELAY_MS: u64 = 30_000;

/// A member that has been silent for longer gets a snapshot when it returns. This is enough for a restart.
const SILENCE_MAX_MS: u64 = 30_000;

/// A step also waits this many times as long as the previous one's snapshot took.
const IDLE_FACTOR: u64 = 10;

/// What is needed of a version to recognise that a commit rewrites it.
pub(crate) struct Outline {
    page_count: u32,
    schema_cookie: u32,
    object_count: Option<u16>,
}

impl Outline {
    /// Returns `None` for a version that has nothing to erase.
    pub(crate) fn of(version: &Version) -> Option<Outline> {
        (!version.holds_nothing()).then(|| Outline {
            page_count: version.page_count(),
            schema_cookie: version.schema_id().1,
            object_count: version.object_count(),
        })
    }

    /// Returns whether a commit that has replaced or removed this many pages may be a `VACUUM` or a deletion.
    ///
    /// An entry has no SQL. But a `VACUUM` writes every page, and counts as one change of the schema although it creates nothing.
    /// The leader gives it an entry of its own. If another commit looks the same, that only costs a snapshot.
    pub(crate) fn is_rewritten_by(&self, new: &Version, replaced: u64) -> bool {
        let unwritten = u32::from(self.page_count >= PENDING_BYTE_PAGE.0);
        let creates =
            (self.object_count.zip(new.object_count())).is_some_and(|(old, new)| new > old);
        let is_vacuum = new.schema_id().1 == self.schema_cookie.wrapping_add(1) && !creates;
        replaced >= u64::from(self.page_count - unwritten) && (is_vacuum || new.holds_nothing())
    }
}

/// The progress of an erasure. Each rewrite passes through the first three fields in turn.
#[derive(Debug, Default)]
pub(crate) struct Erasure {
    /// The first and last rewrites that no snapshot covers.
    uncovered: Option<(u64, u64)>,
    /// An entry by which the segments with earlier rewrites have ended. No snapshot covers it.
    closed_at: Option<u64>,
    /// The entry through which the log can go, once no member needs it.
    obsolete_through: Option<u64>,
    /// When the next snapshot is due, once that has been decided.
    due_at: Option<u64>,
    /// When the snapshot for the current step was requested.
    requested_at: Option<u64>,
    /// How long the last such snapshot took.
    took_ms: u64,
}

impl Erasure {
    /// Records that the entry at `index` has rewritten a database.
    pub(crate) fn applied_rewrite(&mut self, index: u64) {
        self.uncovered.get_or_insert((index, index)).1 = index;
    }

    /// Records that a leader's snapshot has replaced the log. The entries that it has skipped may have rewritten a database.
    pub(super) fn installed(&mut self, index: u64) {
        (self.uncovered, self.closed_at, self.obsolete_through) = (None, None, Some(index));
    }

    /// Records that a snapshot up to `index` has closed the open segment, when the log ended at `last`.
    pub(super) fn written(&mut self, now: u64, index: u64, last: u64) {
        if let Some(at) = self.requested_at.take() {
            (self.took_ms, self.due_at) = (now.saturating_sub(at), None);
        }
        self.cover(index, last);
        if let Some((_, latest)) = self.uncovered.take_if(|(first, _)| *first <= index) {
            self.uncovered = (latest > index).then_some((index + 1, latest));
            self.closed_at = Some(last);
            self.cover(index, last);
        }
    }

    fn cover(&mut self, index: u64, last: u64) {
        // A new leader may have truncated the log.
        if let Some(end) = self.closed_at.take_if(|end| last.min(*end) <= index) {
            self.obsolete_through = Some(end.min(index));
        }
    }

    fn needs_snapshot(&self) -> bool {
        self.uncovered.is_some() || self.closed_at.is_some()
    }

    /// Returns whether to request a snapshot now.
    fn poll(&mut self, now: u64) -> bool {
        if !self.needs_snapshot() {
            self.due_at = None;
            return false;
        }
        let next = now + DELAY_MS.max(IDLE_FACTOR * self.took_ms);
        let is_due = *self.due_at.get_or_insert(next) <= now;
        if is_due {
            self.due_at = Some(next);
        }
        is_due
    }
}

impl Replica {
    /// Returns whether deleted values may be on the disk.
    pub(crate) fn is_erasure_pending(&self) -> bool {
        let erasure = &self.databases.erasure;
        erasure.needs_snapshot() || erasure.obsolete_through.is_some()
    }

    /// Repeats an erasure that was pending when the node last ran.
    pub(crate) fn resume_erasure(&mut self) {
        let databases = &mut self.databases;
        databases.erasure.applied_rewrite(databases.applied);
    }

    /// Takes the next step. No timer is needed, because heartbeats wake the loop.
    pub(crate) fn erase_if_due(&mut self) {
        let (snapshots, erasure) = (&mut self.databases.snapshots, &mut self.databases.erasure);
        let driver = &mut self.raft.driver;
        let is_unneeded =
            |end: &mut u64| (driver.needed_within(SILENCE_MAX_MS)).is_none_or(|it| it >= *end);
        if let Some(end) = erasure.obsolete_through.take_if(is_unneeded) {
            driver.erase_through(end);
            self.raft.mark_due();
        }
        // After a failure, the policy knows when another snapshot has room.
        if erasure.poll(self.now) && snapshots.is_settled_at(snapshots.index()) {
            erasure.requested_at = Some(self.now);
            snapshots.want();
            self.raft.mark_due();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_node_needs_a_second_snapshot_and_waits_longer_after_a_slow_one() {
        let mut erasure = Erasure::default();
        assert!(!erasure.poll(0));
        erasure.applied_rewrite(10);
        assert!(!erasure.poll(1000) && !erasure.poll(30_999) && erasure.poll(31_000));
        erasure.requested_at = Some(31_000);
        erasure.written(40_000, 15, 20);
        assert_eq!(erasure.obsolete_through, None);
        assert!(!erasure.poll(40_000) && !erasure.poll(129_999) && erasure.poll(130_000));
        erasure.written(131_000, 30, 35);
        assert_eq!(erasure.obsolete_through, Some(20));
        assert!(!erasure.needs_snapshot());
    }

    #[test]
    fn later_rewrites_postpone_nothing() {
        let mut erasure = Erasure::default();
        for second in 0..30 {
            erasure.applied_rewrite(second);
            assert!(!erasure.poll(1000 * second));
        }
        assert!(erasure.poll(30_000));
        erasure.written(31_000, 28, 32);
        erasure.applied_rewrite(61);
        erasure.written(62_000, 60, 63);
        assert_eq!(erasure.obsolete_through, Some(32));
        erasure.written(93_000, 70, 70);
        assert_eq!(erasure.obsolete_through, Some(70));
        assert!(!erasure.needs_snapshot());
    }
}
