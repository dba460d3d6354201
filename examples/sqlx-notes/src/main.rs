//! Stores each line of its input as a note, and prints all notes.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use dq_server::Node;
use dq_sqlite::{Options, Reads};
use sqlx::SqlitePool;
use sqlx::migrate::Migrator;
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

/// One group commit has at most one transaction of each connection, so more connections commit more.
const WRITERS: u32 = 16;
const READERS: u32 = 8;

/// An instance that freezes while it holds the write lock keeps it for about 3 s.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // dq logs every failed commit, including those that a driver ignores.
    // The node's warnings say what it is waiting for, such as a peer that has not started.
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<String> = std::env::args().collect();
    let [_, dir, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: sqlx-notes DIR ADDRESS [PEER...]".into());
    };
    let builder = Node::builder(dir).address(address).peers(peers);
    let node = builder.start_async().await?;
    node.ready().await?;
    Options::new()
        .group_commit(true) // concurrent writers share a round trip
        .immediate(true) // a transaction that reads before it writes waits instead of failing
        .reads(Reads::Local) // no round trip, but other instances' writes arrive a moment later
        .register(&node)?;

    // From here on, this is an ordinary sqlx program. With a pool of their own, reads never queue behind waiting writers.
    let url: SqliteConnectOptions = "sqlite:notes?vfs=dq".parse()?;
    let pool = |size| SqlitePoolOptions::new().max_connections(size);
    let writers = pool(WRITERS).connect_lazy_with(url.clone().busy_timeout(BUSY_TIMEOUT));
    let readers = pool(READERS).connect_lazy_with(url.read_only(true));
    migrate(&writers).await?;

    eprintln!("Type a note and press Enter. Ctrl-D quits.");
    for line in std::io::stdin().lines() {
        eprintln!("Stored note {}.", add_note(&writers, &line?).await?);
        let select = sqlx::query_as("SELECT id, text FROM note ORDER BY id");
        let notes: Vec<(i64, String)> = select.fetch_all(&readers).await?;
        println!("{notes:?}");
    }

    writers.close().await;
    readers.close().await;
    Ok(node.stop_async().await?)
}

async fn migrate(writers: &SqlitePool) -> Result<(), Box<dyn Error>> {
    let migrations = Path::new(env!("CARGO_MANIFEST_DIR")).join("migrations");
    let mut migrator = Migrator::new(migrations).await?;
    // During a deploy, this release may restart after the next one has added migrations.
    migrator.set_ignore_missing(true);
    // sqlx takes no lock for migrations on SQLite, and several instances may start at once.
    let mut transaction = writers.begin_with("BEGIN IMMEDIATE").await?;
    migrator.run(&mut transaction).await?;
    Ok(transaction.commit().await?)
}

async fn add_note(writers: &SqlitePool, text: &str) -> sqlx::Result<i64> {
    // Outside a transaction, `fetch_one` would return the id even if the commit then failed.
    let mut transaction = writers.begin().await?;
    let insert = sqlx::query_scalar("INSERT INTO note (text) VALUES (?) RETURNING id");
    let id = insert.bind(text).fetch_one(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(id)
}
