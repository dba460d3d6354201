use dq_server::Database;
use dq_server::dq_client::Result;

/// Takes up to `amount` from an owner's accounts, fullest first. Returns what is still owed.
async fn collect(db: &Database, owner: &str, amount: i64) -> Result<i64> {
    db.transaction(async |tx| {
        let sql = "SELECT id, balance FROM account WHERE owner = ? ORDER BY balance DESC";
        let mut owed = amount;
        for (id, balance) in tx.query::<(i64, i64)>(sql, (owner,)).await? {
            let taken = owed.min(balance);
            tx.execute("UPDATE account SET balance = balance - ? WHERE id = ?", (taken, id)).await?;
            owed -= taken;
        }
        Ok(owed)
    })
    .await
}
