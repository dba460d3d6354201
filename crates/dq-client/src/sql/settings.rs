//! PRAGMAs that change a setting of their connection.
//!
//! A pool's next call may get any connection, so such a PRAGMA can only serve the statements that follow it in the same
//! call. Without any, it is rejected. Otherwise its connection is closed afterwards, so that no other call inherits it.

use super::words;
use crate::error::{Error, ErrorKind, Result};

/// The one setting that ends with its transaction.
const DEFER_FOREIGN_KEYS: &str = "defer_foreign_keys";

/// The settings of a connection. Any other PRAGMA reads, acts at once, is stored in the database, or is refused or
/// ignored by nodes. `encoding` is stored only by its connection's first write.
const SETTINGS: [&str; 22] = [
    "analysis_limit",
    "automatic_index",
    "cache_size",
    "cache_spill",
    "case_sensitive_like",
    "cell_size_check",
    "count_changes",
    DEFER_FOREIGN_KEYS,
    "empty_result_callbacks",
    "encoding",
    "foreign_keys",
    "full_column_names",
    "ignore_check_constraints",
    "legacy_alter_table",
    "max_page_count",
    "mmap_size",
    "query_only",
    "recursive_triggers",
    "reverse_unordered_selects",
    "secure_delete",
    "short_column_names",
    "trusted_schema",
];

/// The settings that the statements of one call change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    /// Those that another statement has followed. Setting one again is taken for restoring it.
    used: Vec<&'static str>,
    unused: Vec<&'static str>,
}

impl Settings {
    /// Takes note of the call's next statement, whose text begins with its first token.
    pub(crate) fn add(&mut self, statement: &str) {
        match setting(statement) {
            Some(name) if self.used.contains(&name) => {}
            Some(name) => self.unused.push(name),
            None => self.used.append(&mut self.unused),
        }
    }

    /// Returns whether the call may leave its connection different from the pool's others.
    pub(crate) fn outlast_call(&self) -> bool {
        (self.used.iter().chain(&self.unused)).any(|name| *name != DEFER_FOREIGN_KEYS)
    }

    /// Rejects a setting that no statement of the call follows. The error ends with `alternative`.
    pub(crate) fn check(&self, alternative: &str) -> Result<()> {
        let Some(name) = self.unused.first() else {
            return Ok(());
        };
        let remedy = match *name {
            DEFER_FOREIGN_KEYS => "set it inside the transaction that needs it",
            _ => "set it for all of them with `Config::setup`",
        };
        let message =
            format!("PRAGMA {name} would reach only one pooled connection: {remedy}{alternative}");
        Err(Error::new(ErrorKind::Sql, message))
    }
}

/// Returns the setting that a statement changes.
fn setting(statement: &str) -> Option<&'static str> {
    // No other statement begins with this letter.
    if !statement.starts_with(['P', 'p']) {
        return None;
    }
    let mut words = words(statement).skip(1);
    let (name, _value) = (words.next()?, words.next()?);
    SETTINGS.into_iter().find(|setting| *setting == name)
}

#[cfg(test)]
mod tests {
    use crate::sql::Script;

    #[test]
    fn setting_needs_a_statement_after_it() {
        for (sql, is_accepted, outlasts_call) in [
            ("PRAGMA foreign_keys = OFF", false, true),
            ("/* a */ pragma main.\"Cache_Size\"(9); -- b", false, true),
            ("PRAGMA query_only = 1; PRAGMA query_only = 0", false, true),
            ("DELETE FROM t; PRAGMA foreign_keys = OFF;", false, true),
            ("PRAGMA defer_foreign_keys = ON", false, false),
            ("PRAGMA foreign_keys = OFF; DELETE FROM t", true, true),
            (
                "PRAGMA query_only = 1; SELECT 1; PRAGMA query_only = 0",
                true,
                true,
            ),
            ("PRAGMA analysis_limit = 400; PRAGMA optimize", true, true),
            (
                "BEGIN; PRAGMA defer_foreign_keys = ON; DELETE FROM t; END",
                true,
                false,
            ),
            ("PRAGMA foreign_keys;", true, false),
            ("PRAGMA user_version = 1", true, false),
            ("PRAGMA table_info(foreign_keys)", true, false),
            ("SELECT 'PRAGMA foreign_keys = OFF'", true, false),
        ] {
            let script = Script::new(sql);
            let settings = script.settings();
            let found = (settings.check("").is_ok(), settings.outlast_call());
            assert_eq!(found, (is_accepted, outlasts_call), "{sql}");
        }
    }
}
