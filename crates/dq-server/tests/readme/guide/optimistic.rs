use dq_server::Database;
use dq_server::dq_client::{Batch, ErrorKind, Result};

async fn pay_interest(db: &Database, key: &str, id: i64, interest: fn(i64) -> i64) -> Result<()> {
    loop {
        let seen: i64 = db.read().query_one("SELECT balance FROM account WHERE id = ?", (id,)).await?;
        let amount = interest(seen);

        let mut batch = Batch::new();
        let sql = "UPDATE account SET balance = ? WHERE id = ? AND balance = ?";
        batch.execute_one(sql, (seen + amount, id, seen));
        batch.execute("INSERT INTO payment VALUES (?, ?, ?)", (key, id, amount));
        match db.batch(batch).await {
            // Another writer has changed the balance, so start again.
            Err(error) if error.kind() == ErrorKind::RowCount => {}
            result => return result.map(drop),
        }
    }
}
