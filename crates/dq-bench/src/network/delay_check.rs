//! The check that a turn really had the simulated delay of the network.

use std::io;

/// The fraction by which a measured round trip may differ from the wanted one.
const TOLERANCE: f64 = 0.1;

/// The same below a millisecond. Forwarding alone varies by over 0.1 ms, depending on which CPUs the threads are on.
const SHORT_TOLERANCE: f64 = 0.5;

/// How often a turn is tried before the benchmark fails.
const ATTEMPTS: usize = 5;

/// A simulated network.
pub(crate) trait Delayed {
    fn wanted_us(&self) -> f64;
    fn round_trip_us(&self) -> io::Result<f64>;
    fn calibrate(&self) -> io::Result<()>;
}

/// Takes a turn, and returns its result with the round trip in milliseconds.
///
/// The network adds only as much delay as forwarding leaves, and that depends on how busy the machine was at the
/// calibration. A wrong delay would pass for a faster or slower subject. So a turn counts only if the round trip is right
/// both before and after it. Otherwise the network is calibrated again, and the turn is repeated.
pub(crate) fn with_right_delay<T>(
    network: &impl Delayed,
    mut turn: impl FnMut() -> io::Result<T>,
) -> io::Result<(T, f64)> {
    let wanted = network.wanted_us();
    let tolerance = if wanted < 1000.0 {
        SHORT_TOLERANCE
    } else {
        TOLERANCE
    };
    let is_right = |measured: f64| (measured - wanted).abs() <= wanted * tolerance;
    for _ in 0..ATTEMPTS {
        let mut measured = network.round_trip_us()?;
        if is_right(measured) {
            let result = turn()?;
            measured = network.round_trip_us()?;
            if is_right(measured) {
                return Ok((result, measured / 1000.0));
            }
        }
        eprintln!("refused a turn: a round trip took {measured:.0} µs instead of {wanted}");
        network.calibrate()?;
    }
    Err(io::Error::other(format!(
        "the simulated delay was off {ATTEMPTS} times in a row: measure on a quieter machine"
    )))
}

/// Like [`with_right_delay`], without the round trip.
pub(super) fn checked<T>(
    network: &impl Delayed,
    turn: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    with_right_delay(network, turn).map(|(result, _)| result)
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
        fn wanted_us(&self) -> f64 {
            2000.0
        }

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
        let network = Recorded {
            round_trips: RefCell::new(round_trips.into_iter()),
            calibrations: Cell::new(0),
        };
        let mut turns = 0;
        let result = with_right_delay(&network, || {
            turns += 1;
            Ok(turns)
        });
        (result.ok(), network.calibrations.get())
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
