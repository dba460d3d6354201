use dq_server::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The same on three machines, but for the address.
    let node = Node::builder(var("DQ_DIR")?)
        .address(var("DQ_ADDRESS")?)
        .peers(var("DQ_PEERS")?.split(','))
        .start_async()
        .await?;
    node.ready().await?;

    // Writes go to the leader, wherever it is, and are acknowledged when a majority has them on disk.
    let db = node.database("notes")?;
    db.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
    db.execute("INSERT INTO note (text) VALUES (?)", ("first",)).await?;

    // Reads take place in this process, on each node, and see every acknowledged write.
    let count: i64 = db.read().query_one("SELECT count(*) FROM note", ()).await?;
    println!("{count} notes");

    // Rows that are shown come again whenever a write, on whichever node, has changed them.
    let mut latest = db.watch("SELECT text FROM note ORDER BY id DESC LIMIT 3", ())?;
    while !node.is_finished() {
        tokio::select! {
            rows = latest.next::<String>() => println!("{rows:?}"),
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    node.stop_async().await?;
    Ok(())
}
