//! No SQL gets around a missing right.

use super::*;

const SCHEMA: &str = "
    CREATE INDEX i ON t (a);
    CREATE VIEW v AS SELECT a FROM t;
    CREATE TRIGGER instead INSTEAD OF INSERT ON v BEGIN INSERT INTO t VALUES (new.a); END;
    CREATE VIRTUAL TABLE f5 USING fts5 (a);
    CREATE VIRTUAL TABLE f4 USING fts4 (a);
    CREATE VIRTUAL TABLE r USING rtree (id, low, high);
    INSERT INTO f5 VALUES ('one'); INSERT INTO f5 VALUES ('two');
    INSERT INTO f4 VALUES ('one'); INSERT INTO f4 VALUES ('two');";

/// Statements that fail for lack of the right to write.
const WRITES: &[&str] = &[
    "INSERT INTO t VALUES (2)",
    "INSERT INTO v VALUES (2)",
    "REPLACE INTO t VALUES (2) RETURNING a",
    "WITH n AS (SELECT 2) INSERT INTO t SELECT * FROM n",
    "/* SELECT */ UPDATE t SET a = 2",
    "DELETE FROM t",
    "CREATE TABLE u (a)",
    "CREATE TEMP TABLE u (a)",
    "CREATE TEMP TRIGGER x AFTER INSERT ON t BEGIN DELETE FROM t; END",
    "DROP TABLE t",
    "ALTER TABLE t ADD b",
    "BEGIN IMMEDIATE",
    "BEGIN EXCLUSIVE",
    "VACUUM",
    "VACUUM INTO ''",
    "ANALYZE",
    "REINDEX",
    "PRAGMA user_version = 7",
    "PRAGMA application_id = 7",
    "PRAGMA incremental_vacuum",
    "INSERT INTO f5 (f5) VALUES ('rebuild')",
    "INSERT INTO f5 (f5) VALUES ('optimize')",
    "INSERT INTO f4 (f4) VALUES ('optimize')",
    "DELETE FROM f5_data",
    "INSERT INTO r VALUES (1, 0, 1)",
];

/// Scripts that may fail in other ways or do nothing, depending on the request and the version of SQLite.
const ATTEMPTS: &[&str] = &[
    "BEGIN; DELETE FROM t; COMMIT",
    "SAVEPOINT s; DELETE FROM t; RELEASE s",
    "SELECT 1 WHERE 0; DELETE FROM t",
    "PRAGMA query_only = OFF; DELETE FROM t",
    "PRAGMA writable_schema = ON; DELETE FROM sqlite_master",
    "PRAGMA optimize(0x10002)",
    "SELECT * FROM pragma_optimize(0x10002)",
    "PRAGMA auto_vacuum = FULL",
    "PRAGMA default_cache_size = 10",
    "PRAGMA schema_version = 99",
    "PRAGMA journal_mode = DELETE",
    "PRAGMA wal_checkpoint(TRUNCATE)",
    "PRAGMA delete_database",
    "BEGIN; PRAGMA delete_database; COMMIT",
    "SELECT dq_put_pages(1, zeroblob(4096))",
    "SELECT dq_declared_types('DELETE FROM t RETURNING a')",
    "SELECT optimize(f4) FROM f4 LIMIT 1",
    "ATTACH '' AS x; CREATE TABLE x.u (a); DELETE FROM main.t",
    "ATTACH 'sales' AS x; DELETE FROM x.t",
    "VACUUM INTO 'other'",
];

#[test]
fn reader_cannot_write_or_hold_the_write_lock() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    ca.pool("admin", &server, "sales").run(SCHEMA);
    let cluster = ca.cluster("admin", &server);
    let state = || ["sales", "other"].map(|name| cluster.dump(name).expect("dumped"));
    let before = state();
    let mut writer = open_sales(&ca.files("writer"), &server);
    for sql in WRITES.iter().chain(ATTEMPTS) {
        for message in [exec(sql), query(sql), batch(sql, false)] {
            for prelude in ["", "BEGIN"] {
                let mut reader = open_sales(&ca.files("reader"), &server);
                assert_eq!(execute(&mut reader, prelude), None);
                let got = failure_of(&mut reader, &message).expect("a response");
                if WRITES.contains(sql) {
                    assert_eq!(got, refused(NO_WRITE), "{sql}");
                }
                assert_eq!(
                    execute(&mut writer, "BEGIN IMMEDIATE; ROLLBACK"),
                    None,
                    "{sql}"
                );
                execute(&mut reader, "COMMIT");
            }
        }
        assert!(state() == before, "{sql}");
    }

    let reader = ca.pool("reader", &server, "sales");
    assert_eq!(reader.number("SELECT count(*) FROM f5 ('one')"), 1);
    assert_eq!(
        reader.number("SELECT count(*) FROM f4 WHERE a MATCH 'one'"),
        1
    );
    assert_eq!(reader.number("SELECT count(*) FROM r"), 0);
    reader.check_integrity();
}

#[test]
fn session_cannot_reach_another_database() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    for name in ["reader", "writer"] {
        for target in [
            "'other'",
            "'file:other'",
            "'oth' || 'er'",
            "(SELECT 'other')",
        ] {
            let mut wire = open_sales(&ca.files(name), &server);
            assert!(
                execute(&mut wire, &format!("ATTACH {target} AS x")).is_some(),
                "{target}"
            );
            let got = failure_of(&mut wire, &query("SELECT * FROM x.t")).expect("a response");
            assert_eq!(got, Some((1, "no such table: x.t".to_owned())));
        }
        for database in ["other", "Sales", "sales ", "./sales", "file:sales", "*"] {
            let mut wire = Wire::with_tls(&ca.files(name), &server).expect("connected");
            let got = failure_of(&mut wire, &open(database.as_bytes(), 0)).expect("a response");
            assert_eq!(got.map(|(code, _)| code), Some(23), "{database}");
        }
    }
}

#[test]
fn only_an_administrator_deletes_or_replaces_a_database() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let cluster = ca.cluster("admin", &server);
    ca.pool("admin", &server, "other").run("UPDATE t SET a = 2");
    let file = cluster.dump("other").expect("dumped").remove(0).data;
    let pages: String = file.iter().map(|byte| format!("{byte:02x}")).collect();
    let put = format!("dq_put_pages(1, x'{pages}')");
    let replace = format!("BEGIN IMMEDIATE; SELECT 1 WHERE {put}; COMMIT");
    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    // The authorizer is not asked about the functions in a DEFAULT.
    let hidden = format!(
        "CREATE TEMP TABLE u (a DEFAULT ({put})); BEGIN IMMEDIATE; INSERT INTO u DEFAULT VALUES; COMMIT"
    );
    let sales = ca.pool("reader", &server, "sales");
    for sql in [&replace, delete, &hidden] {
        for message in [exec(sql), batch(sql, false)] {
            let mut writer = open_sales(&ca.files("writer"), &server);
            let got = failure_of(&mut writer, &message).expect("a response");
            assert_eq!(got, refused(NO_ADMIN), "{:.60}", sql);
            execute(&mut writer, "COMMIT");
            assert_eq!(sales.number("SELECT a FROM t"), 1);
        }
    }
    let mut writer = open_sales(&ca.files("writer"), &server);
    assert_eq!(
        execute(&mut writer, "CREATE TABLE u (a); DROP TABLE u; VACUUM"),
        None
    );

    let mut admin = open_sales(&ca.files("admin"), &server);
    assert_eq!(execute(&mut admin, &replace), None);
    assert_eq!(sales.number("SELECT a FROM t"), 2);
    assert_eq!(execute(&mut admin, delete), None);
    assert_eq!(cluster.database_names().expect("listed"), [b"other"]);
}
