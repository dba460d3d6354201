//! `/db/load`: a database from an SQLite file, or SQL. All of it is one transaction.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dq_client::{Session, Transaction, TxMode};
use dq_vfs::Vfs;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Incoming;
use indicatif::ProgressBar;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Databases, Source};
use crate::Result;
use crate::file::SqliteFile;
use crate::folder::Folder;
use crate::http::answer::{Answer, Failure, json};
use crate::http::client::Client;
use crate::http::parameters::Parameters;
use crate::load::{self, Options};
use crate::restore::is_database;
use crate::sql::splitter::{Statement, words};
use crate::sql::{hint, statements};

/// Largest file, bytes.
const BYTES_MAX: u64 = 1 << 30;

/// Bytes that are written to the temporary file at once.
const PART: usize = 1 << 20;

/// Longest time for a part to arrive.
const PART_TIME: Duration = Duration::from_secs(30);

/// Bytes of statements that are sent to the leader at once.
const BATCH: usize = 256 << 10;

/// A file that is deleted with its folder when this is dropped.
struct Received {
    path: PathBuf,
    _folder: Folder,
}

impl Databases {
    /// Puts the content of an SQLite file in place of a database, or runs SQL on it.
    pub(in crate::http) async fn load(
        &self,
        parameters: &Parameters,
        body: Incoming,
        client: &Client,
    ) -> Result<Answer, Failure> {
        let name = parameters.get("db").unwrap_or(&self.database).to_owned();
        let Ok(permit) = self.loaded.clone().try_acquire_owned() else {
            return Err(Failure::unavailable("another database is being loaded"));
        };
        let received = receive(body).await?;
        client.has_asked();
        let source = self.source.clone();
        let loaded = spawn_blocking(move || {
            let _permit = permit;
            source.load(&name, &received)
        });
        loaded.await.map_err(Failure::defect)?.map(json)
    }
}

/// Writes a body to a temporary file.
async fn receive(mut body: Incoming) -> Result<Received, Failure> {
    let of_disk = |error: io::Error| {
        let folder = std::env::temp_dir();
        Failure::unavailable(format!("cannot write to {}: {error}", folder.display()))
    };
    let (received, mut file) = temporary().map_err(of_disk)?;
    let mut left = BYTES_MAX;
    loop {
        let mut part = Vec::with_capacity(PART);
        let collected = timeout(PART_TIME, async {
            while part.len() < PART
                && let Some(frame) = body.frame().await
            {
                if let Ok(data) = frame.map_err(Failure::incomplete)?.into_data() {
                    part.extend_from_slice(&data);
                }
            }
            Ok(())
        });
        collected.await.map_err(Failure::late)??;
        if part.is_empty() {
            return Ok(received);
        }
        let Some(rest) = left.checked_sub(part.len() as u64) else {
            let gib = BYTES_MAX >> 30;
            let message = format!("more than {gib} GiB: use `dq-server restore`");
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        };
        left = rest;
        let written = spawn_blocking(move || file.write_all(&part).map(|()| file)).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        file = written.map_err(of_disk)?;
    }
}

fn temporary() -> io::Result<(Received, File)> {
    // In a container, the process had the same number before a crash.
    let (process, now) = (std::process::id(), jiff::Timestamp::now().as_nanosecond());
    let name = format!("dq-load-{process}-{now}");
    let folder = Folder::create(&std::env::temp_dir().join(name));
    let folder = folder.map_err(|error| io::Error::other(error.to_string()))?;
    let path = folder.path().join("received");
    let file = File::create(&path)?;
    let received = Received {
        path,
        _folder: folder,
    };
    Ok((received, file))
}

impl Source {
    /// Returns the results as JSON.
    fn load(&self, name: &str, received: &Received) -> Result<String, Failure> {
        let mut connection =
            (self.pool(name)?.get()).map_err(|error| crate::http::sql::refused(name, &error))?;
        let loaded = match is_database(&received.path) {
            Ok(true) => load_file(&received.path, &mut connection).map(|()| "[]"),
            Ok(false) => load_sql(&received.path, &mut connection).map(|()| "[{}]"),
            Err(error) => Err(error),
        };
        // Its settings are for this only.
        connection.close();
        match loaded {
            Ok(results) => Ok(format!("{{\"results\":{results}}}")),
            Err(error) => Err(Failure::bad(error)),
        }
    }
}

fn load_file(path: &Path, session: &mut Session) -> Result<()> {
    let vfs = Vfs::register()?;
    let mut file = SqliteFile::open(&vfs, path)?;
    file.check()
        .map_err(|error| format!("the file is damaged, and nothing was replaced: {error}"))?;
    let options = Options {
        replace: true,
        in_parts: false,
    };
    load::load(&mut file, path, session, options, &ProgressBar::hidden()).map(drop)
}

/// Runs SQL as one transaction, without the statements that begin and end one.
fn load_sql(path: &Path, session: &mut Session) -> Result<()> {
    // In a dump, rows may come before those that they refer to.
    session.execute("PRAGMA foreign_keys=OFF", ())?;
    let mut batch = Batch {
        target: session.begin(TxMode::Immediate)?,
        text: String::new(),
        line: 0,
    };
    statements(File::open(path)?, |statement| batch.add(&statement))?;
    batch.send()?;
    Ok(batch.target.commit()?)
}

/// Statements that are sent together.
struct Batch<'s> {
    target: Transaction<'s>,
    text: String,
    /// The line of the first one.
    line: usize,
}

impl Batch<'_> {
    fn add(&mut self, statement: &Statement) -> Result<(), String> {
        let mut words = words(&statement.sql).map(str::to_ascii_uppercase);
        let (first, second) = (words.next().unwrap_or_default(), words.next());
        let is_setting = first == "PRAGMA";
        if matches!(&*first, "BEGIN" | "COMMIT" | "END")
            || is_setting && second.as_deref() == Some("FOREIGN_KEYS")
        {
            return Ok(());
        }
        // Nodes take a PRAGMA only alone.
        if is_setting || self.text.len() + statement.sql.len() > BATCH {
            self.send()?;
        }
        if self.text.is_empty() {
            self.line = statement.line;
        }
        self.text.push_str(&statement.sql);
        if !is_setting {
            return Ok(());
        }
        self.send().map_err(|error| match hint::of(&statement.sql) {
            Some(hint) => format!("{error}: {hint}"),
            None => error,
        })
    }

    fn send(&mut self) -> Result<(), String> {
        let text = std::mem::take(&mut self.text);
        if text.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.target.execute(&text, ()) {
            let line = self.line;
            bail!("in the statements from line {line} on: {error}; nothing was loaded");
        }
        Ok(())
    }
}
