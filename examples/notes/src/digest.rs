//! A periodic job that must not run on two instances at once: it sums up the notes that have changed since its last run.

use std::time::Duration;

use dq_server::dq_client::Result;
use dq_server::{Database, Node};

/// Runs the job whenever this instance holds its lease. It ends when the node does.
pub async fn run(node: Node, period: Duration) -> Result<()> {
    node.single("digest", async |lease| {
        // If another instance has taken over, the leader refuses the writes through this handle.
        let db = lease.database("notes")?;
        loop {
            if let Err(error) = write_digest(&db, node.address()).await {
                log::warn!("the digest has to wait for the next run: {error}");
            }
            tokio::time::sleep(period).await;
        }
    })
    .await
}

async fn write_digest(db: &Database, instance: &str) -> Result<()> {
    let sql = "SELECT coalesce(max(until), 0) FROM digest";
    let since: i64 = db.read().query_one(sql, ()).await?;
    let sql = "SELECT count(*), max(version) FROM note WHERE version > ?";
    let (changed, until): (i64, Option<i64>) = db.read().query_one(sql, (since,)).await?;
    if let Some(until) = until {
        let text = format!("{changed} notes have changed, says {instance}");
        let sql = "INSERT INTO digest (since, until, text) VALUES (?, ?, ?)";
        db.execute(sql, (since, until, text)).await?;
    }
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use dq_server::TemporaryCluster;

    use super::*;

    /// Adds notes until an instance other than `former` has written a digest, and returns its number.
    async fn next_holder(db: &Database, nodes: &[Node], former: Option<usize>) -> Result<usize> {
        loop {
            let add = "INSERT INTO note (text, version) SELECT '', coalesce(max(version), 0) + 1 FROM note";
            db.execute(add, ()).await?;
            tokio::time::sleep(Duration::from_millis(10)).await;
            let last = "SELECT coalesce((SELECT text FROM digest ORDER BY id DESC), '')";
            let text: String = db.read().query_one(last, ()).await?;
            let holder = nodes.iter().position(|node| text.ends_with(node.address()));
            if let Some(holder) = holder.filter(|_| holder != former) {
                return Ok(holder);
            }
        }
    }

    #[tokio::test]
    async fn no_two_runs_cover_the_same_notes() -> Result<(), Box<dyn std::error::Error>> {
        let (cluster, mut nodes) = (TemporaryCluster::start()?, Vec::new());
        for index in 0..3 {
            let node = cluster.node(index)?;
            crate::open(&node).await?;
            tokio::spawn(run(node.clone(), Duration::from_millis(1)));
            nodes.push(node);
        }
        let first = next_holder(&nodes[0].database("notes")?, &nodes, None).await?;

        cluster.cut_off(first)?;
        let db = nodes[(first + 1) % 3].database("notes")?;
        let second = next_holder(&db, &nodes, Some(first)).await?;
        cluster.heal(first)?;
        let db = crate::open(&nodes[first]).await?;

        cluster.kill(second)?;
        next_holder(&db, &nodes, Some(second)).await?;
        let sql = "SELECT count(*) FROM digest a JOIN digest b ON b.id = a.id + 1 WHERE b.since <> a.until";
        assert_eq!(db.read().query_one::<i64>(sql, ()).await?, 0);
        Ok(())
    }
}
