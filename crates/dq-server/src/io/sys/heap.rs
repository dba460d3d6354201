//! Returns free heap memory to the OS after a load peak. Because of fragmentation, the allocator would otherwise keep
//! it.

/// The smallest peak in the connection count that makes trimming worthwhile.
const CONNECTIONS_PEAK_MIN: usize = 256;

/// The smallest peak in connection memory that makes trimming worthwhile, in bytes.
const BYTES_PEAK_MIN: usize = 32 << 20;

/// High-water marks for the connection count and connection memory.
#[derive(Debug, Default)]
pub(crate) struct Heap {
    connections: Peak,
    held: Peak,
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
    use super::Peak;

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
