//! Faults that a failure detector could mistake for the loss of the leader.

use super::*;

/// Time after a network fault until the next one, in which all streams are opened again.
const RECOVERY: u64 = 2500 * MS;

/// The network fault that is under way.
#[derive(Debug, Default)]
pub(crate) struct Disturbance {
    /// Connections from the first node to the second are refused.
    rejected: BTreeSet<(usize, usize)>,
    until: u64,
    next_at: u64,
}

impl World {
    /// Causes one of these faults. Returns false for other faults, and while the last one has effects.
    pub(crate) fn raise_false_alarm(&mut self, fault: Fault, node: usize) -> bool {
        let (now, count) = (self.now, self.plan.nodes);
        let Some(leader) = self.leader() else {
            return false;
        };
        let follower = (leader + 1 + self.rng.below(count.max(2) - 1)) % count;
        let length = self.rng.between(MS, SECOND);
        match fault {
            Fault::Overload => {
                // Mostly one process waits for a CPU. Sometimes the whole machine stalls, and each wakes up in turn.
                let stall = if self.rng.chance(100) { length } else { 0 };
                if self.members().iter().any(|slot| slot.paused_until > now) {
                    return false;
                }
                for node in (0..count).filter(|other| stall > 0 || *other == node) {
                    self.nodes[node].paused_until = now + stall + self.rng.below(150 * MS);
                }
            }
            _ if now < self.disturbance.next_at => return false,
            Fault::BriefPause => {
                self.nodes[leader].paused_until = now + 200 * MS;
                self.reject(0, |_, _| false);
            }
            Fault::ResetLeader => self.reject(0, |from, to| from == leader || to == leader),
            Fault::RejectFollower => {
                let pair = [leader, follower];
                self.reject(5 * length, |from, to| {
                    pair.contains(&from) && pair.contains(&to)
                });
            }
            Fault::RestartProxy => self.reject(length, |_, to| to == leader),
            Fault::RejectAll => self.reject(length, |_, _| true),
            Fault::FlapAll => {
                let cut = self.partition(|from, to| from.max(to) < count);
                self.after(700 * MS, Event::FollowUp(FollowUp::HealPartition(cut)));
                self.reject(700 * MS, |_, _| false);
            }
            _ => return false,
        }
        true
    }

    /// Resets the connections that go these ways between nodes, and refuses new ones for a while.
    fn reject(&mut self, length: u64, is_hit: impl Fn(usize, usize) -> bool) {
        let count = self.plan.nodes;
        let ways = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        self.disturbance = Disturbance {
            rejected: ways.filter(|(from, to)| is_hit(*from, *to)).collect(),
            until: self.now + length,
            next_at: self.now + length + RECOVERY,
        };
        for id in self.net.links.ids() {
            let sites = self.net.links.get_mut(id).map(|link| link.sites);
            if sites.is_some_and(|[from, to]| self.disturbance.rejected.contains(&(from, to))) {
                self.broken(id, 0);
                self.broken(id, 1);
            }
        }
    }

    pub(super) fn is_rejected(&self, from: usize, to: usize) -> bool {
        self.now < self.disturbance.until && self.disturbance.rejected.contains(&(from, to))
    }

    /// Counts the elections and the time without a leader; called every `interval` while there are faults.
    pub(super) fn measure_leadership(&mut self, interval: u64) {
        let terms = self.processes().map(|p| p.machine.driver().term());
        let term = terms.max().unwrap_or(0);
        let (_, last) = self.terms.get_or_insert((term, term));
        // All nodes may be down at the moment.
        *last = term.max(*last);
        if self.leader().is_none() {
            self.leaderless += interval;
        }
    }
}
