//! Measures tasks that write and read on the leader of three nodes in this process, for `scripts/bench peers`.

mod load;

use dq_client::{Cluster, Config, MemStore, Role};
use dq_server::Node;

#[tokio::main]
async fn main() -> load::Result<()> {
    let (dir, duration) = load::arguments()?;
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::builder(format!("{dir}/{id}")).id(id);
        nodes.push(node.address(load::free_address()?).start_async().await?);
    }
    let cluster = Cluster::new(Config::new(), MemStore::new([nodes[0].address()]));
    for node in &nodes[1..] {
        cluster.add(node.id(), node.address(), Role::Voter)?;
    }
    let db = nodes[0].database("app")?;
    db.execute(load::SCHEMA, ()).await?;
    load::measure(&db, duration, |db| async move {
        db.execute(load::WRITE, (load::VALUE,)).await?;
        Ok(())
    })
    .await?;
    load::measure(&db, duration, |db| async move {
        let rows: Vec<String> = db.read().query(load::READ, (7,)).await?;
        assert_eq!(rows, [load::VALUE]);
        Ok(())
    })
    .await
}
