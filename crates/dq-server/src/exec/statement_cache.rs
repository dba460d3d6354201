//! A per-connection LRU cache of prepared statements, keyed by their SQL.
//!
//! Most clients send the SQL with every call, and preparing a short statement takes longer than running it. A statement
//! is only cached on its second use, since SQL with inline values may never recur. After a schema change, `dq-vfs`
//! makes SQLite re-prepare every statement.

use super::handle::Prepared;
use crate::sql;
use crate::statement_lru::{Cached, StatementLru};

/// The capacity of a connection's cache, in bytes: a few hundred statements. The node empties caches when its clients
/// reach their memory limit.
const BYTES_MAX: usize = 2 << 20;

/// The longest SQL string that is cached, in bytes.
const TEXT_MAX: usize = 16 * 1024;

/// A connection's cached statements.
#[derive(Debug, Default)]
pub(super) struct StatementCache {
    kept: StatementLru<Box<Prepared>>,
}

impl Cached for Box<Prepared> {
    fn sql(&self) -> &[u8] {
        self.stmt.sql()
    }
}

impl StatementCache {
    /// Returns whether an uncached SQL string has been seen before and is worth caching.
    pub(super) fn is_repeated(&mut self, text: &[u8]) -> bool {
        text.len() <= TEXT_MAX && sql::is_cacheable(text) && self.kept.was_seen(text)
    }

    /// Removes the statement for this SQL from the cache and returns it with its size. The caller puts it back after
    /// use.
    pub(super) fn take(&mut self, text: &[u8]) -> Option<(Box<Prepared>, usize)> {
        self.kept.take(text)
    }

    /// Caches a finished statement, evicting the least recently used ones if necessary.
    pub(super) fn keep(&mut self, mut prepared: Box<Prepared>, bytes: usize) {
        prepared.stmt.clear_bindings();
        self.kept.put(prepared, bytes, BYTES_MAX);
    }

    /// Returns the most recently cached statement.
    pub(super) fn last(&mut self) -> Option<&mut Prepared> {
        self.kept.last().map(Box::as_mut)
    }

    /// Empties the cache.
    pub(super) fn clear(&mut self) {
        self.kept = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{Access, Db, Version, Vfs, Write};

    use super::*;

    /// Runs SQL the way a client request does, and returns whether it was a cache hit.
    fn call(db: &mut Db, cache: &mut StatementCache, sql: &str) -> bool {
        let kept = cache.take(sql.as_bytes());
        let was_kept = kept.is_some();
        let (prepared, bytes) = kept.unwrap_or_else(|| {
            let stmt = db.prepare(sql.as_bytes()).expect("valid").stmt;
            (Box::new(Prepared::new(stmt.expect("one"))), 1000)
        });
        if was_kept || cache.is_repeated(sql.as_bytes()) {
            cache.keep(prepared, bytes);
        }
        was_kept
    }

    #[test]
    fn statement_is_cached_on_second_use() {
        let vfs = Vfs::register().expect("registers");
        let (pin, write) = (Version::empty(1), Write::None);
        let mut db = Db::open(&vfs, b"recent", pin.clone()).expect("opens");
        db.grant(Access { pin, write });
        let mut cache = StatementCache::default();
        let mut call = |sql: &str| call(&mut db, &mut cache, sql);
        assert_eq!(
            [(); 4].map(|()| call("SELECT 1")),
            [false, false, true, true]
        );
        assert_eq!([(); 4].map(|()| call("PRAGMA user_version")), [false; 4]);
        let long = format!("SELECT '{}'", "x".repeat(TEXT_MAX));
        assert_eq!([(); 4].map(|()| call(&long)), [false; 4]);

        // It is evicted once enough other statements have been cached.
        for n in 0..BYTES_MAX / 1000 {
            let sql = format!("SELECT {n} + 2");
            assert_eq!([(); 3].map(|()| call(&sql)), [false, false, true]);
        }
        assert!(!call("SELECT 1"));
        assert!(cache.last().is_some());
        cache.clear();
        assert!(cache.last().is_none());
    }
}
