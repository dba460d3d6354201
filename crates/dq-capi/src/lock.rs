//! An error-checking mutex: a reentrant call fails instead of deadlocking.
//!
//! Callbacks can run on the application's own threads: the connect function while a server joins, and a log function at
//! any time. From there the application may call back into this library.

use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// A mutex that detects reentrant locking.
#[derive(Debug)]
pub(crate) struct CheckedMutex<T> {
    value: Mutex<T>,
    /// The [`this_thread`] value of the holder, or 0. Only the holder can ever read its own value here, so relaxed
    /// ordering is enough.
    holder: AtomicUsize,
}

impl<T> CheckedMutex<T> {
    pub(crate) fn new(value: T) -> CheckedMutex<T> {
        CheckedMutex {
            value: Mutex::new(value),
            holder: AtomicUsize::new(0),
        }
    }

    /// Runs `f` under the lock. Returns `None` if this thread already holds it.
    pub(crate) fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> Option<R> {
        let me = this_thread();
        if self.holder.load(Ordering::Relaxed) == me {
            return None;
        }
        // The value stays usable after a panic; see the callers.
        let mut value = dq_os::lock(&self.value);
        self.holder.store(me, Ordering::Relaxed);
        let _held = HolderGuard(&self.holder);
        Some(f(&mut value))
    }

    pub(crate) fn into_inner(self) -> T {
        let value = self.value.into_inner();
        value.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Clears the holder on drop, including during a panic.
struct HolderGuard<'a>(&'a AtomicUsize);

impl Drop for HolderGuard<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// Returns a non-zero number that is unique among live threads.
fn this_thread() -> usize {
    thread_local!(static MARK: u8 = const { 0 });
    MARK.with(|mark| ptr::from_ref(mark).addr())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::thread;

    #[test]
    fn lock_excludes_others_and_rejects_reentry() {
        let counter = CheckedMutex::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..1000 {
                        counter.with(|n| *n += 1).unwrap();
                    }
                });
            }
        });
        let inner = counter.with(|n| {
            assert_eq!(*n, 4000);
            counter.with(|_| ())
        });
        assert_eq!(inner, Some(None));
        assert_eq!(counter.into_inner(), 4000);
    }

    #[test]
    fn lock_survives_a_panic() {
        let value = CheckedMutex::new(1);
        let panicked = catch_unwind(AssertUnwindSafe(|| value.with(|_| panic!("on purpose"))));
        assert!(panicked.is_err());
        assert_eq!(value.with(|n| *n), Some(1));
    }
}
