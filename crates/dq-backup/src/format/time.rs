//! The times of ticks, and the value of `restore --at`.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use jiff::{SignedDuration, Timestamp, civil};
use serde::{Deserialize, Serialize};

const EXAMPLES: &str = "2026-12-29T14:03:07Z, '2026-12-29 15:03:07+01:00' or '10m ago'";

/// A point in time. It is shown in UTC, with milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Time(Timestamp);

impl Time {
    /// Returns the next whole millisecond, which is later than everything that has happened.
    pub(crate) fn now() -> Time {
        Time(Timestamp::now()).next()
    }

    /// Like [`Time::now`] at a moment in the recent past.
    pub(crate) fn of(moment: Instant) -> Time {
        let age = moment.elapsed();
        Time::from(SystemTime::now() - age).next()
    }

    /// Returns the first whole millisecond after this time.
    pub(crate) fn next(self) -> Time {
        Timestamp::from_millisecond(self.millis() + 1).map_or(self, Time)
    }

    pub(crate) fn millis(self) -> i64 {
        self.0.as_millisecond()
    }

    /// Returns how much later this time is, or zero if it is not.
    pub(crate) fn since(self, earlier: Time) -> Duration {
        let signed = self.0.duration_since(earlier.0);
        signed.max(SignedDuration::ZERO).unsigned_abs()
    }

    /// Returns the form for file names, in which colons would be special.
    pub(crate) fn name(self) -> String {
        self.to_string().replace(':', "-")
    }

    pub(crate) fn from_name(name: &str) -> Option<Time> {
        let (date, clock) = name.strip_suffix('Z')?.split_once('T')?;
        Time::try_from(format!("{date}T{}Z", clock.replace('-', ":"))).ok()
    }

    /// Parses the value of `--at`.
    pub fn parse(text: &str) -> Result<Time, String> {
        // Times are pasted from logs and web pages, with any kind of space.
        let words: Vec<&str> = text.split_whitespace().collect();
        let text = match &words[..] {
            ["now"] => return Ok(Time::now()),
            [age @ .., "ago"] => {
                let age = humantime::parse_duration(&age.join(" ")).ok();
                let time = age.and_then(|age| Timestamp::now().checked_sub(age).ok());
                return time.map(Time).ok_or_else(|| {
                    "expected a duration with a unit, as in '10m ago' or '1h 30m ago'".to_owned()
                });
            }
            [time @ .., "UTC" | "utc" | "GMT" | "Z"] => time.join(" ") + "Z",
            [time @ .., zone] if zone.starts_with(['+', '-']) => time.join(" ") + zone,
            words => words.join(" "),
        };
        if let Some(time) = text.parse().ok().map(Time).or(Time::from_name(&text)) {
            return Ok(time);
        }
        match text.parse::<civil::DateTime>() {
            Ok(time) => bail!(
                "it has no time zone: write {time}Z for UTC, or add the offset, as in {time}+01:00"
            ),
            Err(_) => bail!("expected a time with a zone, such as {EXAMPLES}"),
        }
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}", self.0)
    }
}

impl From<Time> for SystemTime {
    fn from(time: Time) -> SystemTime {
        SystemTime::try_from(time.0).expect("64 bits of seconds hold any timestamp")
    }
}

impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Time {
        Time(time.try_into().unwrap_or(Timestamp::MAX))
    }
}

impl From<Time> for String {
    fn from(time: Time) -> String {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Time, jiff::Error> {
        text.parse().map(Time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_accepted_as_logs_print_them() {
        for text in [
            "2026-12-29T14:03:07Z",
            "2026-12-29t14:03:07.000z",
            " 2026-12-29 14:03:07 UTC\r\n",
            "2026-12-29\u{a0}15:03:07+01:00",
            "2026-12-29 09:03:07 -0500",
            "2026-12-29 16:03:07+02",
            "2026-12-29T14:03:07,000000000+00:00",
            "2026-12-29T14-03-07Z",
        ] {
            let time = Time::parse(text).expect(text);
            assert_eq!(time.to_string(), "2026-12-29T14:03:07.000Z", "{text}");
            assert_eq!(Time::from_name(&time.name()), Some(time));
        }
        for text in ["90m ago", "1h 30m ago", "90 minutes ago"] {
            let time = Time::parse(text).expect(text);
            assert_eq!(Time::now().since(time).as_secs() / 60, 90, "{text}");
        }
    }

    #[test]
    fn ambiguous_times_are_refused_with_an_example() {
        for (text, example) in [
            ("2026-12-29 14:03:07", "2026-12-29T14:03:07Z for UTC"),
            ("2026-12-29", "2026-12-29T00:00:00Z for UTC"),
            ("2026-12-29 14:03:07 CST", EXAMPLES),
            ("01/02/2026 14:03Z", EXAMPLES),
            ("14:03", EXAMPLES),
            ("10m", EXAMPLES),
            ("", EXAMPLES),
            ("10 ago", "'10m ago'"),
            ("99999999years ago", "'10m ago'"),
        ] {
            let error = Time::parse(text).expect_err(text);
            assert!(error.contains(example), "{text}: {error}");
        }
    }
}
