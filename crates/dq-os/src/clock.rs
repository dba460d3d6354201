//! The clock of leases.

use nix::time::{ClockId, clock_gettime};

/// Returns a monotonic time in milliseconds that keeps running during suspend, as leases require. Rust's `Instant`
/// stops while the machine is suspended.
pub fn now_ms() -> u64 {
    now_micros() / 1000
}

/// The clock that keeps running during suspend. On macOS the monotonic clock does.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Like [`now_ms`], in microseconds.
///
/// # Panics
/// The system has no monotonic clock.
pub fn now_micros() -> u64 {
    let time = clock_gettime(CLOCK)
        .or_else(|_| clock_gettime(ClockId::CLOCK_MONOTONIC))
        .expect("there is a monotonic clock");
    let seconds = u64::try_from(time.tv_sec()).expect("time since boot is not negative");
    let nanos = u64::try_from(time.tv_nsec()).expect("nanoseconds are not negative");
    seconds * 1_000_000 + nanos / 1000
}
