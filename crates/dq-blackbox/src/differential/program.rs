//! Programs: the requests of several connections, one after another.

use dq_wire::Value;

use super::expression::random_value;
use super::schema::{Kind, Schema};
use super::statement::{Statement, Statements};
use crate::conformance::text::{quote, show_values};
use crate::rng::Rng;

/// Number of connections of a program.
pub(super) const CONNECTIONS: usize = 3;

/// A request on one of the connections.
#[derive(Debug, Clone)]
pub struct Op {
    /// Number of the connection, from 0.
    pub connection: usize,
    pub ask: Ask,
}

/// A connection's request, in the words of conformance cases. Prepared statements are named by the position of their
/// PREPARE among all of the program, since the server chooses their ids.
#[derive(Debug, Clone)]
pub enum Ask {
    /// Any other request.
    Request(String),
    /// PREPARE of the statement with this name.
    Prepare(usize, String),
    /// EXEC of it.
    Exec(usize, String),
    /// QUERY of it.
    Query(usize, String),
    /// FINALIZE of it.
    Finalize(usize),
}

/// The generator's view of a connection.
#[derive(Debug, Default)]
struct Session {
    in_transaction: bool,
    savepoints: usize,
    /// Prepared statements: name, whether they return rows, number of parameters.
    prepared: Vec<(usize, bool, usize)>,
}

/// The servers that survive an `INSERT OR FAIL` that stores a row and then fails. C dqlite 1.18.8 hangs after one, and
/// releases that have not been tried are spared it too.
const SURVIVE_OR_FAIL: [&str; 2] = ["dq", "c-1.11.1"];

/// Returns a program of `length` requests, for a comparison with `target`.
///
/// It avoids requests that end C dqlite 1.11.1's process or make it hang: RETURNING, statements
/// that change something sent as queries, VACUUM, use of finalized statements.
pub(super) fn generate(seed: u64, length: usize, target: &str) -> Vec<Op> {
    let mut rng = Rng::new(seed);
    let mut statements = Statements {
        rng: &mut rng,
        schema: Schema::default(),
        params_percent: 60,
        uses_or_fail: SURVIVE_OR_FAIL.contains(&target),
    };
    let mut sessions: [Session; CONNECTIONS] = Default::default();
    let mut ops = Vec::with_capacity(length);
    let mut prepared = 0;
    let mut connection = 0;
    let mut burst = 0;
    while ops.len() < length {
        // Transactions that stay open during requests of other connections are the interesting
        // ones, but most requests should not fail because of them.
        let ends = sessions[connection].in_transaction && statements.rng.percent(75);
        if burst == 0 && ends {
            let ask = end_of_transaction(&mut statements, &mut sessions[connection]);
            let ask = Ask::Request(ask);
            ops.push(Op { connection, ask });
        }
        if burst == 0 {
            connection = statements.rng.below(CONNECTIONS);
            burst = 1 + statements.rng.below(20);
        }
        burst -= 1;
        let session = &mut sessions[connection];
        let ask = match statements.rng.below(100) {
            0..=4 => prepare(&mut statements, session, &mut prepared),
            5..=16 => run_prepared(&mut statements, session),
            17 => finalize(&mut statements, session),
            _ => Ask::Request(draw(&mut statements, session)),
        };
        ops.push(Op { connection, ask });
    }
    ops
}

fn draw(statements: &mut Statements<'_>, session: &mut Session) -> String {
    if session.in_transaction && statements.rng.percent(15) {
        return end_of_transaction(statements, session);
    }
    match statements.rng.below(82) {
        0..=5 if !session.in_transaction => {
            session.in_transaction = true;
            let begin = *statements
                .rng
                .pick(&["begin", "begin immediate", "begin exclusive"]);
            exec_sql(begin)
        }
        6 => {
            let misplaced = *statements.rng.pick(&["begin", "commit", "rollback", "end"]);
            exec_sql(misplaced)
        }
        7..=9 => savepoint(statements, session),
        10..=13 if !session.in_transaction => exec(statements.definition()),
        14..=45 => exec(statements.change()),
        46..=75 => query(statements.read()),
        76 => exec(statements.set_pragma()),
        77 => query(statements.get_pragma()),
        78 if statements.rng.percent(30) => exec(statements.read()),
        78 => exec(statements.mistake(false)),
        79 => query(statements.mistake(true)),
        80 => "INTERRUPT".to_owned(),
        _ => {
            let mut texts = Vec::new();
            for _ in 0..2 + statements.rng.below(2) {
                let percent = std::mem::take(&mut statements.params_percent);
                texts.push(statements.change().sql);
                statements.params_percent = percent;
            }
            exec_sql(&texts.join("; "))
        }
    }
}

fn end_of_transaction(statements: &mut Statements<'_>, session: &mut Session) -> String {
    session.in_transaction = false;
    session.savepoints = 0;
    exec_sql(match statements.rng.below(4) {
        0 => "rollback",
        _ => "commit",
    })
}

fn savepoint(statements: &mut Statements<'_>, session: &mut Session) -> String {
    let name = session.savepoints;
    match statements.rng.below(4) {
        0 if name > 0 => {
            session.savepoints -= 1;
            exec_sql(&format!("release s{}", name - 1))
        }
        1 if name > 0 => exec_sql(&format!("rollback to s{}", name - 1)),
        2 if name == 0 => exec_sql("release nothing"),
        _ if session.in_transaction => {
            session.savepoints += 1;
            exec_sql(&format!("savepoint s{name}"))
        }
        _ => {
            session.in_transaction = true;
            session.savepoints = 1;
            exec_sql("savepoint s0")
        }
    }
}

fn prepare(statements: &mut Statements<'_>, session: &mut Session, next: &mut usize) -> Ask {
    let reads = statements.rng.percent(50);
    let statement = if reads {
        statements.read()
    } else {
        statements.change()
    };
    let name = *next;
    *next += 1;
    session.prepared.push((name, reads, statement.params.len()));
    Ask::Prepare(name, quote(statement.sql))
}

fn run_prepared(statements: &mut Statements<'_>, session: &mut Session) -> Ask {
    if session.prepared.is_empty() {
        return Ask::Request(query(statements.read()));
    }
    let (name, reads, count) = *statements.rng.pick(&session.prepared);
    // An integer or NULL suits any column. But not the largest integer: as a real its digits differ
    // between versions, and after the largest row id SQLite draws them at random.
    let values = (0..count).map(|_| match random_value(statements.rng, Kind::Integer) {
        Value::Integer(n) if n.unsigned_abs() < 1 << 40 => Value::Integer(n),
        _ => Value::Null,
    });
    let params = show_values(&values.collect::<Vec<_>>());
    if reads {
        Ask::Query(name, params)
    } else {
        Ask::Exec(name, params)
    }
}

fn finalize(statements: &mut Statements<'_>, session: &mut Session) -> Ask {
    if session.prepared.is_empty() {
        return Ask::Request("FINALIZE 3".to_owned());
    }
    let at = statements.rng.below(session.prepared.len());
    Ask::Finalize(session.prepared.swap_remove(at).0)
}

fn exec_sql(sql: &str) -> String {
    format!("EXEC_SQL {}", quote(sql))
}

fn exec(statement: Statement) -> String {
    let params = show_values(&statement.params);
    format!("EXEC_SQL {}{params}", quote(statement.sql))
}

fn query(statement: Statement) -> String {
    let params = show_values(&statement.params);
    format!("QUERY_SQL {}{params}", quote(statement.sql))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generator_is_deterministic() {
        let printed = |seed| format!("{:?}", generate(seed, 300, "dq"));
        assert_eq!(printed(5), printed(5));
        assert_ne!(printed(5), printed(6));
    }

    #[test]
    fn generator_covers_all_request_kinds_on_all_connections() {
        let ops = generate(1, 2000, "dq");
        for connection in 0..CONNECTIONS {
            let of = |is: fn(&Ask) -> bool| {
                ops.iter()
                    .any(|op| op.connection == connection && is(&op.ask))
            };
            assert!(of(
                |ask| matches!(ask, Ask::Request(r) if r.starts_with("EXEC"))
            ));
            assert!(of(
                |ask| matches!(ask, Ask::Request(r) if r.starts_with("QUERY"))
            ));
            assert!(of(|ask| matches!(ask, Ask::Prepare(..))));
            assert!(of(|ask| matches!(ask, Ask::Exec(..))));
            assert!(of(|ask| matches!(ask, Ask::Query(..))));
            assert!(of(|ask| matches!(ask, Ask::Finalize(..))));
        }
    }
}
