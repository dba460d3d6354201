//! Builds an SQLite file from SQL, as `sqlite3 -bail FILE < SQL` would. Unlike a node, it lets a dump write to the schema.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use dq_client::Session;
use dq_vfs::{ColumnRef, Db, InterruptHandle, Step, Vfs};
use dq_wire::codes::{CANTOPEN, FULL, IOERR};
use tokio::task::JoinHandle;

use super::input::Input;
use super::{Form, Source, script};
use crate::Result;
use crate::files::at;
use crate::sql::splitter::Statement;
use crate::sql::{hint, statements};

/// A temporary database.
pub(crate) struct Scratch {
    db: Db,
    file: Input,
    /// The line that began the latest transaction.
    began_at: usize,
    /// The statement timeout, or zero for none. It needs a Tokio runtime.
    pub(crate) timeout: Duration,
}

impl Scratch {
    /// Creates a database that may grow to `bytes_max`.
    pub(crate) fn create(bytes_max: u64) -> Result<Scratch> {
        let file = Input::temporary()?;
        File::create_new(&file.path).map_err(|error| at(&file.path, &error))?;
        let db = Db::open_scratch_file(&Vfs::register()?, &file.path, bytes_max)?;
        Ok(Scratch {
            db,
            file,
            began_at: 0,
            timeout: Duration::ZERO,
        })
    }

    pub(crate) fn interrupt_handle(&self) -> InterruptHandle {
        self.db.interrupt_handle()
    }

    /// Lets `fill` run the SQL, and checks the result.
    pub(crate) fn build(mut self, fill: impl FnOnce(&mut Scratch) -> Result<()>) -> Result<Source> {
        fill(&mut self).map_err(|error| format!("{error}; nothing was loaded"))?;
        if !self.db.autocommit() {
            bail!("{}; nothing was loaded", script::no_commit(self.began_at));
        }
        if self.query("SELECT name FROM main.sqlite_schema")?.is_none() {
            bail!("it creates no tables; nothing was loaded");
        }
        drop(self.db);
        let source = Source::check(self.file, Form::Built)?;
        match source.corruption() {
            Some(why) => bail!("the result is corrupt: {why}; nothing was loaded"),
            None => Ok(source),
        }
    }

    /// Builds the content of a database without tables from a file of SQL.
    pub(super) fn build_for(mut self, session: &mut Session, sql: &Path) -> Result<Source> {
        self.copy_header(session)?;
        self.build(|it| it.run_all(File::open(sql)?))
    }

    /// Takes over what a database without tables may already have.
    pub(crate) fn copy_header(&mut self, session: &mut Session) -> Result<()> {
        for name in ["encoding", "auto_vacuum", "user_version", "application_id"] {
            let sql = format!("SELECT quote({name}) FROM pragma_{name} WHERE {name} != 0");
            if let Some(value) = session.query_optional::<String>(&sql, ())? {
                self.query(&format!("PRAGMA {name}={value}"))?;
            }
        }
        Ok(())
    }

    pub(crate) fn run_all(&mut self, sql: impl Read) -> Result<()> {
        statements(sql, |statement| self.run(statement))
    }

    pub(crate) fn run(&mut self, Statement { sql, line }: Statement) -> Result<()> {
        if self.db.autocommit() {
            self.began_at = line;
        }
        // SQLite would stop reading there.
        if sql.contains('\0') {
            bail!("line {line}: the statement contains a NUL byte");
        }
        let (began, limit, db) = (Instant::now(), self.timeout, self.interrupt_handle());
        let stop = async move {
            tokio::time::sleep(limit).await;
            db.end();
        };
        let timer = (!limit.is_zero()).then(|| tokio::spawn(stop));
        let ran = self.query(&sql);
        if timer.inspect(JoinHandle::abort).is_some() && began.elapsed() >= limit {
            bail!("line {line}: the statement has exceeded the statement timeout of {limit:?}");
        }
        let Err(error) = ran else {
            return Ok(());
        };
        let message = String::from_utf8_lossy(&error.message);
        if matches!(error.code & 0xff, CANTOPEN | FULL | IOERR) {
            bail!("line {line}: {message}: TMPDIR needs space for the whole database");
        }
        let hint = hint::of(&sql).filter(|_| !hint::writes_schema(&sql));
        let hint = hint.map(|hint| format!(": {hint}")).unwrap_or_default();
        // An unclosed quote makes SQLite repeat the rest of the file.
        bail!(
            "line {line}: {message:.300}{hint} (in a scratch file, without the node's extensions)"
        )
    }

    /// Runs a statement, and returns the first text in its first column.
    pub(crate) fn query(&mut self, sql: &str) -> Result<Option<String>, dq_vfs::Error> {
        let mut first = None;
        if let Some(mut stmt) = self.db.prepare(sql.as_bytes())?.stmt {
            while stmt.step()? == Step::Row {
                if let (None, ColumnRef::Text(text)) = (&first, stmt.column(0)) {
                    first = Some(String::from_utf8_lossy(text).into_owned());
                }
            }
        }
        Ok(first)
    }
}
