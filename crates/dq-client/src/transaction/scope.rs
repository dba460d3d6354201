//! Self-deadlock detection. Inside a transaction's closure, a write through the same pool would use another connection
//! and wait for the transaction, which in turn waits for the closure. Such a write fails immediately instead.

use std::cell::RefCell;

use crate::error::{Error, ErrorKind, Result};

thread_local! {
    /// The pools whose transaction closures this thread is executing, innermost last.
    static POOLS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

/// A scope guard that marks the thread as executing a transaction's closure.
pub(crate) struct TransactionScope(());

impl TransactionScope {
    /// Enters the scope for the pool with this ID.
    pub(crate) fn enter(pool: usize) -> TransactionScope {
        POOLS.with_borrow_mut(|pools| pools.push(pool));
        TransactionScope(())
    }
}

impl Drop for TransactionScope {
    fn drop(&mut self) {
        POOLS.with_borrow_mut(Vec::pop);
    }
}

/// Fails if the call writes and is made inside a transaction of this pool.
pub(crate) fn check(pool: usize, writes: impl FnOnce() -> bool) -> Result<()> {
    let is_inside = POOLS.with_borrow(|pools| pools.contains(&pool));
    if is_inside && writes() {
        let message = "this write would wait for the transaction that it is called in: call the transaction's own \
                       methods, not the pool's";
        return Err(Error::new(ErrorKind::Sql, message));
    }
    Ok(())
}
