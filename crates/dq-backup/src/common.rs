//! The error type and a lock helper, shared by all modules.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// Returns early with a formatted message as the error.
macro_rules! bail {
    ($($message:tt)+) => {
        return Err(format!($($message)+).into())
    };
}

/// Locks a mutex and ignores poisoning: every update in this crate leaves its value consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
