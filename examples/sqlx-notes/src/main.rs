//! A web service on sqlx, whose SQLite database is replicated to each of its instances.

mod web;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use clap::Parser;
use dq_backup::Backup;
use dq_server::{BindAddr, Node, TlsConfig};
use dq_sqlite::{Options, Reads};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

use web::App;

/// One group commit has at most one transaction of each connection, so more connections commit more.
const WRITERS: u32 = 16;
const READERS: u32 = 8;

/// An instance that freezes while it holds the write lock keeps it for about 3 s.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A note-taking service. To form a cluster, run it on three machines with the same --peers.
///
/// The variables are those that the Helm chart sets.
#[derive(Parser)]
struct Arguments {
    /// This node's data directory.
    #[arg(long, env = "DQ_DIR")]
    dir: PathBuf,
    /// The address that other nodes use to reach this one: HOST:PORT.
    #[arg(long, env = "DQ_ADDRESS")]
    address: String,
    /// The address that the node listens on, such as 0.0.0.0:9000 in a container. Default: --address.
    #[arg(long, env = "DQ_BIND", value_parser = BindAddr::parse)]
    bind: Option<BindAddr>,
    /// Addresses of all nodes, separated by commas.
    #[arg(long, env = "DQ_PEERS", value_delimiter = ',')]
    peers: Vec<String>,
    /// The address to serve HTTP on.
    #[arg(long, env = "DQ_HTTP")]
    http: SocketAddr,
    /// PEM files with this node's certificate, its private key and the cluster's CA certificate.
    /// Default: the node reads DQ_SECRET_FILE, DQ_SECRET or DQ_TLS_* by itself.
    #[arg(long, num_args = 3, value_names = ["CERT", "KEY", "CA"])]
    tls: Option<Vec<PathBuf>>,
    /// The SQLite file that the service has used so far. If it exists, it is loaded and moved aside.
    #[arg(long, default_value = "notes.db")]
    import: PathBuf,
    /// Back up every second, to a directory that all instances share, or to s3://BUCKET/PREFIX.
    #[arg(long, env = "DQ_BACKUP_TO")]
    backup_to: Option<String>,
    /// Encrypt the backups to these public keys from `age-keygen`, separated by commas.
    #[arg(
        long,
        env = "DQ_BACKUP_ENCRYPT_TO",
        requires = "backup_to",
        value_delimiter = ','
    )]
    backup_encrypt_to: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // dq logs what the node is waiting for, and the reason for every failed commit.
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let arguments = Arguments::parse();
    // This comes first, because process 1 of a container ignores a signal for which it has no handler.
    let mut shutdown = pin!(catch_signals()?);

    let mut builder = Node::builder(&arguments.dir).address(&arguments.address);
    if let Some(bind) = arguments.bind.clone() {
        builder = builder.bind(bind);
    }
    if let Some([cert, key, ca]) = arguments.tls.as_deref() {
        builder = builder.tls(TlsConfig::from_pem(cert, key, ca)?);
    }
    let node = builder.peers(&arguments.peers).start_async().await?;
    let backup = start_backup(&node, &arguments)?;

    // Without a majority, `open` waits for ever.
    let app = tokio::select! {
        app = open(&node, "dq", &arguments.import) => Some(app?),
        () = &mut shutdown => None,
    };
    if let Some(app) = app {
        tokio::select! {
            served = web::serve(arguments.http, app, shutdown) => served?,
            // A failed node does not recover. Exit with its error, so that a supervisor restarts the process.
            ended = node.stopped() => ended?,
        }
    }
    // If the node leads, this hands over leadership, and the backup stores the last changes.
    match backup {
        Some(backup) => backup.stop_node_async(node).await?,
        None => node.stop_async().await?,
    }
    Ok(())
}

/// Returns a future that completes at SIGTERM or Ctrl-C.
fn catch_signals() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn start_backup(node: &Node, arguments: &Arguments) -> Result<Option<Backup>, dq_backup::Error> {
    let Some(location) = &arguments.backup_to else {
        return Ok(None);
    };
    let mut settings = Backup::builder(location);
    for key in &arguments.backup_encrypt_to {
        settings = settings.encrypt_to(key);
    }
    settings.start(node).map(Some)
}

/// `vfs` names the node in this process, so tests that run several nodes give each its own.
async fn open(node: &Node, vfs: &str, old_file: &Path) -> Result<App, Box<dyn Error>> {
    node.ready().await?;
    Options::new()
        .strict_returning(true) // refuse statements whose failed commit a driver would ignore
        .group_commit(true) // concurrent writers share a round trip
        .immediate(true) // a transaction that reads before it writes waits instead of failing
        .reads(Reads::Local) // no round trip, because each request catches up first
        .register_as(node, vfs)?;
    // Whatever the options above, the migrator needs `immediate`: other instances write while it runs.
    let migrator_vfs = format!("{vfs}-immediate");
    (Options::new().immediate(true)).register_as(node, &migrator_vfs)?;

    // With a pool of their own, reads never take the write lock, and never queue behind waiting writers.
    let url: SqliteConnectOptions = format!("sqlite:notes?vfs={vfs}").parse()?;
    let url = url.busy_timeout(BUSY_TIMEOUT);
    let pool = |size| SqlitePoolOptions::new().max_connections(size);
    let writers = pool(WRITERS).connect_lazy_with(url.clone());
    let readers = pool(READERS).connect_lazy_with(url.clone().read_only(true));

    // Instances may start at once. These two calls block, so they run on a thread where they cannot delay a shutdown.
    let (handle, old_file) = (node.clone(), old_file.to_owned());
    let guard = spawn_blocking(move || {
        let guard = dq_sqlite::lock(&handle, "migrations")?;
        dq_sqlite::import_if_present(&handle, "notes", old_file).map(|_| guard)
    });
    let guard = guard.await??;
    let migrator = pool(1).connect_with(url.vfs(migrator_vfs)).await?;
    // During a deploy, this release may restart after the next one has added migrations.
    sqlx::migrate!()
        .set_ignore_missing(true)
        .run(&migrator)
        .await?;
    migrator.close().await;
    drop(guard);

    Ok(App {
        node: node.clone(),
        writers,
        readers,
    })
}
