//! Whole databases: `/db/backup` and `/db/load`.
//!
//! ```text
//!   this node's data, if it is current ─▶ pages ─┐
//!   or else the leader's ───────────────▶ pages ─┼─▶ streamed response
//!   the leader ─────────────────────▶ fmt=sql ───┘
//!
//!   body ─▶ temporary file ─▶ one transaction on the leader      (load.rs)
//! ```

mod load;

use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::sync::Arc;
use std::time::Duration;

use dq_backup::internals::{Download, file_pages};
use dq_client::{Cluster, Config, ErrorKind, Pool};
use dq_server::Node;
use dq_server::internals::{Meter, Readers};
use dq_vfs::{PAGE_SIZE, Version, Vfs};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::Either;
use hyper::StatusCode;
use hyper::header::CONTENT_LENGTH;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;

use super::auth::{Access, Level};
use super::client::Client;
use super::parameters::Parameters;
use super::quota::FairSemaphore;
use super::response::{Failure, HttpResponse, with_content};
use super::stream::Stream;
use crate::backup::dump;
use crate::sqlite_file::SqliteFile;

/// Maximum concurrent downloads. Others wait.
const SENT_MAX: usize = 4;

/// Threads needed: one per download, and one for a load.
pub(super) const THREADS_MAX: usize = SENT_MAX + 1;

/// Timeout for confirming that this node's data is current.
const CONFIRM: Duration = Duration::from_secs(2);

/// A read that is never forwarded to the leader, so that success proves this node to be current.
const PROBE: &str = "PRAGMA user_version";

/// Returns 0 for a database that nothing was ever written to.
const IS_WRITTEN: &str = "SELECT schema_version OR user_version OR application_id OR EXISTS (SELECT 1 FROM sqlite_schema) \
    FROM pragma_schema_version, pragma_user_version, pragma_application_id";

/// Serves downloads and uploads of databases.
pub(super) struct Databases {
    source: Source,
    sent: FairSemaphore,
    /// One database is loaded at a time.
    loaded: Arc<Semaphore>,
    statement_timeout: Duration,
}

/// Where databases can be read from.
#[derive(Clone)]
struct Source {
    config: Config,
    readers: Readers,
    meter: Meter,
}

/// A database that is about to be sent.
enum Found {
    Pages(String, Version),
    /// The pages that the leader is sending.
    Relayed(Download),
    Sql(Pool, Vec<String>),
    /// Content that has been written out, and its size.
    Spooled(File, u64),
    Gzip(Box<Found>),
}

impl Databases {
    /// `config` is that of a client of the cluster.
    pub(super) fn new(config: Config, node: &Node, statement_timeout: Duration) -> Databases {
        let source = Source {
            config: config.request_timeout(None),
            readers: node.readers().clone(),
            meter: node.meter().clone(),
        };
        Databases {
            source,
            sent: FairSemaphore::new(SENT_MAX),
            loaded: Arc::new(Semaphore::new(1)),
            statement_timeout,
        }
    }

    /// Sends a database as an SQLite file or, with `fmt=sql`, as SQL. The client can always detect a truncated
    /// response.
    pub(super) async fn send(
        &self,
        parameters: &Parameters,
        version: hyper::Version,
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let name = access.database().to_owned();
        let format = parameters.get("fmt").unwrap_or_default();
        let is_sql = format.eq_ignore_ascii_case("sql");
        let (vacuum, compress) = (parameters.has("vacuum"), parameters.has("compress"));
        let newest = !parameters.has("noleader");
        let tables = parameters.get("tables").unwrap_or_default().split(',');
        let tables = tables.map(str::trim).filter(|table| !table.is_empty());
        let tables: Vec<String> = tables.map(str::to_owned).collect();
        if parameters.get("tables").is_some() && (tables.is_empty() || !is_sql) {
            return Err(Failure::bad(
                "`tables` needs fmt=sql and at least one name: leave it out to get the whole database",
            ));
        }
        let held = (self.sent.acquire(client.address()).await, client.keep());
        let mut source = self.source.clone();
        // A leader that cannot restrict a session still serves an administrator.
        if access.level() != Level::Admin {
            source.config = Level::Read.restrict(&source.config, &name);
        }
        let ((out, content), (ready, found)) = (Stream::new(), oneshot::channel());
        spawn_blocking(move || {
            let _held = held;
            let mut found = if is_sql {
                source.tables(&name, tables)
            } else if vacuum {
                source.pages(&name, newest).and_then(vacuumed)
            } else {
                source.pages(&name, newest)
            };
            if compress {
                found = found.map(|plain| Found::Gzip(Box::new(plain)));
            }
            // HTTP/1.0, which proxies use, has no chunked encoding, so only a length can reveal truncation.
            if version == hyper::Version::HTTP_10 && (is_sql || compress) {
                found = found.and_then(Found::spool);
            }
            let (size, found) = match found {
                Ok(found) => (Ok(found.size()), Some(found)),
                Err(failure) => (Err(failure), None),
            };
            // The client may be gone.
            if let (Ok(()), Some(found)) = (ready.send(size), found) {
                out.fill(|out| found.write(out));
            }
        });
        let size = found.await.map_err(Failure::internal)??;
        let content_type = if is_sql && !compress {
            "application/sql"
        } else {
            "application/octet-stream"
        };
        let mut response = with_content(content_type, "");
        if let Some(size) = size {
            response.headers_mut().insert(CONTENT_LENGTH, size.into());
        }
        Ok(response.map(|_| Either::Right(content)))
    }
}

impl Source {
    /// Returns a pool for a database, which connects to the leader when it is used.
    fn lazy_pool(&self, database: &str) -> Pool {
        let config = self.config.clone();
        self.readers.pools().pool(config, database.as_bytes())
    }

    /// Finds a database and these of its tables, for a dump.
    fn tables(&self, database: &str, tables: Vec<String>) -> Result<Found, Failure> {
        let pool = self.lazy_pool(database);
        let number = |sql: &str, names: &[&str]| {
            let number = pool.query_one::<i64>(sql, names);
            number.map_err(|error| super::sql::refused(database, &error))
        };
        // Opening a name creates an empty database.
        if number(IS_WRITTEN, &[])? == 0 {
            return Err(not_found("database", database));
        }
        for table in &tables {
            let sql = "SELECT count(*) FROM sqlite_schema WHERE name = ? COLLATE NOCASE";
            if number(sql, &[table])? == 0 {
                return Err(not_found("table", table));
            }
        }
        Ok(Found::Sql(pool, tables))
    }

    /// Finds the committed version of a database: the newest one, or the local one.
    fn pages(&self, name: &str, newest: bool) -> Result<Found, Failure> {
        let is_here = !newest || self.is_newest(name)?;
        let found = if is_here {
            let all = self.meter.databases();
            let all = all.ok_or_else(|| Failure::unavailable("the node is not responding"))?;
            let found = all.into_iter().find(|(found, _)| found == name.as_bytes());
            // Once the response has begun, it cannot name the page.
            if let Some((_, version)) = found.as_ref().filter(|_| self.meter.has_damaged_pages())
                && let Some(Err(page)) = version.scan(name.as_bytes()).find(Result::is_err)
            {
                return Err(Failure::unavailable(page.to_string()));
            }
            found.map(|(_, version)| Found::Pages(name.to_owned(), version))
        } else {
            self.leaders_pages(name).map_err(Failure::unavailable)?
        };
        found.ok_or_else(|| not_found("database", name))
    }

    fn leaders_pages(&self, name: &str) -> crate::Result<Option<Found>> {
        let cluster = Cluster::new(self.config.clone(), self.readers.members());
        let runs_dq = cluster.status_at(&cluster.leader()?.address)?.is_some();
        Ok(match Download::start(&cluster, name.as_bytes())? {
            // The leader keeps old pages only up to a limit, so it must not wait for a slow client unless there is no space.
            Some(download) if runs_dq => match Found::Relayed(download).spool() {
                Ok(spooled) => Some(spooled),
                Err(_) => Download::start(&cluster, name.as_bytes())?.map(Found::Relayed),
            },
            // C dqlite may follow the pages with a WAL that changes them.
            Some(download) => download
                .into_version()?
                .map(|version| Found::Pages(name.to_owned(), version)),
            None => None,
        })
    }

    /// Returns whether this node has every acknowledged write. A spare has no data, and a C dqlite leader cannot
    /// confirm it.
    fn is_newest(&self, name: &str) -> Result<bool, Failure> {
        let reader = self.readers.open(name);
        let reader = reader.map_err(|error| super::sql::refused(name, &error))?;
        let reader = reader.timeout(CONFIRM);
        match reader.for_each(PROBE, (), |_| Ok(())) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NoLeader => Ok(false),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            // The database is corrupt, and is sent as it is.
            Err(error) if error.kind() == ErrorKind::Sql => Ok(true),
            Err(error) => Err(super::sql::refused(name, &error)),
        }
    }
}

/// Returns a copy of a database without free pages or remains of deleted rows.
fn vacuumed(pages: Found) -> Result<Found, Failure> {
    let write = || {
        let (original, mut file) = load::temporary()?;
        pages.write(&mut file)?;
        let path = original.path.with_file_name("vacuumed");
        SqliteFile::open(&Vfs::register()?, &original.path)?.vacuum_into(&path)?;
        crate::Result::<_>::Ok(Found::Spooled(File::open(&path)?, path.metadata()?.len()))
    };
    write().map_err(|error| {
        Failure::unavailable(format!(
            "cannot vacuum the backup in TMPDIR: {error}: leave out `vacuum`"
        ))
    })
}

fn not_found(kind: &str, name: &str) -> Failure {
    Failure::new(
        StatusCode::NOT_FOUND,
        format!("there is no {kind} {name:?}"),
    )
}

impl Found {
    /// Returns the size in bytes, if it is known beforehand.
    fn size(&self) -> Option<u64> {
        match self {
            Found::Pages(_, version) => Some(u64::from(version.page_count()) * PAGE_SIZE as u64),
            Found::Relayed(download) => Some(download.page_count * PAGE_SIZE as u64),
            Found::Sql(..) | Found::Gzip(_) => None,
            Found::Spooled(_, size) => Some(*size),
        }
    }

    /// Writes the content to a temporary file, which is then unlinked.
    fn spool(self) -> Result<Found, Failure> {
        let write = || {
            let (_name, file) = load::temporary()?;
            let mut out = BufWriter::new(file);
            self.write(&mut out)?;
            let mut file = out.into_inner()?;
            let size = file.stream_position()?;
            file.rewind()?;
            io::Result::Ok(Found::Spooled(file, size))
        };
        write().map_err(|error| Failure::unavailable(format!("cannot write the dump: {error}")))
    }

    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Found::Pages(name, version) => {
                file_pages(name.as_bytes(), &version).try_for_each(|page| out.write_all(&page?))
            }
            Found::Relayed(download) => download.relay(out),
            Found::Spooled(mut file, _) => io::copy(&mut file, out).map(drop),
            Found::Gzip(plain) => {
                // A dump writes single values, and each write to the encoder is expensive.
                let mut out = BufWriter::new(GzEncoder::new(out, Compression::fast()));
                plain.write(&mut out)?;
                out.into_inner()?.try_finish()
            }
            Found::Sql(pool, tables) => {
                dump::write_tables(&pool, &tables, out).map_err(|error| match error {
                    dump::Error::Query(error) => io::Error::other(error),
                    dump::Error::Output(error) => error,
                })
            }
        }
    }
}
