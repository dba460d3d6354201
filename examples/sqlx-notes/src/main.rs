//! Stores each line of its input as a note, and prints all notes.

use std::error::Error;
use std::path::Path;

use dq_server::Node;
use sqlx::SqlitePool;
use sqlx::migrate::Migrator;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, dir, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: sqlx-notes DIR ADDRESS [PEER...]".into());
    };
    let builder = Node::builder(dir).address(address).peers(peers);
    let node = builder.start_async().await?;
    node.ready().await?;
    dq_sqlite::register(&node)?;

    // From here on, this is an ordinary sqlx program.
    let pool = SqlitePool::connect("sqlite:notes?vfs=dq").await?;

    // sqlx takes no lock for migrations on SQLite, and several nodes may start at once.
    let mut transaction = pool.begin_with("BEGIN IMMEDIATE").await?;
    let migrations = Path::new(env!("CARGO_MANIFEST_DIR")).join("migrations");
    let migrator = Migrator::new(migrations).await?;
    migrator.run(&mut transaction).await?;
    transaction.commit().await?;

    eprintln!("Type a note and press Enter. Ctrl-D quits.");
    for line in std::io::stdin().lines() {
        let insert = sqlx::query("INSERT INTO note (text) VALUES (?)").bind(line?);
        insert.execute(&pool).await?;

        let select = sqlx::query_as("SELECT id, text FROM note ORDER BY id");
        let notes: Vec<(i64, String)> = select.fetch_all(&pool).await?;
        println!("{notes:?}");
    }

    pool.close().await;
    Ok(node.stop_async().await?)
}
