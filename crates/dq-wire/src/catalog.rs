//! The databases that dq keeps for itself.

/// How their names begin.
pub const PREFIX: &str = ".dq-";

/// Returns whether a database is one of dq's own, which no list or count of the user's includes.
pub fn is_internal(database: &[u8]) -> bool {
    database.starts_with(PREFIX.as_bytes())
}
