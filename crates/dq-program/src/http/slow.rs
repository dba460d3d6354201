//! Slow queries that a reader has answered over HTTP. The node lists only those of its sessions.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use crate::lock;

/// Queries that are kept.
const COUNT_MAX: usize = 50;

/// Longest part of a text that is kept, characters.
const TEXT_MAX: usize = 1000;

/// A statement that has taken long.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) ended: SystemTime,
    pub(super) duration: Duration,
    pub(super) database: String,
    pub(super) sql: String,
}

/// The last slow queries.
#[derive(Debug)]
pub(super) struct Slow {
    /// The duration from which a query is slow.
    from: Option<Duration>,
    entries: Mutex<VecDeque<Entry>>,
}

impl Slow {
    pub(super) fn new(from: Option<Duration>) -> Slow {
        let entries = Mutex::default();
        Slow { from, entries }
    }

    /// Logs and keeps a query that has just ended, if it was slow.
    pub(super) fn note(&self, database: &str, sql: &str, duration: Duration) {
        if self.from.is_none_or(|from| duration < from) {
            return;
        }
        let sql = match sql.char_indices().nth(TEXT_MAX) {
            Some((end, _)) => format!("{}…", &sql[..end]),
            None => sql.to_owned(),
        };
        let ms = duration.as_millis();
        log::info!("slow statement: {ms} ms on database {database:?}: {sql:?}");
        let mut entries = lock(&self.entries);
        if entries.len() == COUNT_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry {
            ended: SystemTime::now(),
            duration,
            database: database.to_owned(),
            sql,
        });
    }

    pub(super) fn entries(&self) -> Vec<Entry> {
        lock(&self.entries).iter().cloned().collect()
    }
}
