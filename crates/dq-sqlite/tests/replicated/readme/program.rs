use std::time::Duration;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = dq_server::Node::builder(var("DQ_DIR")?).address(var("DQ_ADDRESS")?).start()?;
    node.wait_ready(Duration::from_secs(600))?;
    dq_sqlite::register(&node)?;

    let db = rusqlite::Connection::open("file:notes?vfs=dq")?;
    db.execute("CREATE TABLE IF NOT EXISTS note (text TEXT)", ())?;
    db.execute("INSERT INTO note VALUES (?)", ["hello"])?; // returns once a majority has it on disk
    let count: i64 = db.query_row("SELECT count(*) FROM note", (), |row| row.get(0))?;
    println!("notes: {count}"); // one more after each run

    node.stop()?;
    Ok(())
}
