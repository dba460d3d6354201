//! What a driver tells its callers during and after faults, compared with what is stored.
//!
//! This binary runs the scenarios with the newest rusqlite and SQLite. `compat-tests/rust-drivers` includes the same
//! modules, to run them with the other drivers and the oldest SQLite. That is why they cannot use `dq-blackbox`, which
//! links the newest.

mod suite;

fn extended_code(error: &rusqlite::ffi::Error) -> i32 {
    error.extended_code.get()
}
