//! What the commands of the `dq-server` binary need besides the public API. Not a stable API.

pub use crate::archive::history::History;
pub use crate::archive::periods::Period;
pub use crate::archive::replay::replay;
pub use crate::archive::stored::{Fetched, Files, Provenance, Stored, file_name, quoted};
pub use crate::format::encryption::{Identities, Recipient};
pub use crate::format::retention::Retention;
pub use crate::format::selection::is_user_data;
pub use crate::format::time::Time;
pub use crate::format::timing::RETRY;
pub use crate::staging::download::Download;
pub use crate::staging::write::{BackupDir, Content, Written, file_pages, write_file};
pub use crate::writer::follow::source::RemoteSource;
pub use crate::writer::{
    INCOMPLETE, POLL_INTERVAL, Settings, TakeOver, Writer, check_interval, check_tick_interval,
};

/// Checks the settings as a start does, for a node that has not started yet.
pub fn check_settings(builder: crate::BackupBuilder) -> Result<(), crate::Error> {
    builder.open(None).map(drop)
}

pub mod file_names {
    pub use crate::format::file_names::{database, encoded};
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
    pub use crate::format::entry::{Entry, State};
    pub use crate::store::{Location, Store, parse, refuse_secrets};
    pub use crate::unavailable::Unavailable;
}

pub mod temporary {
    pub use crate::temporary::{delete_all, directory};
}
