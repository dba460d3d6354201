use dq_server::Node;
use dq_server::dq_client::Result;

/// Sends each change at least once, in order. Spawn it on every instance.
async fn relay(node: &Node, send: impl AsyncFn(i64, &str) -> Result<()>) -> Result<()> {
    node.single("outbox", async |lease| {
        let db = lease.database("bank")?;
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
    })
    .await
}
