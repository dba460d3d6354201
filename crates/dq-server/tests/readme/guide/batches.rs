use dq_server::Database;
use dq_server::dq_client::{Batch, ErrorKind, Result};

/// Moves money between two accounts. Returns what the sender has left, or `None` if it cannot pay.
async fn transfer(db: &Database, from: i64, to: i64, amount: i64) -> Result<Option<i64>> {
    let mut batch = Batch::new();
    let sql = "UPDATE account SET balance = balance - ?1 WHERE id = ?2 AND balance >= ?1";
    let debit = batch.execute_one(sql, (amount, from));
    // If there is no such account, this changes no row, and the leader rolls back the debit.
    batch.execute_one("UPDATE account SET balance = balance + ? WHERE id = ?", (amount, to));
    let left = batch.query_one("SELECT balance FROM account WHERE id = ?", (from,));

    match db.batch(batch).await {
        Ok(results) => Ok(Some(results.get(left)?)),
        Err(e) if e.kind() == ErrorKind::RowCount && e.statement() == Some(debit.index()) => Ok(None),
        Err(e) => Err(e),
    }
}
