//! Decides whether a member's receipts come too late for it to hold a lease, because it is far away or slow.
//!
//! A member sends receipts as long as it wants a lease, so it can earn one back without a writer waiting for it.

/// A receipt is late if it follows the quorum's syncs by more than this, plus a tenth of the time that those took.
const TOLERANCE_MS: u64 = 1;

/// A member loses its lease when this many more receipts have been late than on time, and gets it back when as many have been on time.
const STRIKES: u32 = 16;

/// A single receipt that is this late costs the lease for a while.
const PATIENCE_MS: u64 = 50;

/// That while, which doubles each time.
const PENALTY_MS: std::ops::RangeInclusive<u64> = 1_000..=32_000;

/// Late receipts are forgotten after this long without another.
const MEMORY_MS: u64 = 60_000;

/// The record of one member. Times are in ms.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    awaited: Option<Awaited>,
    strikes: u32,
    is_far: bool,
    last_late: u64,
    penalty_ms: u64,
    refused_until: u64,
}

/// An entry that a quorum has stored, and the member has not confirmed.
#[derive(Debug, Clone, Copy)]
struct Awaited {
    index: u64,
    due: u64,
}

impl Lateness {
    /// Notes that a quorum has stored an entry, which took `commit_ms`.
    pub(super) fn quorum_stored(&mut self, index: u64, now: u64, commit_ms: u64) {
        let due = now + TOLERANCE_MS + commit_ms / 10;
        self.awaited.get_or_insert(Awaited { index, due });
    }

    /// Notes that the member has the entries up to `index`.
    pub(super) fn received(&mut self, index: u64, now: u64) {
        let Some(Awaited { due, .. }) = self.awaited.take_if(|it| it.index <= index) else {
            return;
        };
        if now <= due {
            self.strikes = self.strikes.saturating_sub(1);
            self.is_far &= self.strikes > 0;
            return;
        }
        self.forget_old_faults(now);
        (self.strikes, self.last_late) = ((self.strikes + 1).min(STRIKES), now);
        self.is_far |= self.strikes == STRIKES;
        if now > due + PATIENCE_MS && now >= self.refused_until {
            self.penalty_ms = (2 * self.penalty_ms).clamp(*PENALTY_MS.start(), *PENALTY_MS.end());
            self.refused_until = now + self.penalty_ms;
        }
    }

    /// Returns whether the member must not hold a lease now.
    pub(super) fn is_late(&mut self, now: u64) -> bool {
        self.forget_old_faults(now);
        let is_overdue = self.awaited.is_some_and(|it| now > it.due + PATIENCE_MS);
        self.is_far || is_overdue || now < self.refused_until
    }

    fn forget_old_faults(&mut self, now: u64) {
        if now > self.last_late + MEMORY_MS {
            (self.strikes, self.is_far) = (0, false);
        }
        if now > self.refused_until + MEMORY_MS {
            self.penalty_ms = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has a commit of 10 ms stored at `now`, and confirmed `delay` later. Returns whether the member is then late.
    fn commit(member: &mut Lateness, now: u64, delay: u64) -> bool {
        member.quorum_stored(now, now, 10);
        member.received(now, now + delay);
        member.is_late(now + delay)
    }

    #[test]
    fn member_that_is_mostly_late_loses_its_lease_and_earns_it_back() {
        let mut member = Lateness::default();
        let late = Vec::from_iter((1..=20).map(|i| commit(&mut member, 100 * i, 3)));
        assert_eq!(late.iter().position(|it| *it), Some(15));
        let late = Vec::from_iter((21..=40).map(|i| commit(&mut member, 100 * i, 2)));
        assert_eq!(late.iter().position(|it| !it), Some(15));
    }

    #[test]
    fn occasional_delays_cost_nothing() {
        let mut member = Lateness::default();
        assert!((1..=1000).all(|i| !commit(&mut member, 100 * i, 30 * (i % 2))));
    }

    #[test]
    fn far_member_gets_a_lease_while_nobody_writes() {
        let mut member = Lateness::default();
        assert!((1..=20).any(|i| commit(&mut member, 100 * i, 10)));
        assert!(member.is_late(60_000));
        assert!(!member.is_late(62_000));
    }

    #[test]
    fn penalty_for_a_stall_doubles() {
        let mut member = Lateness::default();
        member.quorum_stored(1, 0, 10);
        assert!(!member.is_late(52) && member.is_late(53));
        member.received(1, 100);
        assert!(member.is_late(1_099) && !member.is_late(1_100));
        assert!(commit(&mut member, 2_000, 100));
        assert!(member.is_late(4_099) && !member.is_late(4_100));
        assert!(commit(&mut member, 100_000, 100));
        assert!(!member.is_late(101_100), "the earlier stalls are forgotten");
    }
}
