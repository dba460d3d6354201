//! The fault schedule for a seed.
//!
//! Faults are dealt like a shuffled deck: each kind occurs once before any repeats, so even a short run covers most.

use std::fmt;
use std::time::Duration;

use crate::rng::Rng;

/// The node that a fault hits. The leader is known only when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The current leader.
    Leader,
    /// The node at this offset (1 or more) from the current leader, wrapping around.
    Follower(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`, and a restart at the end.
    Kill(Target),
    /// `kill -9` of all nodes at once, and restarts at the end.
    KillAll,
    /// SIGSTOP, for longer than the election timeout, and SIGCONT at the end.
    Freeze(Target),
    /// Partitions this node from the other nodes. Clients can still reach it.
    CutFromNodes(Target),
    /// Partitions this node from the other nodes and the clients.
    CutFromAll(Target),
    /// One-way partition: drops packets from this node to the others.
    Mute(Target),
    /// One-way partition: drops packets from the others to this node.
    Deaf(Target),
    /// Partitions the leader and this many nodes after it from the rest.
    Split(usize),
    /// Partial partition: cuts the link between two followers.
    CutPair,
    /// Delays all packets, with jitter.
    Slow {
        /// The minimum delay.
        delay_ms: u64,
        /// The maximum additional delay.
        jitter_ms: u64,
    },
    /// Drops this percentage of packets on all links.
    Lossy(usize),
    /// Fills the disk of the last voter.
    DiskFull,
}

impl Fault {
    /// Returns whether a majority stays up and connected well enough to accept writes.
    pub fn spares_majority(self) -> bool {
        !matches!(self, Fault::KillAll | Fault::Lossy(_))
    }

    /// Returns whether a node can be stopped and started during the fault: all nodes run, and clients reach all.
    pub fn lets_nodes_start(self) -> bool {
        matches!(
            self,
            Fault::CutFromNodes(_)
                | Fault::Mute(_)
                | Fault::Deaf(_)
                | Fault::Split(_)
                | Fault::CutPair
                | Fault::Slow { .. }
                | Fault::Lossy(_)
        )
    }
}

/// One fault, with its times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// Time without faults before it.
    pub quiet: Duration,
    pub fault: Fault,
    pub lasting: Duration,
}

/// Returns a schedule of at most `length` for a cluster of `nodes`. All durations are divided by `pace`.
pub fn plan(seed: u64, nodes: usize, length: Duration, pace: u32) -> Vec<Step> {
    let mut rng = Rng::new(seed);
    let mut steps = Vec::new();
    let mut cards = Vec::new();
    let mut total = Duration::ZERO;
    loop {
        if cards.is_empty() {
            cards = deck(&mut rng, nodes);
        }
        let Some(fault) = cards.pop() else { break };
        let millis = |from: usize, to: usize, rng: &mut Rng| {
            Duration::from_millis((from + rng.below(to - from)) as u64) / pace
        };
        let step = Step {
            quiet: millis(500, 2000, &mut rng),
            fault,
            lasting: millis(1000, 3500, &mut rng),
        };
        total += step.quiet + step.lasting;
        if total > length {
            break;
        }
        steps.push(step);
    }
    steps
}

fn deck(rng: &mut Rng, nodes: usize) -> Vec<Fault> {
    let mut follower = || Target::Follower(1 + rng.below(nodes - 1));
    let mut cards = vec![
        Fault::Kill(Target::Leader),
        Fault::Kill(follower()),
        Fault::KillAll,
        Fault::Freeze(Target::Leader),
        Fault::Freeze(follower()),
        Fault::CutFromNodes(Target::Leader),
        Fault::CutFromNodes(follower()),
        Fault::CutFromAll(Target::Leader),
        Fault::Mute(Target::Leader),
        Fault::Mute(follower()),
        Fault::Deaf(Target::Leader),
        Fault::Deaf(follower()),
        Fault::CutPair,
        Fault::DiskFull,
    ];
    if nodes > 3 {
        cards.push(Fault::Split(rng.below(nodes - 1)));
    }
    cards.push(Fault::Slow {
        delay_ms: 1 + rng.below(30) as u64,
        jitter_ms: rng.below(40) as u64,
    });
    cards.push(Fault::Lossy(2 + rng.below(15)));
    for last in (1..cards.len()).rev() {
        cards.swap(last, rng.below(last + 1));
    }
    cards
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Step {
            quiet,
            fault,
            lasting,
        } = self;
        write!(f, "after {quiet:?}: {fault:?} for {lasting:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_cycles_through_faults() {
        let long = Duration::from_secs(3600);
        let steps = plan(7, 5, long, 1);
        assert_eq!(steps, plan(7, 5, long, 1));
        assert_ne!(steps, plan(8, 5, long, 1));
        let total: Duration = steps.iter().map(|step| step.quiet + step.lasting).sum();
        assert!(total <= long);
        let faster = plan(7, 5, long, 2);
        assert_eq!(faster[0].lasting * 2, steps[0].lasting);
        for cards in steps.as_chunks::<17>().0 {
            let has = |wanted: Fault| cards.iter().filter(|step| step.fault == wanted).count();
            assert_eq!(has(Fault::KillAll), 1);
            assert_eq!(has(Fault::DiskFull), 1);
            assert_eq!(has(Fault::Freeze(Target::Leader)), 1);
        }
    }
}
