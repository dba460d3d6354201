use dq_client::{FromRow, MemStore, Pool};

fn main() -> dq_client::Result<()> {
    // A comma-separated list of members. One reachable voter is enough.
    let members = std::env::var("DQ_SERVER").unwrap_or("127.0.0.1:9001".to_owned());
    let db = Pool::connect(MemStore::new(members.split(',')), "app")?;
    db.execute(
        "CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)",
        (),
    )?;
    db.execute("INSERT INTO note (text) VALUES (?)", ("from Rust",))?;
    let notes: Vec<(i64, String)> = db.query("SELECT id, text FROM note", (), FromRow::from_row)?;
    println!("{notes:?}");
    Ok(())
}
