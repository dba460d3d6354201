//! System clocks.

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
pub fn now_micros() -> u64 {
    let time = clock_gettime(CLOCK)
        .or_else(|_| clock_gettime(ClockId::CLOCK_MONOTONIC))
        .expect("there is a monotonic clock");
    let seconds = u64::try_from(time.tv_sec()).expect("time since boot is not negative");
    let nanos = u64::try_from(time.tv_nsec()).expect("nanoseconds are not negative");
    seconds * 1_000_000 + nanos / 1000
}

/// Returns the CPU time that this thread has used, in microseconds, or [`now_micros`] on a system without that clock.
pub fn thread_cpu_micros() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(std::time::Duration::from);
    time.map_or_else(|_| now_micros(), |time| time.as_micros() as u64)
}

/// Returns nanoseconds since the Unix epoch, for use in file names.
pub fn wall_nanos() -> u64 {
    let since = std::time::SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
