//! A web service on sqlx, whose SQLite database is replicated to each of its instances.

mod web;

use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use dq_backup::Backup;
use dq_server::Node;
use dq_sqlite::{Options, Reads};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

use web::App;

/// One group commit has at most one transaction of each connection, so more connections commit more.
const WRITERS: u32 = 16;
const READERS: u32 = 8;

/// An instance that freezes while it holds the write lock keeps it for about 3 s.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A note-taking service. To form a cluster, run it on three machines with the same --peers.
#[derive(Parser)]
struct Arguments {
    /// This node's data directory.
    #[arg(long)]
    dir: PathBuf,
    /// The address that other nodes use to reach this one: HOST:PORT.
    #[arg(long)]
    address: String,
    /// Addresses of all nodes, separated by commas.
    #[arg(long, value_delimiter = ',')]
    peers: Vec<String>,
    /// The address to serve HTTP on.
    #[arg(long)]
    http: SocketAddr,
    /// The SQLite file that the service has used so far. If it exists, it is loaded and moved aside.
    #[arg(long, default_value = "notes.db")]
    import: PathBuf,
    /// Back up every second, to a directory that all instances share, or to s3://BUCKET/PREFIX.
    #[arg(long)]
    backup_to: Option<String>,
    /// Encrypt the backups to this public key from `age-keygen`.
    #[arg(long, requires = "backup_to")]
    backup_encrypt_to: Option<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // dq logs what the node is waiting for, and the reason for every failed commit.
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let arguments = Arguments::parse();
    let builder = Node::builder(&arguments.dir).address(&arguments.address);
    let node = builder.peers(&arguments.peers).start_async().await?;
    let backup = start_backup(&node, &arguments)?;
    node.ready().await?;

    let app = open(&node, &arguments.import).await?;
    tokio::select! {
        served = web::serve(arguments.http, app) => served?,
        // A failed node does not recover. Exit with its error, so that a supervisor restarts the process.
        ended = node.stopped() => ended?,
    }
    // If the node leads, this hands over leadership, and the backup stores the last changes.
    match backup {
        Some(backup) => backup.stop_node_async(node).await?,
        None => node.stop_async().await?,
    }
    Ok(())
}

fn start_backup(node: &Node, arguments: &Arguments) -> Result<Option<Backup>, dq_backup::Error> {
    let Some(location) = &arguments.backup_to else {
        return Ok(None);
    };
    let mut settings = Backup::builder(location).changes_every(Duration::from_secs(1));
    if let Some(key) = &arguments.backup_encrypt_to {
        settings = settings.encrypt_to(key);
    }
    settings.start(node).map(Some)
}

async fn open(node: &Node, old_file: &Path) -> Result<App, Box<dyn Error>> {
    Options::new()
        .strict_returning(true) // refuse statements whose failed commit a driver would ignore
        .group_commit(true) // concurrent writers share a round trip
        .immediate(true) // a transaction that reads before it writes waits instead of failing
        .reads(Reads::Local) // no round trip, because each request catches up first
        .register(node)?;
    // Whatever the options above, the migrator needs `immediate`: other instances write while it runs.
    (Options::new().immediate(true)).register_as(node, "dq-immediate")?;

    // With a pool of their own, reads never take the write lock, and never queue behind waiting writers.
    let url: SqliteConnectOptions = "sqlite:notes?vfs=dq".parse()?;
    let url = url.busy_timeout(BUSY_TIMEOUT);
    let pool = |size| SqlitePoolOptions::new().max_connections(size);
    let writers = pool(WRITERS).connect_lazy_with(url.clone());
    let readers = pool(READERS).connect_lazy_with(url.clone().read_only(true));

    // Instances may start at once. These two calls block, which does no harm before the service is up.
    let guard = dq_sqlite::lock(node, "migrations")?;
    dq_sqlite::import(node, "notes", old_file)?;
    let migrator = pool(1).connect_with(url.vfs("dq-immediate")).await?;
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
