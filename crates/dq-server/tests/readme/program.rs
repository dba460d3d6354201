use dq_server::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder(var("DQ_DIR")?).address(var("DQ_ADDRESS")?).start_async().await?;
    node.ready().await?;

    let db = node.database("notes")?;
    db.execute("CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ()).await?;
    db.execute("INSERT INTO note (text) VALUES (?)", ("hello",)).await?;

    let notes: Vec<(i64, String)> = db.read().query("SELECT id, text FROM note", ()).await?;
    println!("{notes:?}"); // [(1, "hello")]

    node.stop_async().await?;
    Ok(())
}
