//! How `dq-server restore` makes itself known to a cluster that takes no other writes. `proto-spec/backup.md` has the rules.

/// Sent as EXEC_SQL, this marks its connection as that of a restore. SQLite ignores a pragma that it does not know.
pub const MARKER: &str = "PRAGMA dq_restore";
