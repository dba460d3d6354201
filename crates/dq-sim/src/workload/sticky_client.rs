//! A workload that stays on its connection when the node loses leadership, and checks the session state: counters, a
//! temporary table and its own writes.
//!
//! An aborted transaction leaves traces in the SQLite connection's counters, caches and temporary tables. A session
//! must therefore end when leadership does, and this client checks that it does.

use dq_wire::{Request, Value};

use crate::checks::history::Outcome;
use crate::client::{Client, Failure, Phase, Reply, params};
use crate::workload::{INSERT_TOKEN, check_failure};

/// The expected state of a session.
#[derive(Debug, Default)]
struct SessionState {
    total: i64,
    /// The last inserted rowid, or `None` after a failed INSERT, since SQLite does not restore it on rollback.
    last: Option<i64>,
    /// Rows in the temporary table, if it was made.
    mine: Option<i64>,
    /// A request may have been executed without being acknowledged.
    unsure: bool,
    /// The node reported that it lost leadership.
    dead: bool,
}

/// See the [module documentation](self).
pub(crate) async fn sticky(mut client: Client, think: u64) {
    client.sticky = true;
    while client.should_continue() && client.ready().await {
        let mut state = SessionState::default();
        // During the fault phase, give a deposed leader time to be re-elected.
        let mut served = client.now();
        let mut refused = false;
        while client.should_continue() && client.is_open() {
            let over = client.now() > served + client.timeout;
            if over || refused && client.phase() > Phase::Chaos {
                break;
            }
            match step(&client, &mut state).await {
                Ok(()) if state.dead => {
                    client.report_violation("a session outlived its leadership")
                }
                Ok(()) => {
                    served = client.now();
                    refused = false;
                    client.progress();
                }
                Err(Failure::Refused(10250, _)) => refused = true,
                Err(Failure::Refused(12, _)) => match client.open().await {
                    Ok(()) => state = SessionState::default(),
                    Err(_) => refused = true,
                },
                Err(Failure::Refused(10506, _)) => state.dead = true,
                Err(failure) => check_failure(&client, "a sticky client", &failure),
            }
            client.think(think).await;
        }
        client.close();
    }
}

async fn step(client: &Client, state: &mut SessionState) -> Result<(), Failure> {
    match client.below(7) {
        0 | 1 => {
            let token = client.begin_token();
            let result = client.insert(INSERT_TOKEN, &[token]).await;
            client.end_tokens(&[token], Outcome::of(&result));
            changed(state, result)
        }
        2 | 3 => {
            let token = client.begin_token();
            // The SELECT returns a row, which makes the request fail, if it cannot see the INSERT.
            let text = "INSERT INTO tokens(t) VALUES(?); \
                        SELECT 1 WHERE NOT EXISTS(SELECT 1 FROM tokens WHERE t = ?)";
            let result = client.insert(text, &[token, token]).await;
            if let Err(Failure::Refused(1, _)) = &result {
                client.report_violation("a client does not see its own write");
            }
            // The first statement may have committed before the second one failed.
            let partly = matches!(&result, Err(Failure::Refused(code, _)) if *code != 10250);
            state.unsure |= partly;
            let outcome = if partly {
                Outcome::Unknown
            } else {
                Outcome::of(&result)
            };
            client.end_tokens(&[token], outcome);
            changed(state, result)
        }
        4 => match state.mine {
            None => {
                let create = "CREATE TEMP TABLE IF NOT EXISTS mine(a)";
                client.insert(create, &[]).await?;
                state.mine = Some(0);
                Ok(())
            }
            Some(rows) => {
                let result = client.insert("INSERT INTO mine VALUES(1)", &[]).await;
                changed(state, result)?;
                state.mine = Some(rows + 1);
                Ok(())
            }
        },
        _ => check_state(client, state).await,
    }
}

fn changed(state: &mut SessionState, result: Result<i64, Failure>) -> Result<(), Failure> {
    state.last = None;
    state.last = Some(result?);
    state.total += 1;
    Ok(())
}

/// Compares the state of the connection with the expected one.
async fn check_state(client: &Client, state: &SessionState) -> Result<(), Failure> {
    let (sql, mine) = match state.mine {
        Some(rows) => (
            "SELECT total_changes(), last_insert_rowid(), (SELECT count(*) FROM mine)",
            rows,
        ),
        None => ("SELECT total_changes(), last_insert_rowid(), 0", 0),
    };
    let params = params(&[]);
    let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
    let Reply::Rows(rows) = client.call(&Request::QuerySql { db, sql, params }).await? else {
        return Err(Failure::Unknown);
    };
    let found: Vec<Option<i64>> = rows.concat().iter().map(integer).collect();
    let as_expected = matches!(found[..], [Some(total), Some(last), Some(rows)]
        if total == state.total && state.last.is_none_or(|known| known == last) && rows == mine);
    if !state.unsure && !as_expected {
        let text = format!("the session state is {found:?}, expected {state:?}");
        client.report_violation(text);
    }
    Ok(())
}

fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::Integer(number) => Some(*number),
        _ => None,
    }
}
