use std::time::Duration;

use dq_server::Node;
use dq_server::dq_client::Result;

fn count_visit(node: &Node) -> Result<i64> {
    node.wait_ready(Duration::from_secs(60))?;
    // In a service, create the pool and the reader once and keep them.
    let (pool, reader) = (node.pool("visits"), node.reader("visits")?);
    pool.execute("CREATE TABLE IF NOT EXISTS visit (time TEXT)", ())?;
    pool.execute("INSERT INTO visit VALUES (datetime('now'))", ())?;
    reader.query_one("SELECT count(*) FROM visit", ())
}
