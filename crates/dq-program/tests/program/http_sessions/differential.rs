//! Random requests and scripts, compared with SQLite on a new connection for each.
//!
//! All clients use one database at the same time, and so the same pooled sessions. Each has tables of its own, so that
//! its results do not depend on the order of the requests. `DQ_SEED` chooses the first seed, `DQ_SEEDS` their number.

use std::path::Path;

use dq_blackbox::http::start_three;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::{self, Sql, pool};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};

use super::results;

const CLIENTS: usize = 4;

/// In these texts `#` stands for the number of the client.
const SCHEMA: &str = "CREATE TABLE p# (id INTEGER PRIMARY KEY, name TEXT UNIQUE, temp REAL);
    CREATE TABLE c# (p REFERENCES p# ON DELETE CASCADE, n CHECK (n IS NOT 3));
    CREATE TABLE \"s #\" (id INTEGER PRIMARY KEY, n INT) STRICT;
    CREATE TABLE d# (p REFERENCES p# DEFERRABLE INITIALLY DEFERRED);
    CREATE TRIGGER g# BEFORE INSERT ON c# WHEN new.n = 4 BEGIN SELECT RAISE(FAIL, 'four'); END";

const CONTENT: [&str; 4] = [
    "SELECT * FROM main.p#",
    "SELECT rowid, * FROM c#",
    "SELECT * FROM main.\"s #\"",
    "SELECT * FROM d#",
];

/// `~` stands for a small number, `?` for a real, and `^` for the number of another client.
const INSERTS: [&str; 13] = [
    "INSERT INTO p# (name, temp) VALUES ('n~~', ?)",
    "INSERT INTO [p#] VALUES (~, 'begin; ~', ?), (~~, 'pragma~', ?)",
    "INSERT OR FAIL INTO p# (name) VALUES ('f~~'), ('f~'), ('f~')",
    "INSERT OR IGNORE INTO p# (id) VALUES (~)",
    "REPLACE INTO `p#` (id, temp) VALUES (~, ?)",
    "INSERT INTO p# (name) VALUES ('r~~') RETURNING id, name",
    "INSERT INTO c# VALUES (last_insert_rowid(), changes())",
    "INSERT INTO c# VALUES (~, ~), (~, ~)",
    "WITH x AS (SELECT id FROM p#) INSERT INTO c# SELECT id, id % 7 FROM x LIMIT 3",
    "INSERT INTO \"s #\" (n) VALUES (~), (~), ('x')",
    "INSERT INTO \"s #\" (n) VALUES (~), ('~')",
    "INSERT INTO d# VALUES (~~)",
    "INSERT INTO scratch VALUES (~)",
];

const CHANGES: [&str; 4] = [
    "UPDATE p# SET temp = ? WHERE id % 3 = ~",
    "UPDATE OR FAIL c# SET n = n + 1",
    "DELETE FROM p# WHERE id % 10 = ~",
    "DELETE FROM d#",
];

const QUERIES: [&str; 9] = [
    "SELECT last_insert_rowid(), changes(), total_changes()",
    "SELECT id, name, quote(temp) FROM p# ORDER BY id DESC LIMIT 3",
    "SELECT count(*), sum(n) FROM \"s #\"",
    "SELECT p, n FROM c# LIMIT 3",
    "SELECT * FROM scratch",
    "SELECT 'a' LIKE 'A'",
    "PRAGMA foreign_keys",
    "SELECT absent FROM p#",
    "SELEC 1",
];

const SETTINGS: [&str; 6] = [
    "PRAGMA foreign_keys = OFF",
    "PRAGMA main.\"foreign_keys\"(1)",
    "PRAGMA ignore_check_constraints = ON",
    "PRAGMA case_sensitive_like = ON",
    "PRAGMA reverse_unordered_selects = ON",
    "PRAGMA query_only = 0",
];

const TEMPORARY: [&str; 3] = [
    "CREATE TEMP TABLE scratch (a)",
    "CREATE TABLE \"temp\".\"s #\" (id INTEGER PRIMARY KEY, n)",
    "CREATE TABLE temp.p^ (id, name, temp)",
];

/// A statement, and what the model has to know about it.
#[derive(Debug)]
struct Statement {
    sql: String,
    reals: Vec<f64>,
    inserts: bool,
    changes: bool,
}

impl Statement {
    fn new(rng: &mut Rng, client: usize, template: &str) -> Statement {
        let mut sql = (*rng.pick(&["", "", "", "/* COMMIT; */ ", "-- temp\n"])).to_owned();
        let mut reals = Vec::new();
        for character in template.chars() {
            match character {
                '#' => sql += &client.to_string(),
                '^' => sql += &((client + 1) % CLIENTS).to_string(),
                '~' => sql += &rng.below(10).to_string(),
                other => sql.push(other),
            }
            if character == '?' {
                let scale = 10f64.powi(rng.below(40) - 20);
                reals.push((rng.word() >> 11) as f64 / (1u64 << 53) as f64 * scale);
            }
        }
        let inserts = template.contains("INTO");
        Statement {
            sql,
            reals,
            inserts,
            changes: inserts || CHANGES.contains(&template),
        }
    }

    /// `more` are further templates. Without `may_create` there are no temporary tables.
    fn random(rng: &mut Rng, client: usize, more: &[&str], may_create: bool) -> Statement {
        let templates: &[&str] = match rng.below(20) {
            0..=7 => &INSERTS,
            8 | 9 => &CHANGES,
            10 | 11 => &SETTINGS,
            12 if may_create => &TEMPORARY,
            13 | 14 => more,
            _ => &QUERIES,
        };
        let template = *rng.pick(templates);
        Statement::new(rng, client, template)
    }

    /// Returns the result on SQLite as `/db/request` has it, without columns and types.
    fn run(&self, connection: &Connection) -> Result<Value, String> {
        let run = || {
            let mut statement = connection.prepare(&self.sql)?;
            let columns = statement.column_count();
            let mut rows = statement.query(rusqlite::params_from_iter(&self.reals))?;
            let mut values = Vec::new();
            while let Some(row) = rows.next()? {
                values.push(Value::from_iter((0..columns).map(
                    |at| match row.get_ref_unwrap(at) {
                        ValueRef::Integer(n) => json!(n),
                        ValueRef::Real(x) => json!(x),
                        ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
                        ValueRef::Null | ValueRef::Blob(_) => Value::Null,
                    },
                )));
            }
            let mut result = json!({});
            if !values.is_empty() {
                result["values"] = values.into();
            } else if columns == 0 && self.changes && connection.changes() > 0 {
                result["rows_affected"] = connection.changes().into();
                if self.inserts && connection.last_insert_rowid() != 0 {
                    result["last_insert_id"] = connection.last_insert_rowid().into();
                }
            }
            Ok(result)
        };
        run().map_err(message)
    }
}

fn message(error: rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqliteFailure(_, Some(text))
        | rusqlite::Error::SqlInputError { msg: text, .. } => text,
        other => panic!("{other}"),
    }
}

fn open(file: &Path, is_query: bool) -> Connection {
    let flags = if is_query {
        OpenFlags::SQLITE_OPEN_READ_ONLY
    } else {
        OpenFlags::default()
    };
    let connection = Connection::open_with_flags(file, flags).expect("it opens");
    let settings = "PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF";
    connection.execute_batch(settings).expect("set");
    connection
}

/// Returns the results that a request has to have. An error is the beginning of the message.
fn model(file: &Path, path: &str, scripts: &[Vec<Statement>]) -> Vec<Result<Value, String>> {
    let (is_query, is_transaction) = (path.starts_with("query"), path.contains("transaction"));
    let connection = open(file, is_query);
    if is_transaction {
        connection.execute_batch("BEGIN").expect("begun");
    }
    let last = scripts.iter().flatten().next_back().expect("a statement");
    let mut has_writes = false;
    let mut run = |statement: &Statement| {
        let sql = &statement.sql;
        let (off, on) = (sql.ends_with(SETTINGS[0]), sql.ends_with(SETTINGS[1]));
        let is_last = std::ptr::eq(statement, last);
        if off && is_last && !has_writes {
            return Err("PRAGMA foreign_keys has no effect on later".to_owned());
        }
        let are_on =
            || connection.query_row("PRAGMA foreign_keys", [], |row| row.get(0)) == Ok(true);
        if off && !is_transaction && !connection.is_autocommit() && are_on() {
            let problem = "PRAGMA foreign_keys has no effect inside a transaction";
            return Err(format!("{problem}: put it before BEGIN"));
        }
        if is_transaction && (off || on && !is_last) {
            if !has_writes {
                let outside = format!("COMMIT; {sql}; BEGIN");
                connection.execute_batch(&outside).expect("set");
            } else if connection.query_row("PRAGMA foreign_keys", [], |row| row.get(0)) != Ok(on) {
                return Err("PRAGMA foreign_keys has no effect once".to_owned());
            }
        }
        has_writes |= connection.prepare(sql).is_ok_and(|it| !it.readonly());
        statement.run(&connection).map_err(|text| match &*text {
            "attempt to write a readonly database" if is_query => "a query cannot write".to_owned(),
            _ => text,
        })
    };
    let (mut results, mut committed, mut is_open) = (Vec::new(), 0, false);
    for script in scripts {
        let (mut result, mut skips_begin) = (Ok(Value::Null), false);
        for statement in script {
            if !is_open {
                committed = results.len();
            }
            result = result.and_then(|_| run(statement));
            match result {
                Ok(_) => is_open = !connection.is_autocommit(),
                Err(_) => skips_begin |= statement.sql.ends_with("BEGIN IMMEDIATE"),
            }
        }
        let has_failed = result.is_err();
        results.push(result);
        if has_failed && is_transaction {
            return results;
        }
        if has_failed && (is_open || skips_begin) {
            break;
        }
    }
    if is_transaction {
        if let Err(error) = connection.execute_batch("COMMIT") {
            return vec![Err(message(error))];
        }
    } else if is_open {
        for result in &mut results[committed..] {
            *result = Err(match result {
                Err(error) => format!("{error}; rolled back"),
                Ok(_) => "rolled back".to_owned(),
            });
        }
    }
    results.resize(scripts.len(), Err("not run".to_owned()));
    results
}

#[track_caller]
fn compare(http: &str, file: &Path, path: &str, scripts: &[Vec<Statement>]) {
    let encode = |script: &Vec<Statement>| {
        let sql: Vec<&str> = script.iter().map(|statement| &*statement.sql).collect();
        let reals = script.iter().flat_map(|statement| &statement.reals);
        Value::from_iter(
            [json!(sql.join(";\n"))]
                .into_iter()
                .chain(reals.map(|x| json!(x))),
        )
    };
    let body = Value::from_iter(scripts.iter().map(encode));
    let want = model(file, path, scripts);
    let got = results(http, path, &body);
    let is_same = |(got, want): (&Value, &Result<Value, String>)| match want {
        Ok(want) => ["values", "rows_affected", "last_insert_id", "error"]
            .iter()
            .all(|key| got[key] == want[key]),
        Err(want) => got["error"]
            .as_str()
            .is_some_and(|got| got.starts_with(want)),
    };
    assert!(
        got.len() == want.len() && got.iter().zip(&want).all(is_same),
        "{path} {body:#}\n got {got:?}\nwant {want:?}"
    );
}

/// Compares the tables of a client.
fn compare_content(http: &str, file: &Path, database: &str, client: usize) {
    let query = |template| vec![Statement::new(&mut Rng::new(0), client, template)];
    compare(
        http,
        file,
        &format!("query?db={database}"),
        &CONTENT.map(query),
    );
}

fn random_request(rng: &mut Rng, client: usize, http: &str, file: &Path, database: &str) {
    let endpoint = *rng.pick(&["execute", "request", "request", "query"]);
    let (is_query, is_transaction) = (endpoint == "query", rng.percent(30));
    let mut more = vec![
        "INSERT OR ROLLBACK INTO p# (id) VALUES (~)",
        "SELECT ?, temp FROM p# ORDER BY id LIMIT 2",
    ];
    if !is_query && !is_transaction {
        more.extend([
            "BEGIN IMMEDIATE",
            "COMMIT",
            "ROLLBACK",
            "PRAGMA query_only = 1",
        ]);
    }
    let mut scripts = Vec::new();
    for _ in 0..=rng.below(6) {
        let count = *rng.pick(&[1, 1, 1, 3]);
        let statement = |_| Statement::random(rng, client, &more, !is_query);
        scripts.push((0..count).map(statement).collect());
    }
    let transaction = if is_transaction { "&transaction" } else { "" };
    let level = *rng.pick(&["weak", "none&freshness=0s"]);
    let path = format!("{endpoint}?db={database}&level={level}{transaction}");
    compare(http, file, &path, &scripts);
}

fn random_script(rng: &mut Rng, client: usize, server: &str, file: &Path, database: &str) {
    let more = ["BEGIN IMMEDIATE", "BEGIN IMMEDIATE", "COMMIT", "ROLLBACK"];
    let connection = open(file, false);
    let (mut script, mut printed, mut said) = (String::new(), String::new(), Vec::new());
    for number in (0..60).rev() {
        let mut statement = match number {
            0 => Statement::new(rng, client, "ROLLBACK"),
            1 => Statement::new(rng, client, "COMMIT"),
            _ => Statement::random(rng, client, &more, true),
        };
        // SQLite ignores this, and the shell refuses it.
        if statement.sql.ends_with(SETTINGS[0]) && !connection.is_autocommit() {
            continue;
        }
        for real in std::mem::take(&mut statement.reals) {
            statement.sql = statement.sql.replacen('?', &format!("{real:?}"), 1);
        }
        script += &format!("{};\n", statement.sql);
        let rows = match statement.run(&connection) {
            Ok(result) => result["values"].as_array().cloned().unwrap_or_default(),
            Err(text) => {
                said.push(format!("-c:{}: {text}", script.lines().count()));
                continue;
            }
        };
        for row in rows {
            let cells = row
                .as_array()
                .expect("a row")
                .iter()
                .map(|cell| match cell {
                    Value::Null => String::new(),
                    Value::String(text) => text.clone(),
                    number => number.to_string(),
                });
            printed += &(cells.collect::<Vec<_>>().join("|") + "\n");
        }
    }
    let mut shell = dq_server(["sql", "--server", server, "--database", database]);
    let (_, output, errors) = shell.args([".bail off", &script]).streams();
    assert_eq!(output, printed, "{script}");
    let errors: Vec<&str> = errors.lines().collect();
    let is_same = |(got, want): (&&str, &String)| got.starts_with(want.as_str());
    assert!(
        errors.len() == said.len() && errors.iter().zip(&said).all(is_same),
        "{script}\n got {errors:#?}\nwant {said:#?}"
    );
}

#[test]
fn random_requests_and_scripts_match_sqlite() {
    let (servers, http) = start_three();
    let first = testutil::setting("DQ_SEED").unwrap_or(1);
    for seed in first..first + testutil::setting("DQ_SEEDS").unwrap_or(1) {
        println!("seed {seed}");
        let (dir, database) = (
            tempfile::tempdir().expect("a directory"),
            &format!("s{seed}"),
        );
        let file = |client: usize| dir.path().join(client.to_string());
        for client in 0..CLIENTS {
            let schema = SCHEMA.replace('#', &client.to_string());
            pool(&servers, database).run(&schema);
            open(&file(client), false)
                .execute_batch(&schema)
                .expect("created");
        }
        let rng = Rng::new(seed);
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                let (mut rng, file, http) = (rng.aside(client as u64), file(client), &http);
                scope.spawn(move || {
                    for _ in 0..100 {
                        // The leader, or a follower.
                        let http = rng.pick(&http[..2]);
                        random_request(&mut rng, client, http, &file, database);
                    }
                });
            }
        });
        // One after the other: the shell does not wait for the transactions of others.
        for client in 0..CLIENTS {
            compare_content(&http[2], &file(client), database, client);
            let mut rng = rng.aside((CLIENTS + client) as u64);
            for _ in 0..3 {
                random_script(
                    &mut rng,
                    client,
                    servers[1].address(),
                    &file(client),
                    database,
                );
            }
            compare_content(&http[2], &file(client), database, client);
        }
    }
}
