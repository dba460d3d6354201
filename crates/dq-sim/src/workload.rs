//! The workloads. Each one is an async function that drives a client for the whole run.

pub(crate) mod admin;
pub(crate) mod guards;
pub(crate) mod interrupts;
pub(crate) mod pages;
pub(crate) mod pipeline;
pub(crate) mod polls;
pub(crate) mod receipts;
pub(crate) mod sticky_client;
pub(crate) mod transactions;

use dq_wire::Value;

use crate::checks::history::Outcome;
use crate::checks::linearizability::{Action, RegisterOp};
use crate::client::{Client, Failure};
use crate::plan::MS;

/// The database that the checked workloads use.
pub(crate) const MAIN: &str = "main";
/// A second database with the same tables, so that one batch of applied entries can span databases.
pub(crate) const SECOND: &str = "second";
/// The database that is repeatedly created, filled, shrunk and deleted.
pub(crate) const SCRATCH: &str = "scratch";

pub(crate) const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS tokens(id INTEGER PRIMARY KEY AUTOINCREMENT, t INTEGER);
CREATE TABLE IF NOT EXISTS keys(k INTEGER PRIMARY KEY, owner INTEGER);
CREATE TABLE IF NOT EXISTS lists(k INTEGER PRIMARY KEY, v TEXT);
CREATE TABLE IF NOT EXISTS registers(k INTEGER PRIMARY KEY, v INTEGER);
CREATE TABLE IF NOT EXISTS accounts(k INTEGER PRIMARY KEY, balance INTEGER);
INSERT OR IGNORE INTO lists VALUES(0,''),(1,''),(2,'');
INSERT OR IGNORE INTO accounts VALUES(0,100),(1,100),(2,100),(3,100)";

pub(crate) const INSERT_TOKEN: &str = "INSERT INTO tokens(t) VALUES(?)";
pub(crate) const APPEND: &str = "UPDATE lists SET v = v || ',' || ? WHERE k = ?";
pub(crate) const READ_LIST: &str = "SELECT v FROM lists WHERE k = ?";
pub(crate) const WRITE_REGISTER: &str =
    "INSERT INTO registers VALUES(?1, ?2) ON CONFLICT(k) DO UPDATE SET v = excluded.v";
pub(crate) const READ_REGISTER: &str = "SELECT v FROM registers WHERE k = ?";

/// Sum of all accounts.
const MONEY: i64 = 400;

/// Reports a failure as a violation unless it is one that any request may legitimately get.
pub(crate) fn check_failure(client: &Client, what: &str, failure: &Failure) {
    if !failure.had_no_effect() && !failure.is_unknown() {
        client.report_violation(format!("{what}: {failure:?}"));
    }
}

/// Inserts tokens into a table without a unique key, retrying whenever the response says that is safe. Duplicates
/// reveal a wrong outcome.
pub(crate) async fn tokens(client: Client, think: u64) {
    while client.should_continue() {
        let (one, other) = client.history(|h| (h.unique(), h.unique()));
        let kind = client.below(4);
        let used: &[i64] = if kind == 0 { &[one] } else { &[one, other] };
        client.history(|h| used.iter().for_each(|token| h.token_began(*token)));
        client.trace(|| format!("begins with tokens {used:?}"));
        while client.ready().await {
            let two = "INSERT INTO tokens(t) VALUES(?); INSERT INTO tokens(t) VALUES(?)";
            let result = match kind {
                0 => client.exec(INSERT_TOKEN, &[one]).await,
                1 => client.exec(two, &[one, other]).await,
                2 => {
                    let two = "BEGIN; INSERT INTO tokens(t) VALUES(?); \
                               INSERT INTO tokens(t) VALUES(?); COMMIT";
                    client.finish(two, &[one, other]).await
                }
                _ => transaction(&client, used).await,
            };
            let outcome = match &result {
                Ok(_) => {
                    client.progress();
                    Outcome::Done
                }
                // The first statement may have committed before the second one failed, for example with BUSY.
                Err(Failure::Refused(5 | 10 | 13 | 517, _)) if kind == 1 => Outcome::Unknown,
                Err(failure) => {
                    check_failure(&client, "a token's insert", failure);
                    Outcome::of(&result)
                }
            };
            if outcome != Outcome::NotDone || !client.should_continue() {
                client.end_tokens(used, outcome);
                break;
            }
            client.back_off(think).await;
        }
        if client.below(10) == 0 && client.ready().await {
            let _ = read_tokens(&client).await;
        }
        client.think(think).await;
    }
}

/// Inserts tokens in an interactive transaction, one per request. A failure before COMMIT means no effect.
async fn transaction(client: &Client, tokens: &[i64]) -> Result<u64, Failure> {
    let aborted = |failure: Failure| {
        client.close();
        match failure {
            failure if failure.is_unknown() => Failure::Refused(10250, "not committed".to_owned()),
            failure => failure,
        }
    };
    client.exec("BEGIN", &[]).await.map_err(aborted)?;
    for token in tokens {
        client
            .exec(INSERT_TOKEN, &[*token])
            .await
            .map_err(aborted)?;
    }
    client.finish("COMMIT", &[]).await
}

async fn read_tokens(client: &Client) -> Result<(), Failure> {
    let began = client.tick();
    let rows = client.query("SELECT t FROM tokens ORDER BY id", &[]).await;
    let rows = rows.inspect_err(|failure| check_failure(client, "a read of tokens", failure))?;
    client.history(|h| h.tokens_read(began, &integers(&rows)));
    Ok(())
}

/// Races other clients to insert the same unique keys. If an INSERT is rejected as a duplicate, the winner's row must
/// survive.
pub(crate) async fn keys(client: Client, think: u64) {
    while client.should_continue() {
        // All clients insert a key at about the same time.
        let key = (client.now() / (20 * MS)) as i64 * 4 + client.below(4) as i64;
        if !client.ready().await {
            break;
        }
        let owner = client.index as i64;
        let sql = "INSERT INTO keys(k, owner) VALUES(?, ?)";
        match client.exec(sql, &[key, owner]).await {
            reply @ (Ok(_) | Err(Failure::Refused(1555 | 2067, _))) => {
                client.history(|h| h.key_answered(key, reply.is_err()));
                client.progress();
            }
            Err(failure) => check_failure(&client, "a key's insert", &failure),
        }
        client.think(think).await;
    }
}

/// Appends to lists and reads them.
pub(crate) async fn lists(client: Client, think: u64) {
    while client.should_continue() && client.ready().await {
        let list = client.below(3) as i64;
        match client.below(6) {
            0..3 => append(&client, list).await,
            kind => check_list(&client, "a list's read", list, kind == 5).await,
        }
        client.think(think).await;
    }
}

/// Reads lists through read-only sessions on any node (follower reads).
pub(crate) async fn follower_reads(client: Client, think: u64) {
    while client.should_continue() && client.ready_to_read().await {
        let list = client.below(3) as i64;
        check_list(&client, "a follower read", list, client.below(4) == 0).await;
        client.think(think).await;
        if client.below(8) == 0 {
            client.close();
        }
    }
}

async fn check_list(client: &Client, what: &str, list: i64, in_transaction: bool) {
    let began = client.tick();
    match read(client, READ_LIST, list, in_transaction).await {
        Ok(rows) => read_list(client, list, began, &rows),
        Err(failure) => check_failure(client, what, &failure),
    }
}

/// Reads a list with one statement, and records the read.
pub(crate) async fn query_list(client: &Client, list: i64) -> Result<(), Failure> {
    let began = client.tick();
    let rows = client.query(READ_LIST, &[list]).await?;
    read_list(client, list, began, &rows);
    Ok(())
}

pub(crate) fn list_tokens(rows: &[Vec<Value>]) -> Vec<i64> {
    let Some(Value::Text(text)) = rows.first().and_then(|row| row.first()) else {
        return Vec::new();
    };
    parse_tokens(text)
}

/// Parses the tokens of a list.
pub(crate) fn parse_tokens(text: &[u8]) -> Vec<i64> {
    let text = String::from_utf8_lossy(text);
    text.split(',')
        .filter_map(|token| token.parse().ok())
        .collect()
}

pub(crate) fn read_list(client: &Client, list: i64, began: u64, rows: &[Vec<Value>]) {
    match rows.first().and_then(|row| row.first()) {
        Some(Value::Text(_)) => {
            client.history(|h| h.list_read(list, began, list_tokens(rows)));
            client.progress();
        }
        other => client.report_violation(format!("list {list} is {other:?}")),
    }
}

async fn append(client: &Client, list: i64) {
    let token = client.history(|h| h.append_began(list));
    let result = if client.below(4) == 0 {
        let began = client.tick();
        let returning = format!("{APPEND} RETURNING v");
        let rows = client.query(&returning, &[token, list]).await;
        rows.map(|rows| {
            read_list(client, list, began, &rows);
            1
        })
    } else {
        client.exec(APPEND, &[token, list]).await
    };
    let outcome = match &result {
        Ok(1) => {
            client.progress();
            Outcome::Done
        }
        Ok(rows) => {
            client.report_violation(format!("list {list}: an append changed {rows} rows"));
            Outcome::Unknown
        }
        Err(failure) => {
            check_failure(client, "a list's append", failure);
            Outcome::of(&result)
        }
    };
    client.history(|h| h.append_ended(list, token, outcome));
}

/// Reads the rows with this key, perhaps in a transaction of their own.
async fn read(
    client: &Client,
    sql: &str,
    key: i64,
    in_transaction: bool,
) -> Result<Vec<Vec<Value>>, Failure> {
    if !in_transaction {
        return client.query(sql, &[key]).await;
    }
    client.exec("BEGIN", &[]).await?;
    let rows = client.query(sql, &[key]).await;
    let _ = client.finish("COMMIT", &[]).await;
    rows
}

/// Writes, swaps and reads registers.
pub(crate) async fn registers(client: Client, think: u64) {
    let mut last = 0;
    while client.should_continue() && client.ready().await {
        let key = some_register(&client);
        let value = client.history(|h| h.unique());
        let kind = client.below(8);
        let action = match kind {
            0 | 1 => Action::Write(value),
            2..5 => Action::Swap(last, value, true),
            _ => Action::Read(None),
        };
        let (position, op) = begin_register(&client, key, action);
        let reply = match action {
            Action::Write(_) => client
                .exec(WRITE_REGISTER, &[key, value])
                .await
                .and(Ok(action)),
            Action::Swap(..) => {
                let sql = "UPDATE registers SET v = ? WHERE k = ? AND v = ?";
                let changed = client.exec(sql, &[value, key, last]).await;
                changed.map(|rows| Action::Swap(last, value, rows > 0))
            }
            Action::Read(_) => {
                let rows = read(&client, READ_REGISTER, key, kind == 7).await;
                rows.map(|rows| Action::Read(integers(&rows).first().copied()))
            }
        };
        last = match reply {
            Ok(Action::Read(found)) => found.unwrap_or(0),
            Ok(Action::Write(value) | Action::Swap(_, value, true)) => value,
            _ => last,
        };
        end_register(&client, key, position, op, reply);
        client.think(think).await;
    }
}

/// Picks a register. The keys rotate over time, so that no history becomes too long to check.
pub(crate) fn some_register(client: &Client) -> i64 {
    (client.now() / (400 * MS)) as i64 * 2 + client.below(2) as i64
}

/// Records an operation when it starts, since the run may end before its response while other clients have seen its
/// effect. Also returns its index in the history.
pub(crate) fn begin_register(client: &Client, key: i64, action: Action) -> (usize, RegisterOp) {
    let (began, ended) = (client.tick(), u64::MAX);
    let op = RegisterOp {
        began,
        ended,
        action,
    };
    (client.history(|h| h.register_began(key, op)), op)
}

/// Records an operation's response.
pub(crate) fn end_register(
    client: &Client,
    key: i64,
    position: usize,
    mut op: RegisterOp,
    reply: Result<Action, Failure>,
) {
    match reply {
        Ok(action) => {
            client.progress();
            (op.action, op.ended) = (action, client.tick());
        }
        // It had no effect, which is equivalent to a read without a response.
        Err(failure) if failure.had_no_effect() => op.action = Action::Read(None),
        Err(failure) => check_failure(client, "a register", &failure),
    }
    client.history(|h| h.register_ended(key, position, op));
}

/// Moves money between accounts in interactive transactions; the sum never changes.
pub(crate) async fn bank(client: Client, think: u64) {
    while client.should_continue() && client.ready().await {
        if client.below(3) == 0 {
            let _ = check_sum(&client).await;
        } else if transfer(&client).await.is_err() {
            client.close();
            client.back_off(think).await;
            continue;
        }
        client.think(think).await;
    }
}

/// Checks snapshot isolation: reads all accounts many times in one multi-message query. Every row must come from the
/// same snapshot, however late it is fetched.
pub(crate) async fn readers(client: Client, think: u64) {
    const TIMES: usize = 40;
    let sql = format!(
        "WITH RECURSIVE times(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM times WHERE n < {TIMES}) \
         SELECT balance, zeroblob(1500) FROM times, accounts ORDER BY n, k"
    );
    while client.should_continue() && client.ready().await {
        match client.query(&sql, &[]).await {
            Ok(rows) => {
                let balances = integers(&rows);
                let accounts = balances.len() / TIMES;
                let sums: Vec<i64> = balances
                    .chunks(accounts.max(1))
                    .map(|each| each.iter().sum())
                    .collect();
                if sums == [MONEY; TIMES] {
                    client.progress();
                } else {
                    client.report_violation(format!("one read finds the sums {sums:?}"));
                }
            }
            Err(failure) => check_failure(&client, "a long read", &failure),
        }
        client.think(think).await;
    }
}

async fn check_sum(client: &Client) -> Result<(), Failure> {
    let sql = "SELECT sum(balance) FROM accounts";
    let sum = integers(&client.query(sql, &[]).await?);
    if sum == [MONEY] {
        client.progress();
    } else {
        client.report_violation(format!("the accounts hold {sum:?}"));
    }
    Ok(())
}

async fn transfer(client: &Client) -> Result<(), Failure> {
    let (from, to) = (client.below(4) as i64, client.below(4) as i64);
    let amount = client.below(10) as i64;
    client.exec("BEGIN", &[]).await?;
    let sql = "SELECT balance FROM accounts WHERE k = ?";
    let before = integers(&client.query(sql, &[from]).await?);
    let Some(before) = before.first() else {
        client.report_violation("an account is gone");
        return Err(Failure::Unknown);
    };
    // Values computed by the client show a lost update as a wrong sum.
    let sql = "UPDATE accounts SET balance = ? WHERE k = ?";
    client.exec(sql, &[before - amount, from]).await?;
    let sql = "UPDATE accounts SET balance = balance + ? WHERE k = ?";
    client.exec(sql, &[amount, to]).await?;
    check_sum(client).await?;
    client.exec("COMMIT", &[]).await?;
    client.progress();
    Ok(())
}

/// The deletion must be the only statement in a write transaction.
const DELETE_DATABASE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

/// Creates, fills, shrinks and deletes a database. Bugs show up in the page-level comparisons.
pub(crate) async fn scratch(client: Client, think: u64) {
    let statements = [
        "CREATE TABLE IF NOT EXISTS t(a INTEGER PRIMARY KEY, b BLOB)",
        "CREATE INDEX IF NOT EXISTS i ON t(b)",
        "INSERT INTO t(b) VALUES(randomblob(3000)),(randomblob(5000)),(randomblob(20000))",
        "INSERT INTO t(b) SELECT randomblob(500) FROM t LIMIT 20",
        "INSERT INTO t(b) VALUES(random())",
        "UPDATE t SET b = randomblob(100) WHERE a % 3 = 0",
        "DELETE FROM t WHERE a % 2 = 0",
        "DELETE FROM t",
        "DROP INDEX IF EXISTS i",
        "DROP TABLE IF EXISTS t",
        "VACUUM",
        "INSERT INTO t(b) VALUES(zeroblob(30000)); DELETE FROM t; VACUUM",
        "DELETE FROM t; VACUUM; INSERT INTO t(b) VALUES(zeroblob(30000)); DELETE FROM t",
        DELETE_DATABASE,
        "PRAGMA user_version = 7",
        "BEGIN",
        "SAVEPOINT s",
        "ROLLBACK TO s",
        "RELEASE s",
        "COMMIT",
        "ROLLBACK",
        "PRAGMA optimize",
    ];
    while client.should_continue() && client.ready().await {
        let sql = statements[client.below(statements.len() as u64) as usize];
        let done = client.exec(sql, &[]).await.is_ok();
        client.shared.borrow_mut().deleted += u64::from(done && sql == DELETE_DATABASE);
        if done || client.below(2) == 0 {
            client.progress();
        }
        if client.below(20) == 0 {
            client.close();
        }
        client.think(think).await;
    }
}

/// Reads everything that the workloads have written.
pub(crate) async fn read_all(client: &Client) -> Result<(), Failure> {
    read_tokens(client).await?;
    let keys = integers(&client.query("SELECT k FROM keys", &[]).await?);
    client.history(|h| h.keys_read(keys.into_iter().collect()));
    for list in 0..3 {
        query_list(client, list).await?;
    }
    check_sum(client).await
}

pub(crate) fn integers(rows: &[Vec<Value>]) -> Vec<i64> {
    let first = |row: &Vec<Value>| match row.first() {
        Some(Value::Integer(n)) => Some(*n),
        _ => None,
    };
    rows.iter().filter_map(first).collect()
}
