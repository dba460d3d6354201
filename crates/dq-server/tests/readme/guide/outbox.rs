use std::time::Duration;

use dq_server::dq_client::Result;
use dq_server::{Database, Node};

/// Sends each change at least once, in order. Run it on every instance.
async fn relay(node: &Node, send: impl AsyncFn(i64, &str) -> Result<()>) -> Result<()> {
    node.single("outbox", async |lease| {
        let db = lease.database("bank")?;
        while let Err(error) = send_changes(&db, &send).await {
            log::warn!("the outbox has to wait: {error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    })
    .await
}

async fn send_changes(db: &Database, send: impl AsyncFn(i64, &str) -> Result<()>) -> Result<()> {
    let mut oldest = db.watch("SELECT id, change FROM outbox ORDER BY id LIMIT 500", ())?;
    loop {
        let changes: Vec<(i64, String)> = oldest.next().await?;
        for (id, change) in &changes {
            send(*id, change).await?;
        }
        if let Some((last, _)) = changes.last() {
            db.idempotent().execute("DELETE FROM outbox WHERE id <= ?", (last,)).await?;
        }
    }
}
