//! Random transactions that read before they write, interleaved on one node. Each one that commits is run again on plain SQLite,
//! alone and in commit order, and must be told the same there. One that is refused must still read its snapshot.

use std::collections::{BTreeMap, VecDeque};

use dq_fuzz::harness::{Harness, Setup, prepare, request};
use dq_raft::testing::rng::Rng;
use dq_wire::request::Request;
use dq_wire::{ParamsBuf, Response, RowsEnd, Value, ValueRef};
use rusqlite::Connection;
use rusqlite::types::ValueRef as SqliteValue;

const SCHEMA: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v); \
    WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 7) INSERT INTO t SELECT i, 0 FROM n; \
    CREATE TABLE log (id INTEGER PRIMARY KEY, v UNIQUE); CREATE TABLE shape (a); CREATE VIEW seen AS SELECT 1 AS n FROM t LIMIT 1";
const TEMP_SCHEMA: &str = "CREATE TEMP TABLE own (k)";

const BY_KEY: &str = "SELECT v FROM t WHERE k = ?";

/// Its rows take several jobs, so an INTERRUPT cuts them short.
const LONG: &str = "SELECT v, zeroblob(30000) FROM t WHERE k >= ? % 2 ORDER BY k";

const QUERIES: [&str; 12] = [
    BY_KEY,
    BY_KEY,
    LONG,
    "SELECT count(*) FROM log WHERE v % 8 = ?",
    "SELECT v > 2 FROM t WHERE k = ?",
    "SELECT abs(-9223372036854775807 - v % 2) FROM t WHERE k = ?",
    "SELECT v FROM t JOIN own USING (k) WHERE k <= ? ORDER BY k",
    "SELECT * FROM shape",
    "SELECT * FROM seen",
    "SELECT * FROM sometimes",
    "PRAGMA user_version",
    "SELECT name FROM pragma_table_info('shape')",
];

/// Statements that take no lock.
const OTHERS: [&str; 6] = [
    "SAVEPOINT s",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "RELEASE s",
    "PRAGMA defer_foreign_keys = ON",
    "INSERT INTO own SELECT v % 8 FROM t WHERE k = ?",
];

const WRITES: [&str; 5] = [
    "UPDATE t SET v = v + 1 WHERE k = ?",
    "UPDATE t SET v = v + 1 WHERE k = ?",
    "UPDATE t SET v = 0 WHERE k = ? AND v > 3",
    "INSERT INTO log (v) VALUES (?)",
    "DELETE FROM log WHERE v = ?",
];

const SCHEMA_CHANGES: [&str; 7] = [
    "ALTER TABLE shape RENAME a TO b",
    "ALTER TABLE shape RENAME b TO a",
    "CREATE TABLE sometimes (a)",
    "DROP TABLE sometimes",
    "DROP VIEW seen; CREATE VIEW seen AS SELECT 2 AS n FROM t LIMIT 1",
    "DROP VIEW seen; CREATE VIEW seen AS SELECT 1 AS n FROM t LIMIT 1",
    "PRAGMA user_version = 7",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Query,
    Write,
    Other,
    Prepare,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Statement {
    kind: Kind,
    sql: &'static str,
    /// The value of its parameter, if it has one.
    key: i64,
}

/// What a client is told.
#[derive(Debug, Clone, PartialEq)]
enum Told {
    Rows(Vec<Vec<u8>>, Vec<Vec<Value>>),
    /// The count of rows, and the id of an inserted one.
    Changed(u64, Option<i64>),
    Done,
    Failed(u64),
}

type Message = (dq_wire::Header, Vec<u8>);

struct Client {
    id: u64,
    /// Its counterpart on plain SQLite.
    plain: Connection,
    /// Its prepared statements, which outlast transactions.
    prepared: BTreeMap<&'static str, u32>,
    /// The rest of its transaction.
    script: VecDeque<Statement>,
    /// The statement in flight, and the messages of its response so far.
    asked: Option<(Statement, Vec<Message>)>,
    told: Vec<(Statement, Told)>,
}

impl Statement {
    fn other(sql: &'static str) -> Statement {
        let (kind, key) = (Kind::Other, 0);
        Statement { kind, sql, key }
    }

    fn parameter(&self) -> Option<i64> {
        self.sql.contains('?').then_some(self.key)
    }

    /// Any other statement repeats the counters of an earlier one.
    fn result(&self, changes: u64, row_id: i64) -> Told {
        if WRITES.contains(&self.sql) {
            Told::Changed(changes, self.sql.starts_with("INSERT").then_some(row_id))
        } else {
            Told::Done
        }
    }

    fn on_plain_sqlite(&self, db: &Connection) -> rusqlite::Result<Told> {
        if self.kind == Kind::Prepare {
            return db.prepare(self.sql).map(|_| Told::Done);
        }
        let parameters = rusqlite::params_from_iter(self.parameter());
        if self.kind != Kind::Query {
            match self.parameter() {
                Some(_) => db.execute(self.sql, parameters).map(drop)?,
                None => db.execute_batch(self.sql)?,
            }
            return Ok(self.result(db.changes(), db.last_insert_rowid()));
        }
        let mut stmt = db.prepare(self.sql)?;
        let names: Vec<Vec<u8>> = stmt.column_names().map(Vec::from).collect();
        let rows = stmt.query_map(parameters, |row| {
            let value = |at| match row.get_ref_unwrap(at) {
                SqliteValue::Null => Value::Null,
                SqliteValue::Integer(number) => Value::Integer(number),
                SqliteValue::Real(number) => Value::Float(number),
                SqliteValue::Text(text) => Value::Text(text.to_vec()),
                SqliteValue::Blob(blob) => Value::Blob(blob.to_vec()),
            };
            Ok((0..names.len()).map(value).collect())
        })?;
        let rows = rows.collect::<Result<_, _>>()?;
        Ok(Told::Rows(names, rows))
    }

    /// Returns whether two responses agree, as far as both go.
    fn agrees(&self, one: &Told, other: &Told) -> bool {
        match (one, other) {
            (Told::Rows(_, one), Told::Rows(_, other)) if self.sql == LONG => {
                one.iter().zip(other).all(|(one, other)| one == other)
            }
            _ => one == other,
        }
    }
}

fn random_transaction(rng: &mut Rng) -> VecDeque<Statement> {
    let mut script = VecDeque::from([Statement::other("BEGIN")]);
    let mut add = |rng: &mut Rng, kind, of: &[&'static str]| {
        let (sql, key) = (*rng.pick(of), rng.below(8));
        if kind != Kind::Other && !sql.contains(';') && rng.percent(10) {
            let kind = Kind::Prepare;
            script.push_back(Statement { kind, sql, key });
        }
        script.push_back(Statement { kind, sql, key });
    };
    // A transaction has no snapshot until it reads a table, here as in SQLite.
    add(rng, Kind::Query, &[BY_KEY]);
    for writes in [false, true] {
        for _ in 0..rng.below(3) {
            if rng.percent(75) {
                add(rng, Kind::Query, &QUERIES);
            } else {
                add(rng, Kind::Other, &OTHERS);
            }
        }
        if !writes || rng.percent(30) {
            let changes_schema = rng.percent(25);
            let of = if changes_schema {
                &SCHEMA_CHANGES[..]
            } else {
                &WRITES
            };
            add(rng, Kind::Write, of);
        }
    }
    script
}

impl Client {
    fn send(&mut self, harness: &mut Harness, statement: Statement) {
        let values = Vec::from_iter(statement.parameter().map(ValueRef::Integer));
        let params = ParamsBuf::from_values(&values);
        let (sql, params) = (statement.sql.as_bytes(), params.as_params());
        let mut bytes = match (statement.kind, self.prepared.get(statement.sql)) {
            (Kind::Prepare, _) => prepare(statement.sql),
            (Kind::Query, Some(&stmt)) => request(&Request::Query {
                db: 0,
                stmt,
                params,
            }),
            (Kind::Query, None) => request(&Request::QuerySql { db: 0, sql, params }),
            (_, Some(&stmt)) => request(&Request::Exec {
                db: 0,
                stmt,
                params,
            }),
            (_, None) => request(&Request::ExecSql { db: 0, sql, params }),
        };
        if statement.kind == Kind::Query && statement.sql == LONG {
            Request::Interrupt { db: 0 }.encode(&mut bytes);
        }
        self.asked = Some((statement, Vec::new()));
        harness.send(self.id, &bytes);
        harness.turn();
    }

    /// Returns the response to the statement in flight, once it is complete.
    fn receive(&mut self, harness: &mut Harness) -> Option<(Statement, Told)> {
        let (statement, messages) = self.asked.as_mut()?;
        harness.results(self.id);
        messages.extend(harness.messages(self.id));
        let (statement, mut names, mut rows) = (*statement, Vec::new(), Vec::new());
        let told = messages.iter().find_map(|(header, body)| {
            match Response::decode(header, body).expect("a valid response") {
                Response::Failure { code, .. } => Some(Told::Failed(code)),
                Response::Result {
                    last_insert_id,
                    rows_affected,
                } => Some(statement.result(rows_affected, last_insert_id.cast_signed())),
                Response::Stmt { id, .. } => {
                    self.prepared.insert(statement.sql, id);
                    Some(Told::Done)
                }
                Response::Rows(mut part) => {
                    names = part.columns().iter().map(|name| name.to_vec()).collect();
                    let mut row = Vec::new();
                    while part.next_row(&mut row).expect("a valid row") {
                        rows.push(row.iter().map(ValueRef::to_value).collect());
                    }
                    let is_last = part.end() == Some(RowsEnd::Done) && statement.sql != LONG;
                    is_last.then(|| Told::Rows(names.clone(), rows.clone()))
                }
                // The response to the INTERRUPT.
                _ => Some(Told::Rows(names.clone(), rows.clone())),
            }
        })?;
        self.asked = None;
        Some((statement, told))
    }

    fn is_refused(&self) -> bool {
        self.told.iter().any(|(_, told)| *told == Told::Failed(517))
    }

    /// Takes a response, or else sends the next statement. Returns whether its transaction is still open.
    fn advance(&mut self, harness: &mut Harness) -> Result<bool, String> {
        if self.asked.is_none() {
            let next = self.script.pop_front();
            let next = next.map_or_else(|| self.end(), Ok)?;
            self.send(harness, next);
            return Ok(true);
        }
        let Some((statement, told)) = self.receive(harness) else {
            return Ok(true);
        };
        let earlier = self.told.iter().rfind(|(earlier, _)| *earlier == statement);
        match (statement.sql, &told) {
            ("COMMIT" | "ROLLBACK", Told::Done) => {
                self.told.clear();
                return Ok(false);
            }
            (_, Told::Failed(517)) if !self.is_refused() => {
                // The rows of a TEMP table may have changed since.
                let reads = self.told.iter().map(|(statement, _)| *statement);
                let reads = reads.filter(|it| it.kind == Kind::Query && !it.sql.contains("own"));
                self.script = reads.collect();
            }
            _ if self.is_refused() && !earlier.is_some_and(|it| statement.agrees(&it.1, &told)) => {
                return Err(format!(
                    "{statement:?} has lost its snapshot: {told:?} after {earlier:?}"
                ));
            }
            ("COMMIT" | "ROLLBACK", _) => return Err(format!("{statement:?}: {told:?}")),
            _ => {}
        }
        self.told.push((statement, told));
        Ok(true)
    }

    /// Returns the statement that ends the transaction. One that has written holds the lock, so it is the next to commit.
    fn end(&self) -> Result<Statement, String> {
        let has_written = self.told.iter().any(|(statement, told)| {
            statement.kind == Kind::Write && !matches!(told, Told::Failed(_))
        });
        if !has_written {
            return Ok(Statement::other("ROLLBACK"));
        }
        // This makes the connection notice the others' changes of the schema.
        let reload = self
            .plain
            .execute_batch("SELECT 1 FROM sqlite_master WHERE 0");
        reload.expect("the file is readable");
        for (statement, told) in &self.told {
            let plain = statement
                .on_plain_sqlite(&self.plain)
                .unwrap_or_else(|error| {
                    let code = error.sqlite_error().map_or(1, |it| it.extended_code.get());
                    Told::Failed(code.unsigned_abs().into())
                });
            if !statement.agrees(told, &plain) {
                return Err(format!(
                    "{statement:?}: {told:?}, but SQLite says {plain:?}"
                ));
            }
        }
        self.plain.execute_batch("COMMIT").expect("it is alone");
        Ok(Statement::other("COMMIT"))
    }
}

/// Runs a seed. Returns the node's counts of refreshes, or the first difference.
pub(crate) fn run(seed: u64) -> Result<[u64; 3], String> {
    let mut rng = Rng::new(seed);
    let mut harness = Harness::start(Setup {
        refresh_transactions: true,
        ..Setup::of(*rng.pick(&[0, 32, 128]), true)
    });
    harness.machine.set_busy_timeout(60_000);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut clients = [0, 1, 2, 3].map(|number| {
        let id = harness.client("d");
        let plain = Connection::open(directory.path().join("plain.db")).expect("it opens");
        plain
            .execute_batch("PRAGMA synchronous = OFF")
            .expect("a setting");
        for sql in [SCHEMA, TEMP_SCHEMA].into_iter().skip(number.min(1)) {
            harness.write(id, sql);
            plain.execute_batch(sql).expect("a valid schema");
        }
        harness.messages(id);
        Client {
            id,
            plain,
            prepared: BTreeMap::new(),
            script: random_transaction(&mut rng),
            asked: None,
            told: Vec::new(),
        }
    });
    // Commits stay in flight for a while, so that the head is ahead of what transactions read.
    harness.defer_disk = true;
    for _ in 0..4000 {
        let client = &mut clients[rng.below(4)];
        if !client.advance(&mut harness)? {
            client.script = random_transaction(&mut rng);
        }
        if rng.percent(20) && harness.finish_disk() {
            harness.turn();
        }
    }
    Ok(harness.machine.counters().refreshes)
}
