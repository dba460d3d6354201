//! What dq's crates need from the operating system, and the few helpers that all of them use.
//!
//! This crate knows nothing about databases or clusters. Its code runs inside other people's programs, which may fork, handle
//! signals, or run under a memory limit.

#![deny(unsafe_code)]

pub mod clock;
pub mod disk;
pub mod file;
pub mod fork;
pub mod hash;
pub mod memory;
pub mod signals;
pub mod sockets;
pub mod spill;
pub mod task;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Returns early with a formatted message as the error.
#[macro_export]
macro_rules! bail {
    ($($message:tt)+) => {
        return Err(format!($($message)+).into())
    };
}

/// Locks a mutex, even after its holder has panicked. Use it for values that every single update leaves consistent.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Appends to a list whose elements can expire silently. Expired ones are removed before the list reallocates, in amortised
/// constant time.
pub fn push_live<T>(list: &mut Vec<T>, new: T, is_live: impl FnMut(&T) -> bool) {
    if list.len() == list.capacity() {
        list.retain(is_live);
        list.reserve(list.len());
    }
    list.push(new);
}

/// Parses the value of an option or a variable that is on or off.
///
/// # Errors
/// A message for the user.
pub fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match &*text.to_ascii_lowercase() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Returns a random number. It comes from the system each time, because a forked child would repeat those of a generator.
///
/// # Panics
/// The system provides no random numbers, in which case the standard library cannot create a `HashMap` either.
pub fn random() -> u64 {
    getrandom::u64().expect("the system provides random numbers")
}
