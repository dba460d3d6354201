{
dq_sqlite::Options::new().group_commit(true).immediate(true).register(&node)?;
let db = rusqlite::Connection::open("file:notes?vfs=dq")?; // on the leader or on a follower
db.execute("CREATE TABLE IF NOT EXISTS note (text TEXT)", ())?;
db.execute("INSERT INTO note VALUES (?)", ("hello",))?; // returns once a quorum has it on disk
}
