//! The `DQ_SQLITE_*` variables that both the extension and `dq-server exec` read. An empty one counts as unset.
//!
//! Each error is a message that names the variable.

use std::ffi::OsString;
use std::time::Duration;

use crate::{CACHE_MIB, PAGE_SIZE, Reads};

/// Returns the value of a variable.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Parses a variable as a whole number.
pub fn number(name: &str, default: u32) -> Result<u32, String> {
    let Some(value) = variable(name) else {
        return Ok(default);
    };
    let number = value.to_str().and_then(|text| text.parse().ok());
    number.ok_or_else(|| format!("{name} must be a whole number, not {value:?}"))
}

/// Parses `DQ_SQLITE_READS`.
pub fn reads() -> Result<Reads, String> {
    let Some(value) = variable("DQ_SQLITE_READS") else {
        return Ok(Reads::default());
    };
    let reads = value.to_string_lossy().parse();
    reads.map_err(|why| format!("DQ_SQLITE_READS {why}"))
}

/// Parses `DQ_SQLITE_TIMEOUT_MS`.
pub fn timeout() -> Result<Duration, String> {
    number("DQ_SQLITE_TIMEOUT_MS", 30_000).map(|ms| Duration::from_millis(ms.into()))
}

/// Parses `DQ_SQLITE_CACHE_MIB`, and returns it in pages.
pub fn cache_pages() -> Result<usize, String> {
    let mib = number("DQ_SQLITE_CACHE_MIB", CACHE_MIB)? as usize;
    Ok(mib.saturating_mul((1 << 20) / PAGE_SIZE))
}
