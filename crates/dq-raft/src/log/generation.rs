//! Generations: ranges of Raft terms that keep the logs of different clusters apart.
//!
//! Raft takes two entries with the same index and term for equal, which only holds within one cluster. So a new cluster,
//! and a recovered one, skips ahead to a random multiple of [`TERMS`]. Unlike the [cluster id](super::identity::ClusterId),
//! a term reaches every node that has the log, including those that run C dqlite.

use bytes::Bytes;
use dq_wire::{BARRIER_PAYLOAD, EntryKind};

use super::format::TERM_END;
use crate::types::LogEntry;

/// The number of terms in a generation. At one election per second, they last for 30 years.
pub const TERMS: u64 = 1_000_000_000;

/// The most generations that one skip advances by.
const SKIP_MAX: u64 = 9_999;

/// A range of [`TERMS`] consecutive terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

impl Generation {
    /// The generation of all clusters that C dqlite, the C library or dq before 0.1 has bootstrapped.
    pub const FIRST: Generation = Generation(0);

    /// Returns the generation that a term belongs to.
    pub fn of(term: u64) -> Generation {
        Generation(term / TERMS)
    }
}

/// Returns the first term of a later generation than that of `term`, chosen by `random`. If terms are running out,
/// which takes a forged message, it returns `term` itself.
pub fn skip_ahead(term: u64, random: u64) -> u64 {
    if term > TERM_END / 2 {
        return term;
    }
    (term / TERMS + 1 + random % SKIP_MAX) * TERMS + 1
}

/// Returns whether `term` is that of a recovery's entry, the first of a later generation. No election is held in it. A
/// sole voter of C dqlite leads without one, but every voter that it adds has those entries too.
pub(crate) fn is_recovery_term(term: u64) -> bool {
    term > TERMS && term % TERMS == 1
}

/// Returns the entry that follows the configuration in the log of a new cluster, if it starts in a later generation.
///
/// A node of the C library that has the bootstrap id and loses its directory commits two entries of its own: a
/// configuration in term 1, as C dqlite does, and this barrier in term 2. It can only catch up if the cluster's log has
/// the same terms.
pub(crate) fn second_entry(first_term: u64) -> Option<LogEntry> {
    (Generation::of(first_term) > Generation::FIRST).then(|| LogEntry {
        index: 2,
        term: 2,
        kind: EntryKind::Barrier,
        payload: Bytes::from_static(&BARRIER_PAYLOAD).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_reaches_the_start_of_a_later_generation() {
        for term in [0, 1, TERMS - 1, TERMS, 7 * TERMS + 5, TERM_END / 2] {
            for random in [0, 1, SKIP_MAX - 1, SKIP_MAX, u64::MAX] {
                let next = skip_ahead(term, random);
                assert!(Generation::of(next) > Generation::of(term) && next < TERM_END);
                assert_eq!(next % TERMS, 1);
            }
        }
        assert_eq!(skip_ahead(TERM_END - 1, 5), TERM_END - 1);
    }
}
