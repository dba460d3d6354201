//! Prepared statements by their SQL, bounded by their memory. The least recently used ones are evicted first.

use hashlink::LinkedHashMap;
use xxhash_rust::xxh3::xxh3_64;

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
    bytes: usize,
}

impl<T: Cached> StatementLru<T> {
    /// Removes the statement for this SQL, and returns it with its size.
    pub(crate) fn take(&mut self, sql: &[u8]) -> Option<(T, usize)> {
        let (statement, bytes) = self.kept.remove(&xxh3_64(sql))?;
        self.bytes -= bytes;
        (statement.sql() == sql).then_some((statement, bytes))
    }

    /// Adds a statement of `bytes`, and evicts others until all fit in `bytes_max`. One that is larger by itself is dropped.
    pub(crate) fn put(&mut self, statement: T, bytes: usize, bytes_max: usize) {
        if bytes > bytes_max {
            return;
        }
        let replaced = self
            .kept
            .insert(xxh3_64(statement.sql()), (statement, bytes));
        self.bytes = self.bytes + bytes - replaced.map_or(0, |(_, bytes)| bytes);
        while self.bytes > bytes_max
            && let Some((_, (_, bytes))) = self.kept.pop_front()
        {
            self.bytes -= bytes;
        }
    }

    /// Returns the statement that was added last.
    pub(crate) fn last(&mut self) -> Option<&mut T> {
        self.kept.values_mut().next_back().map(|(it, _)| it)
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
            bytes: 0,
        }
    }
}
