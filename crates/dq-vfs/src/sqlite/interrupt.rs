//! Cancelling statements from other threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use libsqlite3_sys as sqlite;

/// Interrupts the statements of a connection. Can be used from any thread, even after the connection
/// has been closed.
#[derive(Clone)]
pub struct InterruptHandle {
    interrupts: InterruptState,
}

/// The connection, while it is open.
#[derive(Default)]
struct Target(Option<*mut sqlite::sqlite3>);

// SAFETY: sqlite3_interrupt may be called from any thread while the connection is open, and the
// pointer is used for nothing else.
unsafe impl Send for Target {}

impl InterruptHandle {
    pub(crate) fn new(db: *mut sqlite::sqlite3, interrupts: InterruptState) -> InterruptHandle {
        let handle = InterruptHandle { interrupts };
        handle.target().0 = Some(db);
        handle
    }

    fn target(&self) -> MutexGuard<'_, Target> {
        let target = self.interrupts.0.target.lock();
        target.unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the running statement, if any, fail with SQLITE_INTERRUPT (9). Does not affect later
    /// statements.
    pub fn interrupt(&self) {
        let target = self.target();
        if let Some(db) = target.0 {
            // SAFETY: the connection stays open while the lock is held.
            unsafe { sqlite::sqlite3_interrupt(db) };
        }
        self.interrupts.0.call.store(true, Ordering::Relaxed);
        self.interrupts.0.unhandled.store(true, Ordering::Relaxed);
    }

    /// Makes the running statement and all later ones fail with SQLITE_INTERRUPT (9). A plain
    /// [interrupt](InterruptHandle::interrupt) can miss a statement that is about to start, because SQLite clears the
    /// flag when a statement begins on an idle connection.
    pub fn end(&self) {
        self.interrupts.set_permanent();
        self.interrupt();
    }

    /// Returns whether the current call has been interrupted, or the connection has been [ended](InterruptHandle::end).
    /// If a statement is still running at that point, it is in a step that cannot be interrupted.
    pub fn is_pending(&self) -> bool {
        self.interrupts.is_interrupted()
    }

    /// Called before the connection is closed.
    pub(crate) fn retire(&self) {
        self.target().0 = None;
    }
}

/// A connection's interrupt flags, shared with its callbacks.
#[derive(Clone, Default)]
pub(crate) struct InterruptState(Arc<Inner>);

#[derive(Default)]
struct Inner {
    target: Mutex<Target>,
    permanent: AtomicBool,
    /// Whether the current call into SQLite was interrupted. SQLite cannot report this before 3.41.
    call: AtomicBool,
    /// Whether there has been an interrupt since the last [`InterruptState::take_unhandled`].
    unhandled: AtomicBool,
}

impl InterruptState {
    /// Interrupts the connection permanently.
    fn set_permanent(&self) {
        self.0.permanent.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_permanent(&self) -> bool {
        self.0.permanent.load(Ordering::Relaxed)
    }

    /// Returns whether there was an interrupt since the last call of this method.
    pub(crate) fn take_unhandled(&self) -> bool {
        let unhandled = &self.0.unhandled;
        unhandled.load(Ordering::Relaxed) && unhandled.swap(false, Ordering::Relaxed)
    }

    /// Forgets the interrupts of earlier calls.
    pub(crate) fn call_begins(&self) {
        self.0.call.store(false, Ordering::Relaxed);
    }

    /// Returns whether the current call has been interrupted, permanently or not.
    fn is_interrupted(&self) -> bool {
        self.0.call.load(Ordering::Relaxed) || self.is_permanent()
    }
}

impl std::fmt::Debug for InterruptHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InterruptHandle(..)")
    }
}
