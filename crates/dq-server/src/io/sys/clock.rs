//! System clocks.

pub use dq_os::clock::{now_micros, now_ms};
use nix::time::{ClockId, clock_gettime};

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
