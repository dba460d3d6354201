//! Limits on the memory that all clients together can make the proxy hold.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The usual size of a budget, in bytes: the default of a node's `--client-memory-mib`.
pub(super) const BYTES_MAX: usize = 256 << 20;

/// What each connection may hold without being charged, so that a greedy client cannot lock out ordinary ones.
const FREE_BYTES: usize = 64 * 1024;

/// Requests, from their first byte until their response.
pub(super) static REQUESTS: Budget = Budget(AtomicUsize::new(0));

/// The SQL of prepared statements, which is kept to prepare them again.
pub(super) static STATEMENTS: Budget = Budget(AtomicUsize::new(0));

/// Rows that are [held back](super::held) in memory. Their limits depend on the machine.
pub(super) static ROWS: Budget = Budget(AtomicUsize::new(0));

/// The bytes that have been charged.
pub(super) struct Budget(AtomicUsize);

/// One connection's part of a budget, which is returned on drop.
pub(super) struct Share {
    budget: &'static Budget,
    charged: usize,
}

impl Budget {
    pub(super) fn share(&'static self) -> Share {
        Share {
            budget: self,
            charged: 0,
        }
    }
}

impl Share {
    /// Changes how many bytes the share covers. Returns false, and changes nothing, if the budget has too few left.
    pub(super) fn resize(&mut self, bytes: usize) -> bool {
        self.charge(bytes.saturating_sub(FREE_BYTES), BYTES_MAX)
    }

    /// Adds bytes, all of which are charged. Returns false, and changes nothing, if the budget would exceed `most`.
    pub(super) fn grow(&mut self, bytes: usize, most: usize) -> bool {
        self.charge(self.charged + bytes, most)
    }

    fn charge(&mut self, new: usize, most: usize) -> bool {
        let old = self.charged;
        let change = |used: usize| Some(used - old + new).filter(|used| new < old || *used <= most);
        let fits = old == new || self.budget.0.try_update(Relaxed, Relaxed, change).is_ok();
        if fits {
            self.charged = new;
        }
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}
