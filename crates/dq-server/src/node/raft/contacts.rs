//! Liveness tracking: members that are silent or lagging, for the leader's log and status.

use std::collections::BTreeMap;

use dq_wire::Role;

use crate::node::Replica;

/// The interval between liveness checks.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// A member counts as silent after two election timeouts without a message, but no sooner than this.
const SILENCE_MS_MIN: u64 = 5_000;

/// A leader's record of which members are silent or lagging.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The time of the first check.
    began: Option<u64>,
    next_check: u64,
    /// Silent members, each with the time it was last heard from.
    silent: BTreeMap<u64, u64>,
    goals: BTreeMap<u64, CatchUpTarget>,
}

/// A committed entry that a member should acknowledge by a deadline. Lag is measured this way because a count of
/// missing entries means nothing without knowing the load.
#[derive(Debug, Clone, Copy)]
struct CatchUpTarget {
    index: u64,
    due: u64,
    /// The member missed this deadline or the previous one.
    is_behind: bool,
}

/// A member went silent or came back.
#[derive(Debug, PartialEq, Eq)]
enum LivenessChange {
    Silent { seconds: u64 },
    Back { seconds: u64 },
}

impl Liveness {
    /// Returns the ids of silent members.
    pub(crate) fn silent(&self) -> impl Iterator<Item = u64> {
        self.silent.keys().copied()
    }

    /// Returns how long a member has been silent in milliseconds, or `None` if it is not silent.
    pub(crate) fn silent_ms(&self, id: u64, now: u64) -> Option<u64> {
        Some(now.saturating_sub(*self.silent.get(&id)?))
    }

    /// Returns whether a member is failing to catch up.
    pub(crate) fn is_behind(&self, id: u64) -> bool {
        self.goals.get(&id).is_some_and(|goal| goal.is_behind)
    }

    /// Records a member's last acknowledged index, along with the current commit index.
    fn acknowledged(&mut self, now: u64, limit_ms: u64, id: u64, (has, committed): (u64, u64)) {
        let next = CatchUpTarget {
            index: committed,
            due: now + limit_ms,
            is_behind: false,
        };
        let goal = self.goals.entry(id).or_insert(next);
        let is_late = now >= goal.due && has < committed;
        if has >= goal.index {
            *goal = next;
        }
        goal.is_behind |= is_late;
    }

    /// Records the time of a member's last message, if any. Returns the change to log.
    fn heard(
        &mut self,
        now: u64,
        silence_ms: u64,
        id: u64,
        last: Option<u64>,
    ) -> Option<LivenessChange> {
        let began = *self.began.get_or_insert(now);
        let last = last.unwrap_or(0).max(began);
        if now < last + silence_ms {
            let since = self.silent.remove(&id)?;
            let seconds = last.saturating_sub(since) / 1000;
            return Some(LivenessChange::Back { seconds });
        }
        let seconds = (now - last) / 1000;
        let is_new = self.silent.insert(id, last).is_none();
        is_new.then_some(LivenessChange::Silent { seconds })
    }
}

impl Replica {
    /// On the leader, logs members that went silent or came back. Called at the end of every loop iteration.
    pub(crate) fn check_liveness(&mut self) {
        let now = self.now;
        if self.raft.driver.configuration().servers.len() >= self.raft.members.expected {
            self.raft.members.expected = 0;
        }
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        if now < leader.liveness.next_check {
            return;
        }
        leader.liveness.next_check = now + CHECK_INTERVAL_MS;
        let driver = &self.raft.driver;
        let silence_ms = (2 * driver.election_timeout_ms()).max(SILENCE_MS_MIN);
        let members = driver.configuration();
        // Spares receive no messages, so they send none.
        let is_heard = |id: &u64| {
            *id != self.settings.id && members.server(*id).is_some_and(|s| s.role != Role::Spare)
        };
        leader.liveness.silent.retain(|id, _| is_heard(id));
        leader.liveness.goals.retain(|id, _| is_heard(id));
        for peer in driver.progress() {
            let Some(member) = members.server(peer.id).filter(|s| is_heard(&s.id)) else {
                continue;
            };
            let indexes = (peer.match_index, driver.commit_index());
            leader
                .liveness
                .acknowledged(now, silence_ms, peer.id, indexes);
            let news = leader
                .liveness
                .heard(now, silence_ms, peer.id, peer.last_contact_ms);
            let (us, id, address) = (self.settings.id, member.id, &member.address);
            match news {
                Some(LivenessChange::Silent { seconds }) => {
                    log::warn!(
                        "node {us}: node {id} at {address} has not responded for {seconds} s"
                    );
                }
                Some(LivenessChange::Back { seconds }) => {
                    log::info!(
                        "node {us}: node {id} at {address} answers again, after {seconds} s"
                    );
                }
                None => {}
            }
        }
        self.check_stalled_writes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_lags_until_it_acknowledges_in_time() {
        let mut liveness = Liveness::default();
        let mut is_behind = |now, has, committed| {
            liveness.acknowledged(now, 5000, 3, (has, committed));
            liveness.is_behind(3)
        };
        assert!(!is_behind(0, 0, 9000));
        assert!(
            !is_behind(1000, 9000, 18_000),
            "it keeps up with a high load"
        );
        assert!(is_behind(6000, 17_999, 20_000));
        assert!(is_behind(7000, 18_000, 21_000), "it was late");
        assert!(is_behind(8000, 19_000, 22_000));
        assert!(!is_behind(9000, 21_000, 23_000));
        assert!(!is_behind(60_000, 23_000, 23_000), "it has all entries");
    }

    #[test]
    fn silence_is_reported_at_start_and_end() {
        let mut liveness = Liveness::default();
        let mut heard = |now, last| liveness.heard(now, 5000, 3, last);
        // It has never responded to this leader.
        assert_eq!(heard(100_000, None), None);
        assert_eq!(heard(104_999, None), None);
        assert_eq!(
            heard(106_000, None),
            Some(LivenessChange::Silent { seconds: 6 })
        );
        assert_eq!(heard(107_000, None), None);
        assert_eq!(
            heard(125_100, Some(125_000)),
            Some(LivenessChange::Back { seconds: 25 })
        );
        assert_eq!(heard(126_000, Some(125_900)), None);
    }
}
