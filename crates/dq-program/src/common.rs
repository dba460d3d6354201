//! Errors and locks, for all modules.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// Returns from the function with a formatted message as its error.
macro_rules! bail {
    ($($message:tt)+) => {
        return Err(format!($($message)+).into())
    };
}

/// Locks a mutex, also after a panic elsewhere: each change leaves the values of this program consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
