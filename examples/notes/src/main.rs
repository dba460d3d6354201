//! An example web service with an embedded dq database. It runs on one machine, or on three with automatic failover.

mod digest;
mod web;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use dq_server::dq_client::migrations;
use dq_server::{BindAddr, Database, Node, TlsConfig};
use futures_util::FutureExt;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use web::Shutdown;

/// How long a shutdown waits for the requests in progress, in case a client has stalled.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

const DIGEST_PERIOD: Duration = Duration::from_secs(60);

/// A note-taking service. To form a cluster, run it on three machines with the same --peers.
///
/// The variables are those that the Helm chart sets.
#[derive(Debug, Parser)]
struct Options {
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
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("info")).init();
    let options = Options::parse();

    // This comes first, because process 1 of a container ignores a signal for which it has no handler.
    let shutdown = catch_signals()?;

    let mut builder = Node::builder(&options.dir)
        .address(&options.address)
        .peers(&options.peers);
    if let Some(bind) = options.bind.clone() {
        builder = builder.bind(bind);
    }
    if let Some([cert, key, ca]) = options.tls.as_deref() {
        builder = builder.tls(TlsConfig::from_pem(cert, key, ca)?);
    }
    let node = builder.start_async().await?;

    // Without a majority, `open` waits for ever.
    let db = tokio::select! {
        db = open(&node) => Some(db?),
        () = shutdown.clone() => None,
    };
    if let Some(db) = db {
        tokio::spawn(digest::run(node.clone(), DIGEST_PERIOD));
        tokio::select! {
            served = serve(options.http, node.clone(), db, shutdown) => served?,
            // A failed node does not recover. Exit with its error, so that a supervisor restarts the process.
            ended = node.stopped() => ended?,
        }
    }
    // No request needs the node any more. This hands over its leadership and its lease, if it has them.
    node.stop_async().await?;
    Ok(())
}

/// Returns a future that completes at SIGTERM or Ctrl-C.
fn catch_signals() -> io::Result<Shutdown> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    Ok(shutdown.boxed().shared())
}

async fn open(node: &Node) -> Result<Database, Box<dyn Error>> {
    // Wait until this node has joined the cluster and caught up.
    node.ready().await?;
    let db = node.database("notes")?;
    // Every node calls this at startup, but each migration is applied only once.
    db.migrate(&migrations!("migrations": "0001_note", "0002_search", "0003_digest"))
        .await?;
    Ok(db)
}

/// Serves HTTP until the shutdown begins, and then finishes the requests in progress.
async fn serve(
    address: SocketAddr,
    node: Node,
    db: Database,
    shutdown: Shutdown,
) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    log::info!("open http://{}", listener.local_addr()?);
    let routes = web::routes(db, shutdown.clone()).merge(web::monitoring(node));
    let service = axum::serve(listener, routes);
    tokio::select! {
        served = service.with_graceful_shutdown(shutdown.clone()) => served?,
        () = shutdown.then(|()| tokio::time::sleep(DRAIN_TIMEOUT)) => {
            log::warn!("giving up on the requests that are still open");
        }
    }
    Ok(())
}
