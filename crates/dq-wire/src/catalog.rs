//! The databases that dq keeps for itself, and the tables of [`.dq-leases`](crate::lease::DATABASE). Each table is created by its first user.

/// How their names begin.
pub const PREFIX: &str = ".dq-";

/// Returns whether a database is one of dq's own, which no list or count of the user's includes.
pub fn is_internal(database: &[u8]) -> bool {
    database.starts_with(PREFIX.as_bytes())
}

/// Who has each lease, of `exec --single`, `Node::single` and `dq_sqlite::lock`.
pub const LEASE: &str = "CREATE TABLE IF NOT EXISTS lease (
    name TEXT PRIMARY KEY, holder TEXT NOT NULL, counter INTEGER NOT NULL, duration_ms INTEGER NOT NULL)";

/// The leases that another instance wants. The trigger turns the first attempt to take a held lease into a challenge.
pub const CHALLENGE: &str = "
CREATE TABLE IF NOT EXISTS challenge (name TEXT PRIMARY KEY, holder TEXT NOT NULL, counter INTEGER NOT NULL);
CREATE TRIGGER IF NOT EXISTS challenge_first BEFORE UPDATE OF holder ON lease
WHEN old.duration_ms > 0 AND new.holder <> old.holder AND (old.name, old.holder, old.counter) NOT IN challenge
BEGIN
    UPDATE lease SET counter = old.counter + 1 WHERE name = old.name;
    DELETE FROM challenge WHERE name = old.name;
    INSERT INTO challenge VALUES (old.name, old.holder, old.counter + 1);
    SELECT RAISE(IGNORE);
END";

/// The user who owns the directory of each `exec`.
pub const OWNER: &str =
    "CREATE TABLE IF NOT EXISTS owner (name TEXT PRIMARY KEY, uid INTEGER NOT NULL)";

/// The running instances of each volume.
pub const INSTANCE: &str = "CREATE TABLE IF NOT EXISTS instance (id TEXT PRIMARY KEY, name TEXT NOT NULL, expires INTEGER NOT NULL) WITHOUT ROWID";

/// The restore that has built the cluster.
pub const RESTORE: &str = "CREATE TABLE IF NOT EXISTS restore (
    id INTEGER PRIMARY KEY, request TEXT NOT NULL, time TEXT NOT NULL, databases BLOB NOT NULL, is_complete INTEGER NOT NULL,
    keeps_others_out INTEGER NOT NULL)";

/// Returns a row while that restore, into a cluster that takes no other writes, has not ended.
pub const UNFINISHED_RESTORE: &str = "SELECT 1 FROM restore WHERE keeps_others_out";

/// The key for the page hashes of encrypted backups.
pub const BACKUP_KEY: &str =
    "CREATE TABLE IF NOT EXISTS backup_key (id INTEGER PRIMARY KEY, identity TEXT NOT NULL)";

/// The claims of backup locations under which the cluster's log was found to have gone back.
pub const BACKUP_REFUSALS: &str =
    "CREATE TABLE IF NOT EXISTS backup_refusals (claim TEXT PRIMARY KEY)";

/// The beginning of the first term that could not be compared with the backup location.
pub const BACKUP_UNCHECKED: &str =
    "CREATE TABLE IF NOT EXISTS backup_unchecked (id INTEGER PRIMARY KEY, log_index, time)";
