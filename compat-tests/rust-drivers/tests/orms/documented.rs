//! How a service on sqlx tests a failover. docs/DRIVERS.md points here.
//!
//! Each node gets a VFS whose name has its address, so that no other running test has the same name. A node that restarts is registered again.

use dq_server::{Node, TemporaryCluster};
use sqlx::SqlitePool;

async fn connect(node: &Node) -> Result<SqlitePool, Box<dyn std::error::Error>> {
    let vfs = format!("dq-{}", node.address());
    dq_sqlite::register_as(node, &vfs)?;
    Ok(SqlitePool::connect(&format!("sqlite:notes?vfs={vfs}")).await?)
}

#[tokio::test]
async fn note_survives_the_loss_of_the_leader() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = TemporaryCluster::start()?;
    let leader = cluster.leader()?;
    let pool = connect(&cluster.node((leader + 1) % 3)?).await?;
    sqlx::migrate!().run(&pool).await?;

    cluster.kill(leader)?;
    let insert = sqlx::query("INSERT INTO note (text) VALUES ('milk')");
    insert.execute(&pool).await?;

    let pool = connect(&cluster.restart(leader)?).await?;
    let select = sqlx::query_scalar::<_, String>("SELECT text FROM note");
    assert_eq!(select.fetch_all(&pool).await?, ["milk"]);
    Ok(())
}
