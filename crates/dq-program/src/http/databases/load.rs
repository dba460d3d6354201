//! `/db/load`: a database from an SQLite file, or SQL, either of which may be gzipped. All of it is one transaction.
//!
//! A load may be far larger than a request, so its transaction spans many round trips to the leader. If this node
//! hangs between two of them, the leader ends the transaction after a few seconds.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dq_client::internals::batch::{self, Encoded};
use dq_client::{Connection, ErrorKind, Pool, Session};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use indicatif::ProgressBar;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Databases;
use crate::http::auth::Access;
use crate::http::client::{Client, STOPPING};
use crate::http::response::{Failure, HttpResponse, json};
use crate::http::sql::{CloseOnDrop, refused};
use crate::load::input::{Input, is_database};
use crate::load::{Options, Scratch, Source, run_sql};
use crate::{Result, gzip};

/// Maximum bytes of an upload, before and after decompression.
const BYTES_MAX: u64 = 1 << 30;

/// Maximum bytes that a script may build in `TMPDIR`.
const SCRATCH_MAX: u64 = 4 * BYTES_MAX;

/// Bytes per write to the temporary file.
const PART: usize = 1 << 20;

/// Timeout for receiving that many bytes.
const PART_TIME: Duration = Duration::from_secs(30);

/// How long a stopping node waits for the outcome of a load that it has cancelled.
const CANCEL_TIME: Duration = Duration::from_secs(1);

impl Databases {
    /// Replaces a database with an SQLite file, or runs an SQL script on it. The session is not restricted, since
    /// a user who may replace a database may do anything to it.
    pub(in crate::http) async fn load(
        &self,
        body: Incoming,
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        if body.size_hint().lower() > BYTES_MAX {
            return Err(too_large());
        }
        let name = access.database().to_owned();
        let Ok(permit) = self.loaded.clone().try_acquire_owned() else {
            return Err(Failure::unavailable("another database is being loaded"));
        };
        let received = client.until_stopped(receive(body)).await??;
        client.request_received();
        // The permit stays with the thread, which continues even if the client leaves.
        let plain = spawn_blocking(move || {
            let scratch = Scratch::create(SCRATCH_MAX).map_err(Failure::unavailable)?;
            decompress(received).map(|file| (file, scratch, permit))
        });
        let (received, mut scratch, permit) = client
            .until_stopped(plain)
            .await?
            .map_err(Failure::internal)??;
        scratch.timeout = self.statement_timeout;
        let pool = self.source.lazy_pool(&name);
        let connection = client.until_stopped(connect(&pool)).await?;
        let mut connection = connection.map_err(|error| refused(&name, &error))?;
        // If the client leaves before the commit, nothing is loaded.
        let guard = (
            CloseOnDrop(connection.interrupt_handle()),
            EndOnDrop(scratch.interrupt_handle()),
        );
        let mut loaded = spawn_blocking(move || {
            let _permit = permit;
            let loaded = load_any(&received.path, scratch, &mut connection);
            // The load's settings must not reach the connection's next user.
            connection.close();
            loaded.map_err(|error| match error.downcast_ref::<dq_client::Error>() {
                Some(error) if error.kind() == ErrorKind::Sql => {
                    Failure::bad(format!("{error}; nothing was loaded"))
                }
                // The transaction could not begin, and may at the next attempt.
                Some(error) => Failure::unavailable(format!("{error}; nothing was loaded")),
                None => Failure::bad(error),
            })
        });
        let results = if let Ok(loaded) = client.until_stopped(&mut loaded).await {
            loaded.map_err(Failure::internal)??
        } else {
            drop(guard);
            // Only the thread knows whether it has sent the COMMIT.
            let stopped = |outcome: &str| Failure::unavailable(format!("{STOPPING}: {outcome}"));
            match timeout(CANCEL_TIME, loaded).await {
                Ok(Ok(loaded)) => loaded.map_err(|failure| stopped(failure.message()))?,
                _ => {
                    return Err(stopped(
                        "it may have been loaded all the same, and if so, all of it",
                    ));
                }
            }
        };
        Ok(json(results))
    }
}

/// Returns a session with the leader that has a short idle transaction timeout, if the leader knows batches.
async fn connect(pool: &Pool) -> dq_client::Result<Connection> {
    let options = dq_wire::batch::Options {
        short_idle_timeout: true,
        ..Default::default()
    };
    let empty = Arc::new(Encoded {
        body: options.begin(),
        read_only: false,
    });
    let (connection, _) = batch::run(batch::get(pool).await?, &empty).await?;
    Ok(connection)
}

/// Writes a body to a temporary file.
async fn receive(mut body: Incoming) -> Result<Input, Failure> {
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
        left = left.checked_sub(part.len() as u64).ok_or_else(too_large)?;
        let written = spawn_blocking(move || file.write_all(&part).map(|()| file)).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        file = written.map_err(of_disk)?;
    }
}

/// Decompresses a gzipped upload. Doing that first verifies its checksum before other writers have to wait.
fn decompress(mut file: Input) -> Result<Input, Failure> {
    if !gzip::is_gzip(&file.path) {
        return Ok(file);
    }
    let plain = file.path.with_file_name("decompressed");
    match gzip::decompress(&file.path, &plain, BYTES_MAX + 1) {
        Ok(..=BYTES_MAX) => {
            file.path = plain;
            Ok(file)
        }
        Ok(_) => Err(too_large()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(Failure::bad(format!("{error}; nothing was loaded")))
        }
        Err(error) => Err(of_disk(error)),
    }
}

fn too_large() -> Failure {
    let message = format!("more than {} GiB: use `dq-server restore`", BYTES_MAX >> 30);
    Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}

fn of_disk(error: io::Error) -> Failure {
    let directory = std::env::temp_dir();
    Failure::unavailable(format!("cannot write to {}: {error}", directory.display()))
}

/// Creates a file to write and read.
pub(super) fn temporary() -> io::Result<(Input, File)> {
    let received = Input::temporary().map_err(|error| io::Error::other(error.to_string()))?;
    let file = File::create_new(&received.path)?;
    Ok((received, file))
}

/// Stops the SQL that runs on a scratch file.
struct EndOnDrop(dq_vfs::InterruptHandle);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Returns the body of the response.
fn load_any(path: &Path, scratch: Scratch, session: &mut Session) -> Result<String> {
    if !is_database(path)? {
        run_sql(path, Ok(scratch), session, false)?;
        return Ok(r#"{"results":[{}]}"#.to_owned());
    }
    let source = Source::of_file(path).map_err(|error| format!("{error}; nothing was replaced"))?;
    let options = Options {
        replace: true,
        ..Options::default()
    };
    source.load(session, options, &ProgressBar::hidden())?;
    let mut body = serde_json::json!({ "results": [] });
    if let Some(warning) = source.warning() {
        body["warning"] = warning.into();
    }
    Ok(body.to_string())
}
