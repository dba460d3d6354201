//! The differential test under faults: a timeout, a cancel or a busy lock hits each position of a transaction, whose
//! client sends the rest regardless. The statements that were reported as done are replayed on SQLite, and the tables
//! must match.

use dq_blackbox::http::start_with;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, pool, wait_until};
use dq_blackbox::wire::{Wire, exec};
use serde_json::{Value, json};

use super::{ENDLESS, results};

/// The database that [`Wire`] opens.
const DATABASE: &str = "hostile.db";

const SCHEMA: &str = "DROP TABLE IF EXISTS t; CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)";

/// Each subset of these, and of [`AFTER`], gives a different sum.
const WRITES: [&str; 3] = [
    "INSERT INTO t VALUES (10)",
    "UPDATE t SET a = 101 WHERE a = 1",
    "DELETE FROM t WHERE a = 2",
];

/// Follows the transaction.
const AFTER: &str = "INSERT INTO t VALUES (1000)";

const SUM: &str = "SELECT sum(a) FROM t";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Wire,
    Http,
    /// HTTP with `?transaction` in place of BEGIN and COMMIT.
    HttpTransaction,
    Shell,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Timeout,
    Cancel,
    /// An operator cancels a statement that waits for the write lock.
    CancelWaiting,
    Busy,
}

impl Fault {
    fn needs_lock_holder(self) -> bool {
        matches!(self, Fault::CancelWaiting | Fault::Busy)
    }

    /// Returns a transaction whose statement at `position` the fault can hit.
    fn transaction(self, position: usize) -> Option<Vec<String>> {
        let mut all = WRITES.map(String::from).to_vec();
        let begin = if position == 0 {
            "BEGIN IMMEDIATE"
        } else {
            "BEGIN"
        };
        if self.needs_lock_holder() {
            // Only the first write waits for the lock.
            let reads = (1..position).map(|_| "SELECT a FROM t WHERE a < 0".to_owned());
            all.splice(..0, reads);
        } else {
            all.insert(position.checked_sub(1)?, format!("INSERT INTO t {ENDLESS}"));
        }
        all.insert(0, begin.to_owned());
        all.extend(["COMMIT", AFTER].map(String::from));
        Some(all)
    }

    fn message(self) -> &'static str {
        match self {
            Fault::Timeout => "statement timeout",
            Fault::Cancel | Fault::CancelWaiting => "ended by an operator",
            Fault::Busy => "database is locked",
        }
    }
}

impl Client {
    /// Sends all statements, and returns the error of each.
    fn send(self, server: &Server, http: &str, all: &[String]) -> Vec<Option<String>> {
        let error = |result: &Value| match result["error"].as_str() {
            None if result["rolled_back"] == true => Some("rolled back".to_owned()),
            error => error.map(String::from),
        };
        let post = |more: &str, all: &[String]| -> Vec<Option<String>> {
            let results = results(http, &format!("execute?db={DATABASE}{more}"), &json!(all));
            results.iter().map(error).collect()
        };
        match self {
            Client::Wire => {
                let mut wire = Wire::open(server).expect("opens");
                let send = |sql| Some(wire.ask(&exec(sql)).expect("answered").failure()?.1);
                all.iter().map(send).collect()
            }
            Client::Http => post("", all),
            Client::HttpTransaction => {
                // The last result stands for the transaction, and so for the statements that have none.
                let mut errors = post("&transaction", &all[1..all.len() - 2]);
                let last = errors.last().expect("a result").clone();
                errors.insert(0, last.clone());
                errors.resize(all.len(), last);
                errors
            }
            Client::Shell => {
                let mut shell =
                    dq_server(["sql", "--server", server.address(), "--database", DATABASE]);
                let (_, _, said) = shell
                    .args([".bail off", &(all.join(";\n") + ";\n")])
                    .streams();
                let error = |line| {
                    said.lines()
                        .find(|it| it.starts_with(&format!("-c:{line}:")))
                };
                (1..=all.len())
                    .map(|line| error(line).map(String::from))
                    .collect()
            }
        }
    }
}

/// Runs `send` while the fault hits once. The statements after it find the lock free, so nothing else stops them.
fn inject<T: Send>(fault: Fault, server: &Server, send: impl FnOnce() -> T + Send) -> T {
    let (cluster, address) = (cluster([server]), server.address());
    let target = || {
        let listed = cluster.statements_at(address).expect("it answers");
        listed.into_iter().flatten().find_map(|it| {
            let sql = it.sql?;
            (it.state.starts_with("waits to write") || sql.contains(ENDLESS))
                .then_some((it.id, sql))
        })
    };
    let mut holder = Wire::open(server).expect("opens");
    holder.exec(if fault.needs_lock_holder() {
        "BEGIN IMMEDIATE"
    } else {
        "BEGIN"
    });
    std::thread::scope(|scope| {
        let sent = scope.spawn(send);
        let hit = wait_until(TIMEOUT, target, |it| it.is_some() || sent.is_finished());
        if let Some((id, _)) = &hit {
            if matches!(fault, Fault::Cancel | Fault::CancelWaiting) {
                cluster.end_statement_at(address, *id).expect("cancelled");
            }
            wait_until(TIMEOUT, target, |it| *it != hit);
        }
        holder.exec("ROLLBACK");
        sent.join().expect("no panic")
    })
}

/// Returns the sum that SQLite has after the statements without an error. A failed COMMIT counts as a rollback.
fn replay(all: &[String], errors: &[Option<String>]) -> i64 {
    let sqlite = rusqlite::Connection::open_in_memory().expect("it opens");
    let run = |sql: &str| sqlite.execute_batch(sql).expect(sql);
    run(SCHEMA);
    for (sql, error) in all.iter().zip(errors) {
        match error {
            None => run(sql),
            Some(_) if sql == "COMMIT" && !sqlite.is_autocommit() => run("ROLLBACK"),
            Some(_) => {}
        }
    }
    sqlite.query_row(SUM, [], |row| row.get(0)).expect("a sum")
}

fn check(client: Client) {
    for fault in [
        Fault::Timeout,
        Fault::Cancel,
        Fault::CancelWaiting,
        Fault::Busy,
    ] {
        let mut options = Options::quick(1);
        options.busy_timeout_ms = Some(if fault == Fault::Busy { 500 } else { 600_000 });
        if fault == Fault::Timeout {
            options = options.with(&["--statement-timeout", "1000"]);
        }
        let (server, http) = start_with(options);
        let pool = pool([&server], DATABASE);
        let locks_at_once = client == Client::HttpTransaction && fault.needs_lock_holder();
        let last = if locks_at_once { 0 } else { WRITES.len() + 1 };
        for position in 0..=last {
            let Some(all) = fault.transaction(position) else {
                continue;
            };
            pool.run(SCHEMA);
            let errors = inject(fault, &server, || client.send(&server, &http, &all));
            let case = format!("{fault:?} at {position}: {all:#?} {errors:#?}");
            assert_eq!(errors.len(), all.len(), "{case}");
            let hit = errors[position].as_deref().unwrap_or_default();
            assert!(hit.contains(fault.message()), "{case}");
            let sum = pool.number(SUM);
            assert_eq!(sum, replay(&all, &errors), "{case}");
            // As in SQLite, a busy error and a failed BEGIN end no transaction: the client can repeat the statement.
            if client == Client::Wire && (fault == Fault::Busy || position == 0) {
                continue;
            }
            assert_eq!(sum % 1000, 3, "{case}");
            if matches!(client, Client::Http | Client::HttpTransaction) {
                assert!(errors.iter().all(Option::is_some), "{case}");
            } else if fault != Fault::Busy {
                assert_eq!(sum, 1003, "the session is usable again: {case}");
            }
        }
    }
}

#[test]
fn lost_transaction_stores_nothing_over_the_wire() {
    check(Client::Wire);
}

#[test]
fn lost_transaction_stores_nothing_over_http() {
    check(Client::Http);
    check(Client::HttpTransaction);
}

#[test]
fn lost_transaction_stores_nothing_in_the_shell() {
    check(Client::Shell);
}
