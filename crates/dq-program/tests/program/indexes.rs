//! Indexes that another SQLite has computed differently.

use std::fs;

use dq_blackbox::assert_contains;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{Sql, TIMEOUT, fails_with, lead_again, pool, single, wait_for_log};
use dq_wire::sqlite_header::SQLITE_VERSION;

/// The version of SQLite that the node has had before.
const EARLIER: u32 = 3_046_000;

/// What a node of this release writes, if it has a SQLite that this one has never had.
const OF_ANOTHER_NODE: u32 = 1_003_040_001;

const CHECKS: &str = "checking its indexes";
const CONSTRAINT_TRIGGER: i32 = 1811;
const CONSTRAINT_UNIQUE: i32 = 2067;

/// Returns a node whose database `db` was made by a SQLite of this `version`, in which `abs` did what `sign` does now, and
/// `sign` what `abs` does.
fn node_with(version: u32, sql: &str) -> Server {
    let (mut server, dir) = (single(&[]), tempfile::tempdir().expect("a directory"));
    server.kill().expect("it is killed");
    let versions = server.data_dir().join("dq-sqlite-versions");
    let own = fs::read_to_string(&versions).expect("the start has written it");
    assert_eq!(own, format!("{}\n", rusqlite::version_number()));
    fs::write(versions, format!("{EARLIER}\n")).expect("written");
    lead_again(&mut server);
    let file = dir.path().join("db");
    let swap = |sql: &str| {
        sql.replace("abs(", "?(")
            .replace("sign(", "abs(")
            .replace("?(", "sign(")
    };
    let db = rusqlite::Connection::open(&file).expect("it is opened");
    db.execute_batch(&swap(sql)).expect("it is valid");
    let swap_back = "PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(replace(replace(sql, 'abs(', '?('), 'sign(', 'abs('), '?(', 'sign(')";
    db.execute_batch(swap_back).expect("it is valid");
    drop(db);
    let mut content = fs::read(&file).expect("it is read");
    content[SQLITE_VERSION..][..4].copy_from_slice(&version.to_be_bytes());
    // `restore` would mark the file as an application's.
    let mut db = pool([&server], "db").get().expect("it leads");
    db.execute("BEGIN IMMEDIATE", ()).expect("it begins");
    let put = db.query_row("SELECT dq_put_pages(1, ?)", (content,), |_| Ok(()));
    put.and_then(|_| db.execute("COMMIT", ()))
        .expect("it is replaced");
    server
}

const PRICES: &str =
    "CREATE TABLE price (n, cents AS (abs(n))); INSERT INTO price VALUES (-2), (1), (2), (3);";

#[test]
fn indexes_are_rebuilt_once() {
    for (index, query) in [
        ("(abs(n))", "abs(n) = 2"),
        ("(cents)", "cents = 2"),
        ("(n) WHERE abs(n) = 2", "abs(n) = 2 AND n > -9"),
    ] {
        let mut server = node_with(
            EARLIER,
            &format!("{PRICES} CREATE INDEX i ON price {index}"),
        );
        let query = format!("SELECT count(*) FROM price INDEXED BY i WHERE {query}");
        assert_eq!(pool([&server], "db").number(&query), 2, "{index}");
        server.kill().expect("it is killed");
        lead_again(&mut server);
        pool([&server], "db").check_integrity();
        assert_eq!(server.log().matches(CHECKS).count(), 1, "{index}");
    }
}

#[test]
fn indexes_of_a_replaced_machine_are_rebuilt() {
    let server = node_with(
        OF_ANOTHER_NODE,
        &format!("{PRICES} CREATE INDEX i ON price (abs(n))"),
    );
    let db = pool([&server], "db");
    db.check_integrity();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("db");
    dq_server(["backup", "--database=db", "--server", server.address()])
        .arg(&file)
        .succeeds();
    let own = 1_000_000_000 + rusqlite::version_number();
    assert_eq!(
        fs::read(file).expect("it is there")[SQLITE_VERSION..][..4],
        own.to_be_bytes()
    );
}

#[test]
fn index_of_an_application_is_left_alone() {
    for (version, term) in [
        (0, "abs(n)"),
        (3_040_001, "abs(n)"),
        (3_050_004, "abs(n)"),
        (EARLIER, "lower(abs(n))"),
    ] {
        let server = node_with(
            version,
            &format!("{PRICES} CREATE INDEX i ON price ({term})"),
        );
        let problems = pool([&server], "db").rows::<String>("PRAGMA integrity_check");
        assert_contains!(problems[0], "index i");
    }
}

#[test]
fn duplicates_stop_inserts_and_updates_until_they_are_deleted() {
    let mut server = node_with(
        EARLIER,
        "CREATE TABLE fee (n, kind); CREATE UNIQUE INDEX once ON fee (sign(n) DESC, kind) WHERE kind != 'free';
         INSERT INTO fee VALUES (1, 'it''s'), (2, 'it''s'), (-3, 'it''s'), (4, 'free'), (5, 'free');
         CREATE TABLE other (n)",
    );
    let db = pool([&server], "db");
    for write in [
        "INSERT INTO fee VALUES (0, 'new')",
        "UPDATE fee SET n = -n WHERE n = 4",
    ] {
        let error = fails_with(CONSTRAINT_TRIGGER, db.execute(write, ()));
        assert_contains!(
            error.to_string(),
            "\"once\"",
            "(sign(n), kind) = (1, 'it''s')"
        );
    }
    db.run("INSERT INTO other VALUES (1)");
    db.check_integrity();

    // The next leader has no reason for a check.
    server.kill().expect("it is killed");
    lead_again(&mut server);
    let db = pool([&server], "db");
    db.run("DELETE FROM fee WHERE n = 2");
    wait_for_log(TIMEOUT, &server, "has no more duplicates");
    db.run("INSERT INTO fee VALUES (0, 'new')");
    fails_with(
        CONSTRAINT_UNIQUE,
        db.execute("INSERT INTO fee VALUES (9, 'it''s')", ()),
    );
    assert_eq!(db.number("SELECT count(*) FROM sqlite_schema"), 3);
}

#[test]
fn constraint_with_duplicates_takes_no_more() {
    let server = node_with(
        EARLIER,
        "CREATE TABLE fee (n, s AS (sign(n)) UNIQUE); INSERT INTO fee VALUES (2), (3)",
    );
    let db = pool([&server], "db");
    let error = fails_with(
        CONSTRAINT_TRIGGER,
        db.execute("INSERT INTO fee VALUES (4)", ()),
    );
    assert_contains!(error.to_string(), "(\"s\") = (1)");
    db.run("DELETE FROM fee WHERE n = 3");
    wait_for_log(TIMEOUT, &server, "has no more duplicates");
    db.check_integrity();
}

/// dq 0.11 has only added triggers, and written a version into the header that calls for no check.
#[test]
fn constraint_that_was_left_wrong_is_right_for_the_first_query() {
    let server = node_with(
        3_050_000,
        &format!(
            "CREATE TABLE fee (n, s AS (sign(n)) UNIQUE);
             WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 20000) INSERT INTO fee SELECT i FROM c;
             CREATE TRIGGER \"{}insert_sqlite_autoindex_fee_1\" AFTER INSERT ON fee BEGIN SELECT RAISE(ABORT, 'no'); END",
            dq_vfs::DUPLICATES_TRIGGER
        ),
    );
    let db = pool([&server], "db");
    assert_eq!(db.number("SELECT count(*) FROM fee WHERE s = 1"), 20_000);
}

#[test]
fn constraint_with_duplicates_gives_the_right_rows_and_comes_back() {
    for (key, rest) in [
        ("", ""),
        ("PRIMARY KEY", ""),
        ("PRIMARY KEY", "WITHOUT ROWID"),
        ("PRIMARY KEY DESC", "WITHOUT ROWID"),
    ] {
        let table = format!(
            "CREATE TABLE fee (s AS (sign(n)) UNIQUE, n {key}, tag UNIQUE ON CONFLICT IGNORE COLLATE NOCASE, \
             CONSTRAINT both UNIQUE (s DESC, n)) {rest}"
        );
        let server = node_with(
            EARLIER,
            &format!("{table}; INSERT INTO fee VALUES (2, 'a'), (3, 'b'), (-4, 'c')"),
        );
        let db = pool([&server], "db");
        let count = |sign: i64| db.number(&format!("SELECT count(*) FROM fee WHERE s = {sign}"));
        assert_eq!([1, -1, 2].map(count), [2, 1, 0]);
        db.check_integrity();
        let error = fails_with(
            CONSTRAINT_TRIGGER,
            db.execute("INSERT INTO fee VALUES (0, 'd')", ()),
        )
        .to_string();
        let (_, query) = error
            .split_once("This query lists them: ")
            .expect("a query");
        assert_eq!(
            db.rows::<String>(&query[..query.find("> 1").expect("its end") + 3]),
            ["1"]
        );
        db.execute("PRAGMA writable_schema = ON", ())
            .expect_err("only the check may");

        db.run("DELETE FROM fee WHERE n = 3");
        wait_for_log(TIMEOUT, &server, "has no more duplicates");
        assert_eq!(
            db.rows::<String>("SELECT trim(sql) FROM sqlite_schema WHERE sql NOT NULL"),
            [table.trim_end()]
        );
        db.check_integrity();
        assert_eq!(
            db.execute("INSERT INTO fee VALUES (0, 'A')", ())
                .expect("ignored")
                .rows_affected,
            0
        );
        fails_with(
            CONSTRAINT_UNIQUE,
            db.execute("INSERT INTO fee VALUES (5, 'e')", ()),
        );
    }
}

#[test]
fn foreign_key_to_a_constraint_with_duplicates_says_how_to_repair_it() {
    let schema = "CREATE TABLE fee (s AS (sign(n)) UNIQUE, n); CREATE TABLE c (s REFERENCES fee (s)); INSERT INTO fee VALUES (2), (3)";
    let server = node_with(EARLIER, schema);
    let db = pool([&server], "db");
    let error = db
        .execute("DELETE FROM fee WHERE n = 3", ())
        .expect_err("the key has no unique index");
    dq_blackbox::assert_contains!(
        error.message(),
        "PRAGMA foreign_keys = OFF",
        "dq_sqlite_autoindex_fee_1",
        "HAVING count(*) > 1"
    );
    db.run("PRAGMA foreign_keys = OFF; DELETE FROM fee WHERE n = 3");
    wait_for_log(TIMEOUT, &server, "has no more duplicates");
    db.run("INSERT INTO c VALUES (1)");
}
