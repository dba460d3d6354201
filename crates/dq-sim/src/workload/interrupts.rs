//! A workload that interrupts its own requests, before or during their execution.
//!
//! Whether or not INTERRUPT cuts a request short, the exchange must end with exactly one EMPTY, and a write must get
//! its own response before that. Later reads on the connection must be at least as recent as the interrupted rows, and
//! must see all writes of a script or transaction.

use dq_wire::Request;

use crate::checks::history::Outcome;
use crate::client::{Client, Exchange, Failure, Reply, params};
use crate::workload::{INSERT_TOKEN, check_failure, integers, query_list, read_list};

/// The same rows many times, large enough to be sent in several messages.
const LONG: &str = "WITH RECURSIVE times(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM times \
     WHERE n < 120) SELECT v, zeroblob(1500) FROM times, lists WHERE k = ? ORDER BY n";

/// A write whose rows take several messages.
const RETURNING: &str =
    "INSERT INTO tokens(t) VALUES(?), (?), (?), (?) RETURNING t, zeroblob(300000)";

/// See the [module documentation](self).
pub(crate) async fn interrupts(client: Client, think: u64) {
    while client.should_continue() && client.ready().await {
        let done = match client.below(8) {
            0..2 => script(&client).await,
            2..4 => rows(&client).await,
            4 => returning(&client).await,
            5 => in_transaction(&client).await,
            _ => in_reading(&client).await,
        };
        match done {
            Ok(()) => client.progress(),
            Err(failure) => check_failure(&client, "an interrupted request", &failure),
        }
        client.think(think).await;
    }
}

enum Kind {
    Exec,
    Query,
}

async fn send_interrupted(
    client: &Client,
    kind: Kind,
    sql: &str,
    values: &[i64],
    after: u64,
) -> Result<Exchange, Failure> {
    let params = params(values);
    let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
    let request = match kind {
        Kind::Exec => Request::ExecSql { db, sql, params },
        Kind::Query => Request::QuerySql { db, sql, params },
    };
    client.interrupted(&request, after as usize).await
}

/// Returns the response to a write, which an INTERRUPT must not replace.
fn end_of(client: &Client, exchange: &Exchange) -> Result<Reply, Failure> {
    exchange.end.clone().unwrap_or_else(|| {
        client.report_violation("an INTERRUPT replaced the response to a write");
        Err(Failure::Unknown)
    })
}

/// Interrupts a script of several statements.
async fn script(client: &Client) -> Result<(), Failure> {
    let tokens = [(); 2].map(|()| client.begin_token());
    let sql = "INSERT INTO tokens(t) VALUES(?); INSERT INTO tokens(t) VALUES(?); \
               SELECT 1 WHERE (SELECT count(*) FROM tokens WHERE t >= ?) < 2";
    let values = [tokens[0], tokens[1], tokens[0]];
    let exchange = send_interrupted(client, Kind::Exec, sql, &values, 0).await;
    let end = exchange.and_then(|exchange| end_of(client, &exchange));
    if let Err(Failure::Refused(1, _)) = &end {
        client.report_violation("an interrupted script does not see its own writes");
    }
    // An earlier statement may have committed before a later one fails with BUSY.
    let outcome = match &end {
        Ok(_) => Outcome::Done,
        Err(Failure::Refused(10250 | 12, _)) => Outcome::NotDone,
        Err(_) => Outcome::Unknown,
    };
    client.end_tokens(&tokens, outcome);
    end?;
    check_visible(client, &tokens).await
}

/// Checks that this connection sees each token, once.
async fn check_visible(client: &Client, tokens: &[i64]) -> Result<(), Failure> {
    for token in tokens {
        let sql = "SELECT count(*) FROM tokens WHERE t = ?";
        let found = integers(&client.query(sql, &[*token]).await?);
        if found != [1] {
            let message = format!("after an INTERRUPT token {token} is there {found:?} times");
            client.report_violation(message);
        }
    }
    Ok(())
}

/// Interrupts a long read of a list, then reads the list again.
async fn rows(client: &Client) -> Result<(), Failure> {
    let list = client.below(3) as i64;
    long_read(client, list).await?;
    query_list(client, list).await
}

async fn long_read(client: &Client, list: i64) -> Result<(), Failure> {
    let began = client.tick();
    let exchange = send_interrupted(client, Kind::Query, LONG, &[list], client.below(40)).await?;
    let mut rows = exchange.rows;
    if !rows.is_empty() {
        read_list(client, list, began, &rows);
    }
    rows.dedup();
    if rows.len() > 1 {
        client.report_violation("one read finds different values");
    }
    match exchange.end {
        None | Some(Ok(_)) => Ok(()),
        // Interrupted, as requested.
        Some(Err(Failure::Refused(9, _))) => Ok(()),
        Some(Err(failure)) => Err(failure),
    }
}

/// Runs a write that returns rows. Only in a transaction are they sent while it still runs.
async fn returning(client: &Client) -> Result<(), Failure> {
    let is_in_transaction = client.below(2) == 0;
    if is_in_transaction {
        client.exec("BEGIN", &[]).await?;
    }
    let tokens = [(); 4].map(|()| client.begin_token());
    let exchange = send_interrupted(client, Kind::Query, RETURNING, &tokens, client.below(4)).await;
    let returned = exchange.as_ref().map_or(0, |exchange| exchange.rows.len());
    let mut end = exchange.and_then(|exchange| end_of(client, &exchange).map(drop));
    if is_in_transaction {
        if end.is_err() {
            client.close();
            client.end_tokens(&tokens, Outcome::NotDone);
            return end;
        }
        end = client.finish("COMMIT", &[]).await.map(drop);
    }
    let outcome = match &end {
        Ok(()) if returned != tokens.len() => {
            client.report_violation(format!("of four rows {returned} were returned"));
            Outcome::Unknown
        }
        end => Outcome::of(end),
    };
    client.end_tokens(&tokens, outcome);
    end?;
    check_visible(client, &tokens).await
}

/// Interrupts a query inside a transaction, which must stay open and keep its writes.
async fn in_transaction(client: &Client) -> Result<(), Failure> {
    let token = client.begin_token();
    if let Err(failure) = within(client, token).await {
        // A failure ends the transaction too.
        client.close();
        client.end_tokens(&[token], Outcome::NotDone);
        return Err(failure);
    }
    let committed = client.finish("COMMIT", &[]).await;
    client.end_tokens(&[token], Outcome::of(&committed));
    committed?;
    check_visible(client, &[token]).await
}

async fn within(client: &Client, token: i64) -> Result<(), Failure> {
    client.exec("BEGIN", &[]).await?;
    client.exec(INSERT_TOKEN, &[token]).await?;
    let exchange = send_interrupted(client, Kind::Query, LONG, &[0], client.below(40)).await?;
    exchange.end.transpose()?;
    check_visible(client, &[token]).await
}

/// Interrupts a read in an explicit transaction. No response may reveal data before it is committed, and later reads
/// must see whatever this one saw.
async fn in_reading(client: &Client) -> Result<(), Failure> {
    let list = client.below(3) as i64;
    client.exec("BEGIN", &[]).await?;
    let read = long_read(client, list).await;
    let end = ["COMMIT", "ROLLBACK"][client.below(2) as usize];
    let _ = client.finish(end, &[]).await;
    read?;
    if client.is_open() && client.below(2) == 0 {
        client.exec("BEGIN", &[]).await?;
        let read = query_list(client, list).await;
        let _ = client.finish(end, &[]).await;
        return read;
    }
    if client.is_open() {
        query_list(client, list).await?;
    }
    Ok(())
}
