//! What holds for a transaction between two steps of its node.

use super::{Stage, Transaction};

impl Transaction {
    /// Panics if its fields contradict each other.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.is_open() || !self.is_proven,
            "a confirmation ends with its transaction"
        );
        match self.stage {
            Stage::Reading { version, .. } => {
                assert!(
                    version <= self.seen,
                    "responses wait for the version that is read"
                );
            }
            _ => assert!(!self.is_stale, "only a transaction that has read is stale"),
        }
    }
}
