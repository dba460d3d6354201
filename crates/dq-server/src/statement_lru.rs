//! Prepared statements by their SQL, bounded by their memory. The least recently used ones are evicted first.

use std::collections::VecDeque;

use hashlink::LinkedHashMap;
use xxhash_rust::xxh3::xxh3_64;

/// How many distinct SQL strings are remembered in order to detect a second use.
const SEEN_MAX: usize = 1024;

/// A statement that can be cached.
pub(crate) trait Cached {
    /// Returns the SQL under which it is found.
    fn sql(&self) -> &[u8];
}

/// A statement is taken out while it runs, and put back afterwards.
#[derive(Debug)]
pub(crate) struct StatementLru<T> {
    /// Each statement and its size in bytes, by the hash of its SQL. A collision only costs a miss.
    kept: LinkedHashMap<u64, (T, usize)>,
    /// The one that was added last. It stays out of the map, so that a repeated statement needs no lookup.
    last: Option<(T, usize)>,
    bytes: usize,
    /// Hashes of SQL strings that were not in the cache.
    seen: VecDeque<u32>,
}

impl<T: Cached> StatementLru<T> {
    /// Notes a use of an uncached SQL string, and returns whether it was used recently before.
    pub(crate) fn was_seen(&mut self, sql: &[u8]) -> bool {
        let hash = xxh3_64(sql) as u32;
        if self.seen.contains(&hash) {
            return true;
        }
        if self.seen.len() == SEEN_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(hash);
        false
    }

    /// Removes the statement for this SQL, and returns it with its size.
    pub(crate) fn take(&mut self, sql: &[u8]) -> Option<(T, usize)> {
        let last = self.last.take_if(|(last, _)| last.sql() == sql);
        let (statement, bytes) = last.or_else(|| self.kept.remove(&xxh3_64(sql)))?;
        self.bytes -= bytes;
        (statement.sql() == sql).then_some((statement, bytes))
    }

    /// Adds a statement of `bytes`, and evicts others until all fit in `bytes_max`. One that is larger by itself is dropped.
    pub(crate) fn put(&mut self, statement: T, bytes: usize, bytes_max: usize) {
        if bytes > bytes_max {
            return;
        }
        self.bytes += bytes;
        if let Some(former) = self.last.replace((statement, bytes))
            && let Some((_, replaced)) = self.kept.insert(xxh3_64(former.0.sql()), former)
        {
            self.bytes -= replaced;
        }
        while self.bytes > bytes_max
            && let Some((_, (_, bytes))) = self.kept.pop_front()
        {
            self.bytes -= bytes;
        }
    }

    /// Returns the statement that was added last, unless it has been taken.
    pub(crate) fn last(&mut self) -> Option<&mut T> {
        self.last.as_mut().map(|(it, _)| it)
    }

    /// Returns the size of all statements.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl<T> Default for StatementLru<T> {
    fn default() -> StatementLru<T> {
        StatementLru {
            kept: LinkedHashMap::new(),
            last: None,
            bytes: 0,
            seen: VecDeque::new(),
        }
    }
}
