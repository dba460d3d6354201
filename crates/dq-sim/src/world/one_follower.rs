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
pub(crate) struct Confiding {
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
    pub(crate) fn begin_confiding(&mut self, node: usize, leader: Option<usize>) -> bool {
        let count = self.plan.nodes;
        let Some(leader) = leader.filter(|_| count > 2 && self.confiding.is_none()) else {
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
        self.confiding = Some(Confiding {
            number,
            follower,
            term,
            cut,
            left: 1,
            passes,
        });
        let longest = 12 * self.plan.election_ms * MS;
        self.after(longest, Event::Relief(Relief::Thaw(number)));
        true
    }

    fn cut_all_but(&mut self, leader: usize, follower: usize) -> u64 {
        let count = self.plan.nodes;
        self.cut_ways(|from, to| {
            let ends = [from, to];
            from.max(to) < count && ends.contains(&leader) && !ends.contains(&follower)
        })
    }

    /// Handles a new leader: either moves the partition to it, or ends the scenario.
    pub(super) fn confide_next(&mut self, node: usize, term: u64) {
        let Some(confiding) = self.confiding.as_mut().filter(|c| c.term < term) else {
            return;
        };
        confiding.term = term;
        let (number, follower, before) = (confiding.number, confiding.follower, confiding.cut);
        if confiding.left == 0 || node == follower {
            let soon = self.rng.below(self.plan.election_ms * MS);
            return self.after(soon, Event::Relief(Relief::Thaw(number)));
        }
        confiding.left -= 1;
        self.net.mend(before);
        let cut = self.cut_all_but(node, follower);
        self.trace(|| format!("n{} now reaches only n{}", node + 1, follower + 1));
        if let Some(confiding) = &mut self.confiding {
            confiding.cut = cut;
        }
    }

    pub(super) fn end_confiding(&mut self, number: u64) {
        if let Some(confiding) = self.confiding.take_if(|c| c.number == number) {
            self.trace(|| format!("n{}'s disk resumes", confiding.follower + 1));
            self.net.mend(confiding.cut);
        }
    }

    /// Returns whether the disk is stuck and must not complete its write yet.
    pub(super) fn is_frozen(&mut self, node: usize) -> bool {
        if self.nodes[node].hangs_until > self.now {
            return true;
        }
        match &mut self.confiding {
            Some(confiding) if confiding.follower == node => !std::mem::take(&mut confiding.passes),
            _ => false,
        }
    }
}
