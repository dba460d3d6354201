//! Query string parameters.

use std::time::Duration;

use super::response::Failure;

/// The parameters of dq, and those of rqlite 10 on any of its routes. rqlite 8 had `chunk_kb`.
const KNOWN: [&str; 37] = [
    "associative",
    "blob_array",
    "bypass",
    "chunk_kb",
    "compress",
    "database",
    "db",
    "db_timeout",
    "errors",
    "fmt",
    "freshness",
    "freshness_strict",
    "key",
    "level",
    "limit",
    "linearizable_timeout",
    "noleader",
    "nonvoters",
    "noparse",
    "norwrandom",
    "norwtime",
    "pretty",
    "q",
    "qualify_columns",
    "queue",
    "raft_index",
    "redirect",
    "retries",
    "sync",
    "tables",
    "timeout",
    "timings",
    "trailing_logs",
    "transaction",
    "vacuum",
    "ver",
    "wait",
];

/// The name-value pairs of a query string.
#[derive(Debug, Default)]
pub(super) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(super) fn parse(query: Option<&str>) -> Parameters {
        let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        Parameters(pairs.into_owned().collect())
    }

    /// Returns the first value with this name.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns all values with this name.
    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let found = self.0.iter().filter(move |(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns whether a flag is present. Its value is ignored.
    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Checks that dq or rqlite defines every name that matters.
    ///
    /// # Errors
    /// A name is unknown.
    pub(super) fn check_names(&self, matters: impl Fn(&str) -> bool) -> Result<(), Failure> {
        let mut names = self.0.iter().map(|(name, _)| name.as_str());
        let Some(name) = names.find(|name| !KNOWN.contains(name) && matters(name)) else {
            return Ok(());
        };
        Err(Failure::bad(format!(
            "unknown parameter `{name}`: correct or remove it (`transaction` makes a request atomic, and `db=NAME` \
             selects the database); nothing was done"
        )))
    }

    /// Returns a duration in Go's syntax: 500ms, 1.5s or 1m30s. A negative one counts as 0.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, Failure> {
        let wrong = |text| {
            let message = format!("{name}={text}: expected a duration such as 500ms, 2s or 1m30s");
            Failure::bad(message)
        };
        let parse = |text| duration(text).ok_or_else(|| wrong(text));
        self.get(name).map(parse).transpose()
    }
}

fn duration(given: &str) -> Option<Duration> {
    let mut text = given.strip_prefix(['+', '-']).unwrap_or(given);
    if text == "0" {
        return Some(Duration::ZERO);
    }
    if text.is_empty() {
        return None;
    }
    let mut sum = Duration::ZERO;
    while !text.is_empty() {
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, rest) = text.split_at(end);
        let unit = rest.find(|c: char| c.is_ascii_digit() || c == '.');
        let (unit, rest) = rest.split_at(unit.unwrap_or(rest.len()));
        let seconds = match unit {
            "ns" => 1e-9,
            // Both the micro sign and the Greek mu are in use.
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 0.001,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        let part = number.parse::<f64>().ok()? * seconds;
        sum = sum.checked_add(Duration::try_from_secs_f64(part).ok()?)?;
        text = rest;
    }
    let is_negative = given.starts_with('-');
    Some(if is_negative { Duration::ZERO } else { sum })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        for (text, want) in [
            ("500ms", Some(500)),
            ("1m1.5s", Some(61_500)),
            ("2h", Some(7_200_000)),
            ("0s", Some(0)),
            ("0", Some(0)),
            (".5s", Some(500)),
            ("1s.5s", Some(1500)),
            ("+2000us", Some(2)),
            ("3000\u{b5}s", Some(3)),
            ("4000000ns", Some(4)),
            ("-1s", Some(0)),
            ("", None),
            ("-", None),
            ("10", None),
            ("s", None),
            (".s", None),
            ("1x", None),
            ("99999999999999999999999h", None),
        ] {
            assert_eq!(duration(text), want.map(Duration::from_millis), "{text}");
        }
    }

    #[test]
    fn flags_need_no_value() {
        let parameters = Parameters::parse(Some("pretty&q=SELECT+1%3B&level=none&level=weak"));
        assert!(parameters.has("pretty") && !parameters.has("timings"));
        assert_eq!(parameters.get("q"), Some("SELECT 1;"));
        assert_eq!(parameters.get("level"), Some("none"));
    }
}
