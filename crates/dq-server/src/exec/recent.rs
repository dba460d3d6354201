//! Statements that clients sent as text, kept for the next time.
//!
//! Most clients send the text with each call, and preparing a statement takes longer than running a short one. A
//! statement is kept from its second call on, since a text with values in it may never come again. After a change of
//! the schema, `dq-vfs` makes SQLite prepare every statement again.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::handle::Prepared;
use crate::sql;

/// Memory of the statements that a connection keeps, bytes.
const BYTES_MAX: usize = 128 * 1024;

/// Number of texts that a connection recognises when they come for the second time.
const SEEN_MAX: usize = 32;

/// Longest text of a statement that is kept, bytes.
const TEXT_MAX: usize = 16 * 1024;

/// The statements that a connection keeps.
#[derive(Debug, Default)]
pub(super) struct Recent {
    /// Each with its size in bytes; the most recently used one last.
    kept: VecDeque<(Prepared, usize)>,
    bytes: usize,
    /// Hashes of texts that have come once.
    seen: VecDeque<u64>,
}

impl Recent {
    /// Returns whether a text that is not kept has come before, and may well come again.
    pub(super) fn is_repeated(&mut self, text: &[u8]) -> bool {
        if text.len() > TEXT_MAX || !sql::may_come_again(text) {
            return false;
        }
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        let hash = hasher.finish();
        if let Some(found) = self.seen.iter().position(|seen| *seen == hash) {
            self.seen.remove(found);
            return true;
        }
        if self.seen.len() == SEEN_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(hash);
        false
    }

    /// Returns the statement of this text, if it is kept, with its size. The caller gives it back.
    pub(super) fn take(&mut self, text: &[u8]) -> Option<(Prepared, usize)> {
        let found = self
            .kept
            .iter()
            .rposition(|(kept, _)| kept.stmt.sql() == text)?;
        let (prepared, bytes) = self.kept.remove(found)?;
        self.bytes -= bytes;
        Some((prepared, bytes))
    }

    /// Keeps a statement that has ended, instead of those that were not used for longest.
    pub(super) fn keep(&mut self, mut prepared: Prepared, bytes: usize) {
        prepared.stmt.clear_bindings();
        self.kept.push_back((prepared, bytes));
        self.bytes += bytes;
        while self.bytes > BYTES_MAX
            && let Some((_, bytes)) = self.kept.pop_front()
        {
            self.bytes -= bytes;
        }
    }

    /// Returns the statement that was kept last.
    pub(super) fn last(&mut self) -> Option<&mut Prepared> {
        self.kept.back_mut().map(|(prepared, _)| prepared)
    }

    /// Drops all statements. Returns false if there was none.
    pub(super) fn clear(&mut self) -> bool {
        self.bytes = 0;
        !std::mem::take(&mut self.kept).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{Access, Db, Version, Vfs, Write};

    use super::*;

    /// Runs a text as a client's request does, and returns whether its statement was kept.
    fn call(db: &mut Db, recent: &mut Recent, sql: &str) -> bool {
        let kept = recent.take(sql.as_bytes());
        let was_kept = kept.is_some();
        let (prepared, bytes) = kept.unwrap_or_else(|| {
            let stmt = db.prepare(sql.as_bytes()).expect("valid").stmt;
            (Prepared::new(stmt.expect("one")), 1000)
        });
        if was_kept || recent.is_repeated(sql.as_bytes()) {
            recent.keep(prepared, bytes);
        }
        was_kept
    }

    #[test]
    fn a_statement_is_kept_from_its_second_call_on() {
        let vfs = Vfs::register().expect("registers");
        let (pin, write) = (Version::empty(1), Write::None);
        let mut db = Db::open(&vfs, b"recent", pin.clone()).expect("opens");
        db.grant(Access { pin, write });
        let mut recent = Recent::default();
        let mut call = |sql: &str| call(&mut db, &mut recent, sql);
        assert_eq!(
            [(); 4].map(|()| call("SELECT 1")),
            [false, false, true, true]
        );
        assert_eq!([(); 4].map(|()| call("PRAGMA user_version")), [false; 4]);
        let long = format!("SELECT '{}'", "x".repeat(TEXT_MAX));
        assert_eq!([(); 4].map(|()| call(&long)), [false; 4]);

        // Others take its place once they have come more often than there is room for.
        for n in 0..BYTES_MAX / 1000 {
            let sql = format!("SELECT {n} + 2");
            assert_eq!([(); 3].map(|()| call(&sql)), [false, false, true]);
        }
        assert!(!call("SELECT 1"));
        assert!(recent.clear());
        assert!(!recent.clear());
    }
}
