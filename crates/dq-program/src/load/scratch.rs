//! Builds an SQLite file from SQL, as `sqlite3 -bail FILE < SQL` would. Unlike a node, it lets a dump write to the schema.

use std::fs::File;
use std::io::Read;

use dq_vfs::{Db, InterruptHandle, Step, Vfs};
use dq_wire::codes::{CANTOPEN, FULL, IOERR};

use super::input::Input;
use super::{Source, needs_extension, script};
use crate::Result;
use crate::backup::write::at;
use crate::sql::splitter::Statement;
use crate::sql::{hint, statements};

/// An empty temporary database.
pub(crate) struct Scratch {
    db: Db,
    file: Input,
}

/// Why SQL has not resulted in a file.
pub(super) enum Unbuilt {
    /// It would fail anywhere.
    Invalid(String),
    /// It may still run on the leader, which has its own disk, extensions and PRAGMAs.
    NeedsLeader(String),
}

impl Scratch {
    /// Creates a database that may grow to `bytes_max`.
    pub(crate) fn create(bytes_max: u64) -> Result<Scratch> {
        let file = Input::temporary()?;
        File::create_new(&file.path).map_err(|error| at(&file.path, &error))?;
        let db = Db::open_scratch_file(&Vfs::register()?, &file.path, bytes_max)?;
        Ok(Scratch { db, file })
    }

    pub(crate) fn interrupt_handle(&self) -> InterruptHandle {
        self.db.interrupt_handle()
    }

    /// Runs `settings` and then the SQL, and checks the result.
    pub(super) fn build(mut self, settings: &str, sql: impl Read) -> Result<Source, Unbuilt> {
        let (mut began_at, mut needs_leader) = (0, false);
        let mut run = |Statement { sql, line }| -> Result<()> {
            if self.db.autocommit() {
                began_at = line;
            }
            // SQLite would stop reading there.
            if sql.contains('\0') {
                bail!("line {line}: the statement contains a NUL byte");
            }
            let Err(error) = self.run(&sql) else {
                return Ok(());
            };
            let message = String::from_utf8_lossy(&error.message);
            if matches!(error.code & 0xff, CANTOPEN | FULL | IOERR) {
                needs_leader = true;
                bail!("line {line}: {message}: TMPDIR needs space for the whole database");
            }
            // An extension's table-valued function is reported as a missing table.
            needs_leader = needs_extension(&message) || message.starts_with("no such table");
            let hint = hint::of(&sql).filter(|hint| hint != hint::WRITES_SCHEMA);
            let hint = hint.map(|hint| format!(": {hint}")).unwrap_or_default();
            // An unclosed quote makes SQLite repeat the rest of the file.
            bail!("line {line}: {message:.300}{hint}")
        };
        let ran =
            statements(settings.as_bytes(), &mut run).and_then(|()| statements(sql, &mut run));
        match ran {
            Err(error) if needs_leader => Err(Unbuilt::NeedsLeader(error.to_string())),
            Err(error) => Err(Unbuilt::Invalid(error.to_string())),
            Ok(()) if !self.db.autocommit() => Err(Unbuilt::Invalid(script::no_commit(began_at))),
            Ok(()) => self
                .finish()
                .map_err(|error| Unbuilt::NeedsLeader(error.to_string())),
        }
    }

    /// Runs a statement, and returns whether it has rows.
    fn run(&mut self, sql: &str) -> Result<bool, dq_vfs::Error> {
        let mut has_rows = false;
        if let Some(mut stmt) = self.db.prepare(sql.as_bytes())?.stmt {
            while stmt.step()? == Step::Row {
                has_rows = true;
            }
        }
        Ok(has_rows)
    }

    fn finish(mut self) -> Result<Source> {
        if !self.run("SELECT 1 FROM main.sqlite_schema LIMIT 1")? {
            bail!("it creates no tables");
        }
        drop(self.db);
        let source = Source::check(self.file, true)?;
        match source.corruption() {
            Some(why) => bail!("the result is corrupt: {why}"),
            None => Ok(source),
        }
    }
}
