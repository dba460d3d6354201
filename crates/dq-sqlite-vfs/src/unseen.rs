//! Commits whose error the program would never see.
//!
//! Outside a transaction, SQLite hands out the rows of `RETURNING` before it commits. A driver that wants only the first one resets
//! the statement, which commits it, and returns the row whatever the result. So such a commit waits for its outcome for as long as
//! that takes, and ends the process if it has failed. Ending it at the timeout would restart every instance in an outage.

use std::io::Write;

use dq_client::internals::pages::Content;

use crate::database::Connection;
use crate::{CommitPages, Error};

/// The pages of a commit, and what decides whether it waits beyond the timeout.
pub(crate) struct Pages<'a> {
    pub(crate) pages: Vec<(u32, Content<'a>)>,
    pub(crate) must_wait: &'a dyn Fn() -> bool,
}

impl CommitPages for Pages<'_> {
    fn count(&self) -> usize {
        self.pages.len()
    }

    fn page(&self, index: usize) -> (u32, Content<'_>) {
        self.pages[index]
    }

    fn must_wait(&self) -> bool {
        (self.must_wait)()
    }
}

/// Ends the process if the driver would go on to report a row of this failed commit.
pub(crate) fn exit_if_dropped(error: &Error, connection: &impl Connection) {
    if !connection.drops_commit_error() {
        return;
    }
    let sql = connection.running_returning().unwrap_or_default();
    // It has to end even if nobody reads this.
    let _ = writeln!(
        std::io::stderr(),
        "dq: exiting, because the program would take a row from RETURNING for stored, although its commit has failed: {error}. \
         To get an error instead, run this between BEGIN and COMMIT: {sql:.300}"
    );
    crate::ffi::exit_at_once()
}
