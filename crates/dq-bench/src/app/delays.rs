//! The simulated delays of the network and the disks, and the checks that a turn really had them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::NamedTempFile;

use crate::preload;

/// The time of a round trip, and of a sync.
pub(super) const DELAY_US: u32 = 2000;

/// The data is in memory, so that a sync takes only the time that is added to it.
pub(super) const MEMORY: &str = "/dev/shm";

/// The fraction by which a measured round trip may differ from [`DELAY_US`].
const TOLERANCE: f64 = 0.1;

/// How often a turn is tried before the benchmark fails.
const ATTEMPTS: usize = 5;

/// The library that delays syncs.
pub(super) struct SlowSync(PathBuf);

impl SlowSync {
    pub(super) fn build(dir: &Path) -> io::Result<SlowSync> {
        preload::build(dir, "dq-slow-sync", include_str!("slow_sync.c")).map(SlowSync)
    }

    /// Makes a program's syncs slow, and counts them.
    pub(super) fn apply(&self, command: &mut Command, counter: &SyncCounter) {
        command
            .env("LD_PRELOAD", &self.0)
            .env("SYNC_US", DELAY_US.to_string())
            .env("SYNC_COUNTER", counter.0.path());
    }
}

/// Counts the delayed syncs of a cluster's members.
pub(super) struct SyncCounter(NamedTempFile);

impl SyncCounter {
    pub(super) fn new() -> io::Result<SyncCounter> {
        NamedTempFile::new_in(MEMORY).map(SyncCounter)
    }

    pub(super) fn total(&self) -> io::Result<u64> {
        Ok(self.0.as_file().metadata()?.len())
    }

    /// Returns the syncs since the total was `before`. A load that writes must have had some.
    pub(super) fn of_writes_since(&self, before: u64) -> io::Result<u64> {
        match self.total()? - before {
            0 => Err(io::Error::other("no sync was delayed")),
            syncs => Ok(syncs),
        }
    }
}

/// A cluster on a simulated network.
pub(super) trait Delayed {
    fn round_trip_us(&self) -> io::Result<f64>;
    fn calibrate(&self) -> io::Result<()>;
}

/// Takes a turn, and returns its result with the round trip in milliseconds.
///
/// The network adds only as much delay as forwarding leaves, and that depends on how busy the machine was at the
/// calibration. A wrong delay would pass for a faster or slower library. So a turn counts only if the round trip is right
/// both before and after it. Otherwise the network is calibrated again, and the turn is repeated.
pub(super) fn with_right_delay<C: Delayed, T>(
    cluster: &mut C,
    mut turn: impl FnMut(&mut C) -> io::Result<T>,
) -> io::Result<(T, f64)> {
    let wanted = f64::from(DELAY_US);
    let is_right = |measured: f64| (measured - wanted).abs() <= wanted * TOLERANCE;
    for _ in 0..ATTEMPTS {
        let mut measured = cluster.round_trip_us()?;
        if is_right(measured) {
            let result = turn(cluster)?;
            measured = cluster.round_trip_us()?;
            if is_right(measured) {
                return Ok((result, measured / 1000.0));
            }
        }
        eprintln!("refused a turn: a round trip took {measured:.0} µs instead of {wanted}");
        cluster.calibrate()?;
    }
    Err(io::Error::other(format!(
        "the simulated delay was off {ATTEMPTS} times in a row: measure on a quieter machine"
    )))
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::vec;

    use super::*;

    struct Recorded {
        round_trips: RefCell<vec::IntoIter<f64>>,
        calibrations: Cell<usize>,
    }

    impl Delayed for Recorded {
        fn round_trip_us(&self) -> io::Result<f64> {
            Ok(self.round_trips.borrow_mut().next().expect("a round trip"))
        }

        fn calibrate(&self) -> io::Result<()> {
            self.calibrations.set(self.calibrations.get() + 1);
            Ok(())
        }
    }

    /// Returns the number of the turn that counts with its round trip, and the number of calibrations.
    fn outcome(round_trips: Vec<f64>) -> (Option<(usize, f64)>, usize) {
        let mut cluster = Recorded {
            round_trips: RefCell::new(round_trips.into_iter()),
            calibrations: Cell::new(0),
        };
        let mut turns = 0;
        let result = with_right_delay(&mut cluster, |_| {
            turns += 1;
            Ok(turns)
        });
        (result.ok(), cluster.calibrations.get())
    }

    #[test]
    fn a_turn_counts_only_between_two_right_round_trips() {
        assert_eq!(outcome(vec![1900.0, 2100.0]), (Some((1, 2.1)), 0));
        assert_eq!(outcome(vec![1300.0, 2000.0, 2000.0]), (Some((1, 2.0)), 1));
        let slow_afterwards = vec![2000.0, 2500.0, 2000.0, 2000.0];
        assert_eq!(outcome(slow_afterwards), (Some((2, 2.0)), 1));
        assert_eq!(outcome(vec![3000.0; ATTEMPTS]), (None, ATTEMPTS));
    }
}
