//! Which databases are backed up and restored.

/// Returns whether a database belongs in backups. The leases of `exec --single` do not: restoring an old one would start
/// a second instance of a program.
pub fn is_user_data(database: &[u8]) -> bool {
    database != dq_wire::lease::DATABASE.as_bytes()
}

/// Returns whether a restore covers a database. No selection means all user data.
pub(crate) fn is_selected(selected: &[String], database: &[u8]) -> bool {
    match selected {
        [] => is_user_data(database),
        names => names.iter().any(|name| name.as_bytes() == database),
    }
}
