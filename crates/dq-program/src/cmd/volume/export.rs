//! `dq-server volume export`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::slice;

use clap::Args;
use dq_client::TxMode;
use dq_vfs::{ColumnRef, Step, Vfs};
use dq_volume::{Error, Snapshot, Usage};
use dq_wire::ValueRef;

use super::{connect, database_name};
use crate::backup::restore::Choice;
use crate::connect::Target;
use crate::sqlite_file::SqliteFile;
use crate::{Result, counted, temporary};

#[derive(Debug, Args)]
#[command(mut_arg("server", |server| server.required(false).required_unless_present("from").conflicts_with_all(["from", "latest", "at", "identity"])))]
pub(crate) struct Export {
    #[command(flatten)]
    target: Target,
    /// Read this backup instead of a cluster. It is given as for `restore`.
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    #[command(flatten)]
    choice: Choice,
    /// Name of the volume.
    #[arg(value_name = "NAME", value_parser = database_name)]
    database: String,
    /// Directory to write. It must be missing or empty.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl Export {
    pub(super) fn run(&self) -> Result<()> {
        let Usage { files, .. } = match &self.from {
            Some(backup) => self.export_backup(backup)?,
            None => {
                let mut session = connect(&self.target, &self.database)?;
                dq_volume::export(&mut *session.begin(TxMode::Deferred)?, &self.directory)?
            }
        };
        Ok(writeln!(
            io::stdout(),
            "exported {}",
            counted(files, "file")
        )?)
    }

    fn export_backup(&self, backup: &Path) -> Result<Usage> {
        temporary::delete_on_signal()?;
        let fetched = self.choice.fetch(backup, slice::from_ref(&self.database))?;
        let (_, path) = fetched
            .files
            .first()
            .ok_or("there is no volume of this name")?;
        let usage = dq_volume::export(
            &mut BackupFile(SqliteFile::open(&Vfs::register()?, path)?),
            &self.directory,
        )?;
        if let Some(time) = &fetched.time {
            writeln!(io::stdout(), "restored to {time}")?;
        }
        Ok(usage)
    }
}

/// A volume's database in a backup.
struct BackupFile(SqliteFile);

impl Snapshot for BackupFile {
    fn scan(
        &mut self,
        sql: &str,
        each: &mut dyn FnMut(&[ValueRef<'_>]) -> dq_volume::Result<()>,
    ) -> dq_volume::Result<()> {
        let mut statement = self.0.prepare(sql).map_err(unreadable)?;
        while statement.step().map_err(unreadable)? == Step::Row {
            let value = |index| match statement.column(index) {
                ColumnRef::Null => ValueRef::Null,
                ColumnRef::Integer(number) => ValueRef::Integer(number),
                ColumnRef::Float(number) => ValueRef::Float(number),
                ColumnRef::Text(text) => ValueRef::Text(text),
                ColumnRef::Blob(blob) => ValueRef::Blob(blob),
            };
            each(&Vec::from_iter((0..statement.column_count()).map(value)))?;
        }
        Ok(())
    }
}

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Permanent(format!("cannot read the backup: {error}"))
}
