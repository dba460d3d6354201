use dq_server::Database;
use dq_server::dq_client::Result;

/// Waits until an account holds at least `target`, without polling.
async fn wait_for_balance(db: &Database, id: i64, target: i64) -> Result<()> {
    let mut watch = db.watch("SELECT balance FROM account WHERE id = ?", (id,))?;
    loop {
        let balances: Vec<i64> = watch.next().await?;
        if balances.iter().any(|balance| *balance >= target) {
            return Ok(());
        }
    }
}
