use dq_server::Database;
use dq_server::dq_client::Result;

/// Credits an account once per key, however often this runs.
async fn pay(db: &Database, key: &str, account: i64, amount: i64) -> Result<()> {
    let db = db.idempotent();
    db.transaction(async |tx| {
        let record = "INSERT INTO payment VALUES (?, ?, ?) ON CONFLICT (key) DO NOTHING";
        if tx.execute(record, (key, account, amount)).await?.rows_affected == 1 {
            let credit = "UPDATE account SET balance = balance + ? WHERE id = ?";
            tx.execute(credit, (amount, account)).await?;
        }
        Ok(())
    })
    .await
}
