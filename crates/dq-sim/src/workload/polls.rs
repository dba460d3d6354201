//! Clients that keep asking whether a list is unchanged, and get their answer as rows, as an error, or as a script's success.
//!
//! Each "yes" counts as a read of that list. A client that is never held back stays with a leader that has been replaced.

use dq_wire::Value;

use crate::client::{Client, Failure};
use crate::workload::{READ_LIST, check_failure, read_list};

/// How a response says that the list still has a given length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    Row,
    Error,
    /// EXEC fails if a statement yields a row. The query stands between statements that need no confirmation themselves.
    Success,
}

/// See the [module documentation](self).
pub(crate) async fn run(client: Client, think: u64) {
    while client.should_continue() && client.ready().await {
        let sign = [Sign::Row, Sign::Error, Sign::Success][client.below(3) as usize];
        if let Err(failure) = poll_until_changed(&client, sign, think).await {
            check_failure(&client, "a poll", &failure);
            client.close();
        }
        client.think(think).await;
    }
}

async fn poll_until_changed(client: &Client, sign: Sign, think: u64) -> Result<(), Failure> {
    let list = client.below(3) as i64;
    let mut began = client.tick();
    if sign == Sign::Success {
        client.exec("BEGIN", &[]).await?;
    }
    let rows = client.query(READ_LIST, &[list]).await?;
    let length = match rows.first().and_then(|row| row.first()) {
        Some(Value::Text(text)) => text.len() as i64,
        _ => 0,
    };
    loop {
        read_list(client, list, began, &rows);
        client.think(think).await;
        began = client.tick();
        if !client.should_continue() || !is_unchanged(client, sign, &[list, length]).await? {
            return Ok(());
        }
        client.count(match sign {
            Sign::Row => "poll-row",
            Sign::Error => "poll-error",
            Sign::Success => "poll-success",
        });
    }
}

/// `values` are the list and its length.
async fn is_unchanged(client: &Client, sign: Sign, values: &[i64]) -> Result<bool, Failure> {
    let has_failed = |result: Result<(), Failure>| match result {
        Err(Failure::Refused(1, _)) => Ok(true),
        other => other.map(|()| false),
    };
    match sign {
        Sign::Row => {
            let sql = "SELECT 1 FROM lists WHERE k = ? AND length(v) = ?";
            Ok(!client.query(sql, values).await?.is_empty())
        }
        Sign::Error => {
            let sql = "SELECT json('[' || k) FROM lists WHERE k = ? AND length(v) = ?";
            has_failed(client.query(sql, values).await.map(drop))
        }
        Sign::Success => {
            let sql = "COMMIT; SELECT 1 FROM lists WHERE k = ? AND length(v) <> ?; BEGIN";
            Ok(!has_failed(client.exec(sql, values).await.map(drop))?)
        }
    }
}
