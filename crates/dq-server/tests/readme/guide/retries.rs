use dq_server::Database;
use dq_server::dq_client::{Batch, Result};

/// Credits an account once per key, however often this runs.
async fn pay(db: &Database, key: &str, account: i64, amount: i64) -> Result<()> {
    let mut batch = Batch::new();
    let credit = "UPDATE account SET balance = balance + ?
                  WHERE id = ? AND NOT EXISTS (SELECT 1 FROM payment WHERE key = ?)";
    batch.execute(credit, (amount, account, key));
    let record = "INSERT INTO payment VALUES (?, ?, ?) ON CONFLICT (key) DO NOTHING";
    batch.execute(record, (key, account, amount));
    db.idempotent().batch(batch).await?;
    Ok(())
}
