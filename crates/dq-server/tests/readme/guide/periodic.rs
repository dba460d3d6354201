use dq_server::Database;
use dq_server::dq_client::Result;

/// Returns whether this instance should run the job now.
async fn claim(db: &Database, job: &str) -> Result<bool> {
    let sql = "UPDATE job SET due = unixepoch() + seconds WHERE name = ? AND due <= unixepoch()";
    Ok(db.execute(sql, (job,)).await?.rows_affected == 1)
}
