//! A memory budget for the large values of all running statements together.
//!
//! Each statement may hold [`FREE_BYTES`] of large values, and more while the total stays within the budget. Beyond both it
//! needs one of a few [`Permit`]s, so that a single value larger than the whole budget still works. Without a permit the
//! allocation fails, and SQLite fails the statement with SQLITE_NOMEM. The decision is made at the allocation because the size
//! of a statement is not known when it starts. Writers have permits of their own, so that readers cannot use them up.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes of large values that a statement may hold in any case.
const FREE_BYTES: usize = 4 << 20;

/// Number of readers, and of writers, that may exceed the budget at the same time.
const PERMITS: usize = 2;

/// The permits in use in the whole process: those of readers, and those of writers.
static TAKEN: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Unlimited) };
    static WAS_REFUSED: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone, Copy)]
enum State {
    Unlimited,
    Limited { budget: MemoryBudget, held: usize },
    HasPermit,
}

/// The limit that applies to a statement's large values.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget {
    /// The limit for the large values of the whole process, in bytes.
    pub bytes_max: usize,
    /// The statement's connection holds a write lock.
    pub is_writer: bool,
}

/// Permission to exceed the budget. Dropping it makes it available to other statements.
#[derive(Debug)]
pub struct Permit(&'static AtomicUsize);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MemoryBudget {
    /// Runs statements under this budget. Returns the permit that they took, if any, to be kept as long as their result.
    pub fn apply<T>(self, statements: impl FnOnce() -> T) -> (T, Option<Permit>) {
        WAS_REFUSED.set(false);
        STATE.set(State::Limited {
            budget: self,
            held: 0,
        });
        let applied = Applied(self);
        (statements(), applied.end())
    }

    /// Returns whether an allocation was refused on this thread since the last [`MemoryBudget::apply`] began.
    pub fn was_exceeded() -> bool {
        WAS_REFUSED.get()
    }

    fn taken(self) -> &'static AtomicUsize {
        &TAKEN[usize::from(self.is_writer)]
    }
}

/// The budget of this thread. A panic ends it too, since other nodes of the process need its permit.
struct Applied(MemoryBudget);

impl Applied {
    fn end(&self) -> Option<Permit> {
        let has_permit = matches!(STATE.replace(State::Unlimited), State::HasPermit);
        has_permit.then(|| Permit(self.0.taken()))
    }
}

impl Drop for Applied {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns whether this thread may allocate `bytes` more, when the whole process holds `in_use`.
pub(crate) fn admit(bytes: usize, in_use: usize) -> bool {
    let State::Limited { budget, held } = STATE.get() else {
        return true;
    };
    let held = held + bytes;
    let one_more = |taken| (taken < PERMITS).then_some(taken + 1);
    let taken = budget.taken();
    let state = if held <= FREE_BYTES || in_use + bytes <= budget.bytes_max {
        State::Limited { budget, held }
    } else if (taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more)).is_ok() {
        State::HasPermit
    } else {
        WAS_REFUSED.set(true);
        return false;
    };
    STATE.set(state);
    true
}

/// Records that this thread has freed `bytes` of large values.
pub(crate) fn release(bytes: usize) {
    if let State::Limited { budget, held } = STATE.get() {
        let held = held.saturating_sub(bytes);
        STATE.set(State::Limited { budget, held });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 100 << 20;

    fn budget(is_writer: bool) -> MemoryBudget {
        MemoryBudget {
            bytes_max: BUDGET,
            is_writer,
        }
    }

    /// Returns whether all allocations were admitted, and the permit that they took.
    fn allocate(is_writer: bool, sizes: &[usize], in_use: usize) -> (bool, Option<Permit>) {
        budget(is_writer).apply(|| sizes.iter().all(|bytes| admit(*bytes, in_use)))
    }

    #[test]
    fn large_statements_over_the_budget_need_a_permit() {
        let large = [FREE_BYTES, 1];
        let fits = |is_writer, sizes: &[usize], in_use| allocate(is_writer, sizes, in_use).0;
        assert!(matches!(
            allocate(false, &large, BUDGET - FREE_BYTES),
            (true, None)
        ));
        let permit = |_| allocate(false, &[BUDGET, BUDGET], 1).1.expect("a permit");
        let mut permits: Vec<Permit> = (0..PERMITS).map(permit).collect();

        assert!(!fits(false, &large, BUDGET) && MemoryBudget::was_exceeded());
        assert!(fits(false, &large, BUDGET - 1) && !MemoryBudget::was_exceeded());
        assert!(fits(false, &[FREE_BYTES], BUDGET), "it is small");
        assert!(fits(true, &large, BUDGET), "writers have their own permits");
        assert!(admit(BUDGET, BUDGET), "this thread has no budget now");
        let one_at_a_time = || (0..9).all(|_| (admit(FREE_BYTES, BUDGET), release(FREE_BYTES)).0);
        assert!(budget(false).apply(one_at_a_time).0);
        permits.pop();
        assert!(fits(false, &large, BUDGET));
    }
}
