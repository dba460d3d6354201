//! How `dq-server restore` makes itself known to a cluster that takes no other writes. `proto-spec/backup.md` has the rules.

/// Sent as EXEC_SQL, this marks its connection as that of a restore. SQLite ignores a pragma that it does not know.
pub const MARKER: &str = "PRAGMA dq_restore";

/// Creates the record of the restore that has built the cluster, in the database of the [leases](crate::lease::DATABASE).
pub const CREATE: &str = "CREATE TABLE IF NOT EXISTS restore (
    id INTEGER PRIMARY KEY, request TEXT NOT NULL, time TEXT NOT NULL, databases BLOB NOT NULL, is_complete INTEGER NOT NULL,
    keeps_others_out INTEGER NOT NULL)";

/// Returns a row while that restore, into a cluster that takes no other writes, has not ended.
pub const UNFINISHED: &str = "SELECT 1 FROM restore WHERE keeps_others_out";
