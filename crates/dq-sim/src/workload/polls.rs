//! Clients that keep asking for a token that another client has already seen, and would learn of its absence from rows, from an
//! error, or from a script's success.
//!
//! These clients send no write, so one that is never held back stays with a leader that has been replaced.

use crate::client::{Client, Failure};
use crate::plan::SECOND;
use crate::workload::{READ_LIST, check_failure};

/// How a response says that the token is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    Row,
    Error,
    /// EXEC fails if a statement yields a row. The query follows a COMMIT that needs no confirmation itself.
    Success,
}

/// The position of a token in a list, or 0. Those are its two parameters.
const POSITION: &str = "(SELECT instr(v || ',', ',' || ? || ',') FROM lists WHERE k = ?)";

/// See the [module documentation](self). `number` picks the sign.
pub(crate) async fn run(client: Client, number: usize, think: u64) {
    let sign = [Sign::Row, Sign::Error, Sign::Success][number % 3];
    while client.should_continue() && client.ready().await {
        if let Err(failure) = poll(&client, sign).await {
            check_failure(&client, "a poll", &failure);
            client.close();
        }
        client.think(think).await;
    }
}

async fn poll(client: &Client, sign: Sign) -> Result<(), Failure> {
    let list = client.below(3) as i64;
    if sign == Sign::Success {
        client.exec("BEGIN", &[]).await?;
        client.query(READ_LIST, &[list]).await?;
    }
    // Long enough for the leader to be replaced.
    client.sleep(client.below(2 * SECOND)).await;
    let Some(token) = client.history(|h| h.last_token_read(list)) else {
        client.close();
        return Ok(());
    };
    let values = [token, list];
    let has_failed = |result: Result<(), Failure>| match result {
        Err(Failure::Refused(1, _)) => Ok(true),
        other => other.map(|()| false),
    };
    let (event, is_missing) = match sign {
        Sign::Row => {
            let sql = format!("SELECT 1 WHERE {POSITION} = 0");
            ("poll-row", !client.query(&sql, &values).await?.is_empty())
        }
        Sign::Error => {
            let sql = format!("SELECT json(iif({POSITION} = 0, 'invalid', 1))");
            let result = client.query(&sql, &values).await;
            ("poll-error", has_failed(result.map(drop))?)
        }
        Sign::Success => {
            let sql = format!("COMMIT; SELECT 1 WHERE {POSITION} > 0");
            let result = client.exec(&sql, &values).await;
            ("poll-success", !has_failed(result.map(drop))?)
        }
    };
    client.count(event);
    client.progress();
    if is_missing {
        client.report_violation(format!("{event}: list {list} has lost token {token}"));
    }
    Ok(())
}
