//! Interprets the errors of statements.

use dq_wire::codes::ERROR;

/// Returns whether C dqlite 1.11.1 refused a query, without running it, because it has no result columns.
pub(crate) fn has_no_columns(error: &dq_client::Error) -> bool {
    error.sqlite_code() == Some(ERROR) && error.message() == "not an error"
}

/// Returns a server's message, with the code if that adds something.
pub(crate) fn explain(error: &dq_client::Error) -> String {
    match error.sqlite_code() {
        Some(ERROR) => error.message().to_owned(),
        _ => error.to_string(),
    }
}
