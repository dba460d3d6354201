//! Random bytes for `random` and `randomblob`, from the operating system.
//!
//! SQLite's generator has one lock, which each commit of the process needs too. A long statement that calls these functions
//! would hold it much of the time, also while its thread waits for the processor behind all others.

use std::cell::RefCell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

use libsqlite3_sys as sqlite;

/// Bytes that a thread asks for at once, for small values.
const STOCK: usize = 512;

/// Bytes that are taken from SQLite's generator at a time. Its lock is free in between.
const PART: usize = 16 * 1024;

/// SQLite's generator has been seeded, so that values have to come from there.
pub(super) static IS_SEEDED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Random bytes, and how many at their beginning are unused.
    static UNUSED: RefCell<([u8; STOCK], usize)> = const { RefCell::new(([0; STOCK], 0)) };
}

/// Returns a result of `random`. As in SQLite, it has an absolute value.
pub(super) fn integer() -> i64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    match i64::from_le_bytes(bytes) {
        number @ 0.. => number,
        number => -(number & i64::MAX),
    }
}

pub(super) fn fill(bytes: &mut [u8]) {
    if !IS_SEEDED.load(Ordering::Relaxed) && fill_from_system(bytes).is_ok() {
        return;
    }
    for part in bytes.chunks_mut(PART) {
        // SAFETY: the part is valid for writes of its length.
        unsafe { sqlite::sqlite3_randomness(part.len() as c_int, part.as_mut_ptr().cast()) };
    }
}

fn fill_from_system(bytes: &mut [u8]) -> Result<(), getrandom::Error> {
    if bytes.len() > STOCK {
        return getrandom::fill(bytes);
    }
    UNUSED.with_borrow_mut(|(stock, unused)| {
        if *unused < bytes.len() {
            getrandom::fill(stock)?;
            *unused = STOCK;
        }
        *unused -= bytes.len();
        bytes.copy_from_slice(&stock[*unused..][..bytes.len()]);
        Ok(())
    })
}
