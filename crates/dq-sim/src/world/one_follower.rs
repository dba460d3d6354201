//! A fault in which successive leaders reach only one follower, whose disk is stuck on a single write.
//!
//! ```text
//!   leader      A, to F only        B, to F only         A again, to all
//!   F's log     .. a                .. b                 .. a a'
//!   F's disk    writing a, until F hears from the third leader
//! ```
//!
//! When that write completes, its entry is in the log and committed, yet the pending writes behind it are about to
//! truncate it. Random partitions reach this state only once in many thousands of seeds.

use super::*;

/// The state of the scenario in progress.
#[derive(Debug)]
pub(crate) struct SingleFollowerScenario {
    number: u64,
    follower: usize,
    /// The term of the latest leader.
    term: u64,
    /// The ID of the current partition.
    cut: u64,
    /// How many more leaders to partition.
    left: u64,
    /// The follower's in-flight write predates the scenario, and is allowed to complete.
    passes: bool,
}

impl World {
    /// Cuts the leader off from all followers but one.
    pub(crate) fn begin_single_follower(&mut self, node: usize, leader: Option<usize>) -> bool {
        let count = self.plan.nodes;
        let Some(leader) = leader.filter(|_| count > 2 && self.single_follower.is_none()) else {
            return false;
        };
        let follower = if node == leader {
            (leader + 1) % count
        } else {
            node
        };
        let (Some(follows), Some(leads)) =
            (&self.nodes[follower].process, &self.nodes[leader].process)
        else {
            return false;
        };
        let passes = follows.disk_running.is_some();
        let term = leads.machine.driver().term();
        let cut = self.cut_all_but(leader, follower);
        let number = cut;
        self.single_follower = Some(SingleFollowerScenario {
            number,
            follower,
            term,
            cut,
            left: 1,
            passes,
        });
        let longest = 12 * self.plan.election_ms * MS;
        self.after(longest, Event::FollowUp(FollowUp::ResumeDisk(number)));
        true
    }

    fn cut_all_but(&mut self, leader: usize, follower: usize) -> u64 {
        let count = self.plan.nodes;
        self.partition(|from, to| {
            let ends = [from, to];
            from.max(to) < count && ends.contains(&leader) && !ends.contains(&follower)
        })
    }

    /// Handles a new leader: either moves the partition to it, or ends the scenario.
    pub(super) fn single_follower_on_leader(&mut self, node: usize, term: u64) {
        let Some(single_follower) = self.single_follower.as_mut().filter(|c| c.term < term) else {
            return;
        };
        single_follower.term = term;
        let (number, follower, before) = (
            single_follower.number,
            single_follower.follower,
            single_follower.cut,
        );
        if single_follower.left == 0 || node == follower {
            let soon = self.rng.below(self.plan.election_ms * MS);
            return self.after(soon, Event::FollowUp(FollowUp::ResumeDisk(number)));
        }
        single_follower.left -= 1;
        self.net.heal(before);
        let cut = self.cut_all_but(node, follower);
        self.trace(|| format!("n{} now reaches only n{}", node + 1, follower + 1));
        if let Some(single_follower) = &mut self.single_follower {
            single_follower.cut = cut;
        }
    }

    pub(super) fn end_single_follower(&mut self, number: u64) {
        if let Some(single_follower) = self.single_follower.take_if(|c| c.number == number) {
            self.trace(|| format!("n{}'s disk resumes", single_follower.follower + 1));
            self.net.heal(single_follower.cut);
        }
    }

    /// Returns whether the disk is stuck and must not complete its write yet.
    pub(super) fn is_frozen(&mut self, node: usize) -> bool {
        if self.nodes[node].hangs_until > self.now {
            return true;
        }
        match &mut self.single_follower {
            Some(single_follower) if single_follower.follower == node => {
                !std::mem::take(&mut single_follower.passes)
            }
            _ => false,
        }
    }
}
