use std::time::Duration;

use dq_server::Node;
use dq_server::dq_client::Result;

/// Runs until the node stops. Spawn it on every instance.
async fn close_empty_accounts(node: Node) -> Result<()> {
    node.single("close empty accounts", async |lease| {
        let db = lease.database("bank")?;
        loop {
            if let Err(error) = db.execute("DELETE FROM account WHERE balance = 0", ()).await {
                log::warn!("empty accounts stay open until the next run: {error}");
            }
            tokio::time::sleep(Duration::from_secs(3600)).await;
        }
    })
    .await
}
