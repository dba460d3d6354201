use std::time::Duration;

use dq_server::Database;
use dq_server::dq_client::Result;

async fn totals(db: &Database) -> Result<[i64; 3]> {
    let sql = "SELECT coalesce(sum(balance), 0) FROM account";
    let latest = db.read().query_one(sql, ()).await?;
    let recent = db.read().at_most(Duration::from_millis(100)).query_one(sql, ()).await?;
    let local = db.read().local().query_one(sql, ()).await?;
    Ok([latest, recent, local])
}
