//! An example web service with an embedded dq database. It runs on one machine, or on three with automatic failover.

mod web;

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use dq_server::dq_client::migrations;
use dq_server::{Database, Node, TlsConfig};
use futures_util::FutureExt;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// How long a shutdown waits for the requests in progress, in case a client has stalled.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// A note-taking service. To form a cluster, run it on three machines with the same --peers.
#[derive(Debug, Parser)]
struct Options {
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
    /// PEM files with this node's certificate, its private key and the cluster's CA certificate.
    #[arg(long, num_args = 3, value_names = ["CERT", "KEY", "CA"])]
    tls: Option<Vec<PathBuf>>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("info")).init();
    let options = Options::parse();

    let mut builder = Node::builder(&options.dir)
        .address(&options.address)
        .peers(options.peers);
    if let Some([cert, key, ca]) = options.tls.as_deref() {
        builder = builder.tls(TlsConfig::from_pem(cert, key, ca)?);
    }
    let node = builder.start_async().await?;
    // Wait until this node has joined the cluster and caught up.
    node.ready().await?;

    let db = node.database("notes")?;
    // Every node calls this at startup, but each migration is applied only once.
    db.migrate(&migrations!("migrations": "0001_note", "0002_search"))
        .await?;

    tokio::select! {
        served = serve(options.http, db) => served?,
        // A failed node does not recover. Exit with its error, so that a supervisor restarts the process.
        ended = node.stopped() => ended?,
    }
    // No request needs the node any more. If it leads, this hands over leadership.
    node.stop_async().await?;
    Ok(())
}

/// Serves HTTP until SIGTERM or Ctrl-C, and then finishes the requests in progress.
async fn serve(address: SocketAddr, db: Database) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let shutdown = shutdown.boxed().shared();

    let listener = TcpListener::bind(address).await?;
    log::info!("open http://{}", listener.local_addr()?);
    let service = axum::serve(listener, web::routes(db, shutdown.clone()));
    tokio::select! {
        served = service.with_graceful_shutdown(shutdown.clone()) => served?,
        () = shutdown.then(|()| tokio::time::sleep(DRAIN_TIMEOUT)) => {
            log::warn!("giving up on the requests that are still open");
        }
    }
    Ok(())
}
