//! The release of dqlite that this library stands for.
//!
//! dqlite 1.18.8 changed some results, and its soname with them. Cargo builds that release, `libdqlite.so.1`.
//! `scripts/build-capi` makes `libdqlite.so.0` and `libcowsql` from the same object file, by writing 1.18.7 into its
//! section `.dq_version`.

use std::ffi::{c_char, c_int};

const BUILT: &str = concat!("1.18.8@dq-", env!("CARGO_PKG_VERSION"), "\0");

/// The dqlite version, followed by this library's own.
#[unsafe(link_section = ".dq_version")]
static TEXT: [u8; BUILT.len()] = *BUILT.as_bytes().first_chunk().expect("it has that length");

/// Returns the version as a C string.
pub(crate) const fn text() -> *const c_char {
    (&raw const TEXT).cast()
}

/// Returns the version in the form of `DQLITE_VERSION_NUMBER`.
pub(crate) fn number() -> c_int {
    // SAFETY: it is a static. The read is volatile, or the compiler would use the value that it has seen.
    let text = unsafe { (&raw const TEXT).read_volatile() };
    let text = String::from_utf8_lossy(&text);
    let parts = text.split(['.', '@']).take(3);
    parts.fold(0, |number, part| {
        number * 100 + part.parse::<c_int>().expect("the build writes numbers")
    })
}

/// Returns whether NULL in a BOOLEAN or date column is sent as NULL, and not as false or an empty date.
pub(crate) fn sends_null_in_typed_columns() -> bool {
    number() >= 11808
}
