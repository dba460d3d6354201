//! Coverage counters for randomized tests, so that a run that never exercises the interesting cases does not pass
//! silently.

use std::collections::BTreeMap;

/// Event counts by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    /// Counts an event.
    pub fn note(&mut self, what: &'static str) {
        self.note_many(what, 1);
    }

    /// Counts several events of one kind.
    pub fn note_many(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }

    /// Returns how often an event has happened.
    pub fn get(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }

    /// Adds the events of another run.
    pub fn add(&mut self, other: &Coverage) {
        for (what, count) in &other.0 {
            self.note_many(what, *count);
        }
    }

    /// Returns the events in `wanted` that never happened.
    pub fn missing<'a>(&self, wanted: &[&'a str]) -> Vec<&'a str> {
        let missing = |what: &&&str| self.get(what) == 0;
        wanted.iter().filter(missing).copied().collect()
    }
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (what, count) in &self.0 {
            writeln!(f, "  {count:9} {what}")?;
        }
        Ok(())
    }
}
