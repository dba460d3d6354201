//! Measures tasks that write and read on the leader of three nodes of hiqlite, with the guarantees of dq: the log is synced
//! before a write is acknowledged, and reads are linearizable.

#[path = "../../../crates/dq-server/examples/tasks/load.rs"]
mod load;

use std::time::Duration;

use hiqlite::{LogSync, Node, NodeConfig};

#[tokio::main]
async fn main() -> load::Result<()> {
    let (dir, duration) = load::arguments()?;
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node {
            id,
            addr_raft: load::free_address()?,
            addr_api: load::free_address()?,
        });
    }
    let starts = [1, 2, 3].map(|node_id| {
        tokio::spawn(hiqlite::start_node(NodeConfig {
            node_id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: format!("{dir}/{node_id}").into(),
            wal_sync: LogSync::Immediate,
            secret_raft: "for a measurement only".into(),
            secret_api: "for a measurement only".into(),
            ..NodeConfig::default()
        }))
    });
    let mut clients = Vec::new();
    for start in starts {
        clients.push(start.await??);
    }
    let db = loop {
        let metrics = clients[0].metrics_db().await?;
        match metrics.current_leader {
            Some(id) if metrics.membership_config.voter_ids().count() == 3 => {
                break &clients[usize::try_from(id)? - 1];
            }
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    db.execute(load::SCHEMA, Vec::new()).await?;
    load::measure(db, duration, |db| async move {
        db.execute(load::WRITE, vec![load::VALUE.into()]).await?;
        Ok(())
    })
    .await?;
    load::measure(db, duration, |db| async move {
        let mut rows = db.query_consistent(load::READ, vec![7.into()]).await?;
        assert_eq!(rows[0].get::<String>("v"), load::VALUE);
        Ok(())
    })
    .await?;
    // The data are not needed, and an orderly end takes many seconds.
    std::process::exit(0)
}
