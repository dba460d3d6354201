use std::io::Write;

use dq_server::Database;
use dq_server::dq_client::Result;

/// Writes a report whose total agrees with its rows.
async fn report(db: &Database, out: &mut impl Write) -> Result<()> {
    let snapshot = db.read().snapshot().await?;
    let total: i64 = snapshot.query_one("SELECT coalesce(sum(balance), 0) FROM account", ()).await?;
    writeln!(out, "total: {total}")?;

    let mut rows = snapshot.stream::<(i64, i64)>("SELECT id, balance FROM account", ());
    while let Some(row) = rows.next().await {
        let (id, balance) = row?;
        writeln!(out, "{id}: {balance}")?;
    }
    Ok(())
}
