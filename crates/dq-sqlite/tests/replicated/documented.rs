{
let node = dq_server::Node::builder(dir).address(address).peers(peers).start()?;
node.wait_ready(Duration::from_secs(600))?;
let options = dq_sqlite::Options::new();
options.register(&node)?;
options.immediate(true).register_as(&node, "dq-immediate")?; // to migrate while other instances write

let guard = dq_sqlite::lock(&node, "migrations")?; // one instance at a time
dq_sqlite::import(&node, "notes", old_file)?; // loads your SQLite file at the first start
migrate(&mut rusqlite::Connection::open("file:notes?vfs=dq-immediate")?)?; // your migrator, unchanged
drop(guard);

let db = rusqlite::Connection::open("file:notes?vfs=dq")?; // sqlx: "sqlite:notes?vfs=dq"
db.execute("INSERT INTO note VALUES (?)", ("hello",))?; // returns once a majority has it on disk
node
}
