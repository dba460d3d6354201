//! Whole databases: `/db/backup` and `/db/load`.
//!
//! ```text
//!   this node's data, if they are the newest ─▶ pages ─┐
//!   or else the leader's ─────────────────────▶ pages ─┼─▶ answer, while it is made
//!   the leader ───────────────────────────▶ fmt=sql ───┘
//!
//!   body ─▶ temporary file ─▶ one transaction on the leader      (load.rs)
//! ```

mod load;

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use dq_client::{Cluster, Config, ErrorKind, Pool};
use dq_server::internals::Readers;
use dq_server::{Meter, Node};
use dq_vfs::Version;
use http_body_util::Either;
use hyper::StatusCode;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;

use super::answer::{Answer, Failure, answer};
use super::client::Client;
use super::content::Stream;
use super::members::Known;
use super::parameters::Parameters;
use super::places::Places;
use crate::backup;
use crate::folder::file_pages;

/// Databases that are sent at the same time; others wait.
const SENT_MAX: usize = 4;

/// Threads that this takes: one more for a database that is loaded.
pub(super) const THREADS_MAX: usize = SENT_MAX + 1;

/// Longest time to find out whether this node has the newest data.
const CONFIRM: Duration = Duration::from_secs(2);

/// A statement that reads, and that only this node's data can answer.
const PROBE: &str = "PRAGMA user_version";

/// Sends and takes databases.
pub(super) struct Databases {
    source: Source,
    /// The database of requests that name none.
    database: String,
    sent: Places,
    /// One database is loaded at a time.
    loaded: Arc<Semaphore>,
}

/// The places that hold databases.
#[derive(Clone)]
struct Source {
    config: Config,
    known: Known,
    readers: Readers,
    meter: Meter,
}

/// A database that is about to be sent.
enum Found {
    Pages(Version),
    Sql(Pool, Vec<String>),
}

impl Databases {
    /// `config` is that of a client of the cluster.
    pub(super) fn new(config: Config, node: &Node, database: String) -> Databases {
        let source = Source {
            config: config.request_timeout(None),
            known: Known::new(node),
            readers: node.readers().clone(),
            meter: node.meter().clone(),
        };
        Databases {
            source,
            database,
            sent: Places::new(SENT_MAX),
            loaded: Arc::new(Semaphore::new(1)),
        }
    }

    /// Sends a database as SQLite file, or with `fmt=sql` as SQL.
    pub(super) async fn send(
        &self,
        parameters: &Parameters,
        client: &Client,
    ) -> Result<Answer, Failure> {
        if parameters.has("compress") {
            return Err(Failure::bad(
                "compress is not supported: use gzip on the answer",
            ));
        }
        let name = parameters.get("db").unwrap_or(&self.database).to_owned();
        let format = parameters.get("fmt").unwrap_or_default();
        let is_sql = format.eq_ignore_ascii_case("sql");
        let newest = !parameters.has("noleader");
        let tables = parameters.get("tables").unwrap_or_default().split(',');
        let tables = tables.map(str::trim).filter(|table| !table.is_empty());
        let tables: Vec<String> = tables.map(str::to_owned).collect();
        let held = (self.sent.take(client.address()).await, client.keep());
        let (source, (out, content), (ready, found)) =
            (self.source.clone(), Stream::new(), oneshot::channel());
        spawn_blocking(move || {
            let _held = held;
            let found = if is_sql {
                source.pool(&name).map(|pool| Found::Sql(pool, tables))
            } else {
                source.version(&name, newest).map(Found::Pages)
            };
            let (found, failure) = match found {
                Ok(found) => (Some(found), Ok(())),
                Err(failure) => (None, Err(failure)),
            };
            // The client may be gone.
            if let (Ok(()), Some(found)) = (ready.send(failure), found) {
                out.fill(|out| found.write(out));
            }
        });
        found.await.map_err(Failure::defect)??;
        let content_type = if is_sql {
            "application/sql"
        } else {
            "application/octet-stream"
        };
        let answer = answer(content_type, "");
        Ok(answer.map(|_| Either::Right(content)))
    }
}

impl Source {
    /// Returns a pool for a database, connected to the leader.
    fn pool(&self, database: &str) -> Result<Pool, Failure> {
        let pool = self.config.clone().connect(self.known.store(), database);
        pool.map_err(|error| super::sql::refused(database, &error))
    }

    /// Returns the committed version of a database: the newest one, or the one that is here.
    fn version(&self, name: &str, newest: bool) -> Result<Version, Failure> {
        let is_here = !newest || self.is_newest(name)?;
        let version = if is_here {
            let all = self.meter.databases();
            let all = all.ok_or_else(|| Failure::unavailable("the node does not answer"))?;
            let found = all.into_iter().find(|(found, _)| found == name.as_bytes());
            found.map(|(_, version)| version)
        } else {
            let cluster = Cluster::new(self.config.clone(), self.known.store());
            backup::fetch(&cluster, name.as_bytes()).map_err(Failure::unavailable)?
        };
        let message = format!("there is no database {name:?}");
        version.ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, message))
    }

    /// Returns whether everything that was acknowledged is here. A spare has no data, and a leader that runs C dqlite does
    /// not say which are the newest.
    fn is_newest(&self, name: &str) -> Result<bool, Failure> {
        let reader = self.readers.open(name);
        let reader = reader.map_err(|error| super::sql::refused(name, &error))?;
        let reader = reader.timeout(CONFIRM);
        match reader.for_each(PROBE, (), |_| Ok(())) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NoLeader => Ok(false),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            // The file is damaged. It is sent as it is.
            Err(error) if error.kind() == ErrorKind::Sql => Ok(true),
            Err(error) => Err(super::sql::refused(name, &error)),
        }
    }
}

impl Found {
    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Found::Pages(version) => file_pages(&version).try_for_each(|page| out.write_all(&page)),
            Found::Sql(pool, tables) => {
                let written = crate::sql::dump::write_dump(pool, &tables, out);
                written.map_err(|problem| io::Error::other(problem.to_string()))
            }
        }
    }
}
