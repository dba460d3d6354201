use dq_server::Database;
use dq_server::dq_client::{Result, named};

async fn open_account(db: &Database, owner: &str) -> Result<i64> {
    let sql = "INSERT INTO account (owner) VALUES (:owner) RETURNING id";
    db.leader().query_one(sql, named! { owner }).await
}

async fn rename_owner(db: &Database, id: i64, owner: &str) -> Result<bool> {
    let done = db.execute("UPDATE account SET owner = ? WHERE id = ?", (owner, id)).await?;
    Ok(done.rows_affected == 1)
}

async fn find_account(db: &Database, id: i64) -> Result<Option<(String, i64)>> {
    db.read().query_optional("SELECT owner, balance FROM account WHERE id = ?", (id,)).await
}
