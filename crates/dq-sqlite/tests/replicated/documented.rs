{
let node = dq_server::Node::builder(dir).address(address).peers(peers).start()?;
node.wait_ready(Duration::from_secs(600))?;
dq_sqlite::Options::new().strict_returning(true).register(&node)?;

let guard = dq_sqlite::lock(&node, "migrations")?; // one instance at a time
dq_sqlite::import(&node, "notes", old_file)?; // loads your SQLite file once, if it exists
let mut db = rusqlite::Connection::open("file:notes?vfs=dq")?; // sqlx: "sqlite:notes?vfs=dq"
migrate(&mut db)?; // your migrator, unchanged
drop(guard);

db.execute("INSERT INTO note VALUES (?)", ("hello",))?; // returns once a quorum has it on disk
node
}
