use dq_server::Database;
use dq_server::dq_client::Result;

/// Moves money between two accounts. Returns false if there is not enough.
async fn transfer(db: &Database, from: i64, to: i64, amount: i64) -> Result<bool> {
    db.transaction(async |tx| {
        let balance: i64 = tx.query_one("SELECT balance FROM account WHERE id = ?", (from,)).await?;
        if balance < amount {
            return Ok(false);
        }
        tx.execute("UPDATE account SET balance = balance - ? WHERE id = ?", (amount, from)).await?;
        // If there is no such account, query_one fails, and `?` rolls back the debit.
        let credit = "UPDATE account SET balance = balance + ? WHERE id = ? RETURNING id";
        let _: i64 = tx.query_one(credit, (amount, to)).await?;
        Ok(true)
    })
    .await
}
