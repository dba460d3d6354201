//! What the commands of the `dq-server` binary need besides the public API. Not a stable API.

pub use crate::continuous::history::History;
pub use crate::continuous::periods::Period;
pub use crate::continuous::replay::replay;
pub use crate::continuous::time::Time;
pub use crate::download::Download;
pub use crate::encryption::{Identities, Recipient};
pub use crate::follow::source::RemoteSource;
pub use crate::scheduled::{
    INCOMPLETE, POLL_INTERVAL, RETRY, Retention, Settings, TakeOver, Writer, check_interval,
    check_tick_interval,
};
pub use crate::selection::is_user_data;
pub use crate::stored::{Fetched, Files, Provenance, Stored, file_name, quoted};
pub use crate::write::{BackupDir, Content, Written, file_pages, write_file};

/// Checks the settings as a start does, for a node that has not started yet.
pub fn check_settings(builder: crate::BackupBuilder) -> Result<(), crate::Error> {
    builder.open(None).map(drop)
}

pub mod file_names {
    pub use crate::file_names::{database, encoded};
}

pub mod files {
    pub use crate::files::{StagingDir, at, denial, is_unfinished, parent};
}

pub mod progress {
    pub use crate::progress::{Observer, Task, set_observer};
}

pub mod sqlite_file {
    pub use crate::files::is_database;
    pub use dq_vfs::sqlite_file::{Counts, Findings, Kind, SqliteFile, Table, literal, quoted};
}

pub mod store {
    pub use crate::store::{Entry, Location, State, Store, Unavailable, parse, refuse_secrets};
}

pub mod temporary {
    pub use crate::temporary::{delete_all, directory};
}
