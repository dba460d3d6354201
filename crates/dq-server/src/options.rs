//! Parsers for the values of options, which `dq-server` and the C library share.
//!
//! A bare number is in the option's own unit, so `--busy-timeout-ms` takes both `5000` and `5s`.

use std::ops::RangeInclusive;
use std::time::Duration;

use dq_raft::ReadMode;

use crate::handle::page_memory;

/// The read modes, with their names and their descriptions for the help.
pub const READ_MODES: [(&str, ReadMode, &str); 3] = [
    (
        "quorum",
        ReadMode::Quorum,
        "A majority confirms the leader, and concurrent reads share one round trip",
    ),
    (
        "lease",
        ReadMode::Lease,
        "Members that serve reads hold leases, and need no round trip. Needs clocks that keep running while a machine is \
         paused. The crash of such a member pauses writes for half a second",
    ),
    (
        "leader",
        ReadMode::Leader,
        "No confirmation, as in C dqlite, so reads may be stale",
    ),
];

/// Parses the name of a read mode.
///
/// # Errors
/// A message for the user.
pub fn read_mode(text: &str) -> Result<ReadMode, String> {
    match READ_MODES.iter().find(|(name, ..)| *name == text) {
        Some((_, mode, _)) => Ok(*mode),
        None => {
            let names = READ_MODES.map(|(name, ..)| name);
            Err(format!("expected one of {}", names.join(", ")))
        }
    }
}

/// The unit in which an option counts.
#[derive(Debug, Clone, Copy)]
pub enum Unit {
    /// Milliseconds.
    Ms,
    /// Kibibytes.
    KiB,
    /// Mebibytes.
    MiB,
}

impl Unit {
    /// Returns a parser that converts a value to this unit, and accepts it within `range`.
    pub fn within(
        self,
        range: RangeInclusive<u64>,
    ) -> impl Fn(&str) -> Result<u64, String> + Clone {
        move |text: &str| {
            let (amount, per_unit, name) = match self {
                Unit::Ms => (
                    duration(text, Duration::from_millis)?.as_nanos(),
                    1_000_000,
                    "ms",
                ),
                Unit::KiB => (bytes(text, 1 << 10)?, 1 << 10, "KiB"),
                Unit::MiB => (bytes(text, 1 << 20)?, 1 << 20, "MiB"),
            };
            // Rounding could turn a short timeout into 0, which means no limit.
            if amount % per_unit != 0 {
                return Err(format!("expected a whole number of {name}"));
            }
            match u64::try_from(amount / per_unit) {
                Ok(count) if range.contains(&count) => Ok(count),
                Ok(count) if count < *range.start() => {
                    Err(format!("the minimum is {} {name}", range.start()))
                }
                _ => Err(format!("the maximum is {} {name}", range.end())),
            }
        }
    }
}

/// Parses a timeout, which may be 0, into milliseconds.
///
/// # Errors
/// A message for the user.
pub fn timeout_ms(text: &str) -> Result<u64, String> {
    Unit::Ms.within(0..=u64::MAX)(text)
}

/// Parses a duration, of which a bare number is in seconds.
///
/// # Errors
/// A message for the user.
pub fn seconds(text: &str) -> Result<Duration, &'static str> {
    duration(text, Duration::from_secs)
}

fn duration(text: &str, bare: fn(u64) -> Duration) -> Result<Duration, &'static str> {
    text.parse()
        .map(bare)
        .or_else(|_| humantime::parse_duration(text))
        .map_err(|_| "expected a duration, such as 500ms, 30s or 5m")
}

fn bytes(text: &str, bare: u128) -> Result<u128, String> {
    match text.parse::<u64>() {
        Ok(count) => Ok(u128::from(count) * bare),
        Err(_) => page_memory::parse(text).map(u128::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_number_is_in_seconds() {
        assert_eq!(seconds("90"), Ok(Duration::from_secs(90)));
        assert_eq!(seconds("1m 500ms"), Ok(Duration::from_millis(60_500)));
        assert!(seconds("soon").is_err());
    }
}
