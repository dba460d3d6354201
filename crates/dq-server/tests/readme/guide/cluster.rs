use dq_server::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Run this on three machines, each with its own address.
    let node = Node::builder(var("DQ_DIR")?)
        .address(var("DQ_ADDRESS")?)
        .peers(var("DQ_PEERS")?.split(','))
        .start_async()
        .await?;
    node.ready().await?;

    // Writes are sent to the leader, and return once a majority has them on disk.
    let db = node.database("notes")?;
    db.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
    db.execute("INSERT INTO note (text) VALUES (?)", ("first",)).await?;

    // Reads run in this process, even on a follower, and see every acknowledged write.
    let count: i64 = db.read().query_one("SELECT count(*) FROM note", ()).await?;
    println!("{count} notes");

    // A watch returns the current rows, and then again whenever a write on any node changes them.
    let mut latest = db.watch("SELECT text FROM note ORDER BY id DESC LIMIT 3", ())?;
    loop {
        tokio::select! {
            rows = latest.next::<String>() => println!("{rows:?}"),
            _ = tokio::signal::ctrl_c() => break,
            ended = node.stopped() => break ended?,
        }
    }

    node.stop_async().await?;
    Ok(())
}
