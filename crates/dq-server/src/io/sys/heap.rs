//! Returns free heap memory to the OS after a load peak, and when the node has little to do. Because of fragmentation,
//! the allocator would otherwise keep it.

use super::threads::named_thread;

/// The period over which the event loop's load is measured.
const PERIOD_MICROS: u64 = 10_000_000;

/// A period is quiet if the event loop was busy for less than this.
const QUIET_MICROS: u64 = PERIOD_MICROS / 4;

/// The least work between two trims, so that an idle node rarely walks its application's heap.
const WORK_MICROS_MIN: u64 = 20_000;

/// The smallest peak in the connection count that makes trimming worthwhile.
const CONNECTIONS_PEAK_MIN: usize = 256;

/// The smallest peak in connection memory that makes trimming worthwhile, in bytes.
const BYTES_PEAK_MIN: usize = 32 << 20;

/// Decides when to trim the heap.
#[derive(Debug, Default)]
pub(crate) struct Heap {
    connections: Peak,
    held: Peak,
    load: Load,
}

impl Heap {
    /// Trims the heap when either value has fallen to half of a large peak.
    pub(crate) fn trim_after_peak(&mut self, connections: usize, held: usize) {
        let fewer = self
            .connections
            .has_halved(connections, CONNECTIONS_PEAK_MIN);
        let less = self.held.has_halved(held, BYTES_PEAK_MIN);
        if fewer || less {
            dq_vfs::trim_heap();
        }
    }

    /// Records an iteration of the event loop, and trims the heap if it ends a quiet period. Times are in microseconds.
    pub(crate) fn trim_when_quiet(&mut self, now: u64, busy: u64) {
        // The heap may be mostly the application's, and take long to walk.
        if self.load.ends_quiet_period(now, busy)
            && let Err(error) = named_thread("dq-trim").spawn(dq_vfs::trim_heap)
        {
            log::debug!("cannot start a thread to trim the heap: {error}");
        }
    }
}

/// The event loop's busy time, in microseconds.
#[derive(Debug, Default)]
struct Load {
    period_end: Option<u64>,
    in_period: u64,
    since_trim: u64,
}

impl Load {
    fn ends_quiet_period(&mut self, now: u64, busy: u64) -> bool {
        self.in_period += busy;
        self.since_trim += busy;
        if now < *self.period_end.get_or_insert(now + PERIOD_MICROS) {
            return false;
        }
        self.period_end = Some(now + PERIOD_MICROS);
        let is_due = std::mem::take(&mut self.in_period) < QUIET_MICROS
            && self.since_trim >= WORK_MICROS_MIN;
        if is_due {
            self.since_trim = 0;
        }
        is_due
    }
}

/// The highest value since the heap was last trimmed.
#[derive(Debug, Default)]
struct Peak(usize);

impl Peak {
    /// Returns whether the value has fallen to half of a peak of at least `worth`, and if so resets the peak.
    fn has_halved(&mut self, now: usize, worth: usize) -> bool {
        let halved = self.0 >= worth && now <= self.0 / 2;
        self.0 = if halved { now } else { self.0.max(now) };
        halved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heap_is_trimmed_in_quiet_periods_after_work() {
        let mut load = Load::default();
        for (period, busy, trims) in [
            (0, WORK_MICROS_MIN, false),
            (1, QUIET_MICROS, false),
            (2, 0, true),
            (3, 100, false),
            (4, WORK_MICROS_MIN, true),
            (4, WORK_MICROS_MIN, false),
        ] {
            let now = period * PERIOD_MICROS;
            assert_eq!(load.ends_quiet_period(now, busy), trims, "{period}");
        }
    }

    #[test]
    fn heap_is_trimmed_once_when_large_peak_halves() {
        let mut peak = Peak(0);
        let mut halves = |now| peak.has_halved(now, 100);
        assert_eq!([90, 10, 0].map(&mut halves), [false; 3], "it was not much");
        assert_eq!(
            [150, 80, 75, 70].map(&mut halves),
            [false, false, true, false]
        );
        assert_eq!([200, 0, 0].map(&mut halves), [false, true, false]);
    }
}
