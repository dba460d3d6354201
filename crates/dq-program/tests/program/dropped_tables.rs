//! DROP TABLE changes no row of another table, and leaves no orphans.

use dq_blackbox::assert_contains;
use dq_blackbox::http::{post, start};
use dq_blackbox::load::process::Usage;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::wire::{Wire, exec};
use dq_raft::testing::rng::Rng;
use dq_wire::codes::wire::{CONSTRAINT, CONSTRAINT_FOREIGNKEY};

const SCHEMA: &str = r#"CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE other (n);
    CREATE TABLE c (id INTEGER PRIMARY KEY, p REFERENCES P ON DELETE CASCADE);
    CREATE TABLE g (c REFERENCES c ON DELETE CASCADE);
    CREATE TABLE "n ""1" (p REFERENCES p ON DELETE SET NULL);
    INSERT INTO p VALUES (1), (2); INSERT INTO c VALUES (1, 1), (2, 2); INSERT INTO g VALUES (1);
    INSERT INTO "n ""1" VALUES (1)"#;

/// The rows that refer to others, in the child, the grandchild, and the table whose key is set to NULL.
const REFERENCES: &str =
    r#"SELECT (SELECT count(p) FROM c), (SELECT count(c) FROM g), (SELECT count(p) FROM "n ""1")"#;

const ALL: (i64, i64, i64) = (2, 1, 1);

const REBUILD: &str = "CREATE TABLE new (id INTEGER PRIMARY KEY); INSERT INTO new SELECT id FROM p; DROP TABLE p; ALTER TABLE new RENAME TO p";

/// Runs the statements of a script one by one on a new database. One that begins with `!` has to fail with the code.
#[track_caller]
fn check(script: &str, code: u64, references: (i64, i64, i64)) {
    let server = testutil::single(&[]);
    let mut wire = Wire::open(&server).expect("it opens");
    wire.exec(SCHEMA);
    for statement in script.replace("REBUILD", REBUILD).split("; ") {
        match statement.strip_prefix('!') {
            Some(sql) => assert_eq!(wire.refusal(&exec(sql)).0, code, "{sql} in {script}"),
            None => drop(wire.exec(statement)),
        }
    }
    let found: Vec<(i64, i64, i64)> = testutil::pool([&server], "hostile.db").rows(REFERENCES);
    assert_eq!(found, [references], "{script}");
}

#[test]
fn rebuild_keeps_the_rows_of_other_tables() {
    for script in [
        "BEGIN; REBUILD; COMMIT",
        "BEGIN; REBUILD; REBUILD; INSERT INTO other VALUES (1); END",
        "SAVEPOINT a; SAVEPOINT b; REBUILD; RELEASE b; RELEASE A",
        "BEGIN; DROP TABLE IF EXISTS main.P; CREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES (1), (2); COMMIT",
        "BEGIN; SAVEPOINT a; DROP TABLE p; ROLLBACK TO a; INSERT INTO c VALUES (3, NULL); COMMIT",
        "BEGIN; DROP TABLE p; ROLLBACK; INSERT INTO c VALUES (3, NULL)",
    ] {
        check(script, 0, ALL);
    }
}

#[test]
fn commit_that_would_leave_orphans_fails() {
    for script in [
        "!DROP TABLE p",
        "!DROP TABLE c",
        "! \x0bDROP TABLE p",
        "BEGIN; DROP TABLE p; !COMMIT; ROLLBACK",
        "BEGIN; DROP TABLE p; ALTER TABLE c RENAME TO renamed; !COMMIT; ROLLBACK",
        "SAVEPOINT a; SAVEPOINT b; DROP TABLE p; RELEASE b; !RELEASE a; ROLLBACK",
        "SAVEPOINT a; DROP TABLE p; !COMMIT; ROLLBACK TO a; RELEASE a",
        "BEGIN; DROP TABLE p; CREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES (1); !COMMIT; INSERT INTO p VALUES (2); COMMIT",
        // Foreign keys are on again after the drop.
        r#"BEGIN; REBUILD; !INSERT INTO "n ""1" VALUES (3); COMMIT"#,
    ] {
        check(script, CONSTRAINT_FOREIGNKEY, ALL);
    }
}

#[test]
fn key_that_sqlite_cannot_check_stops_no_rebuild() {
    let loose = "CREATE TABLE tag (a); CREATE TABLE use (a REFERENCES tag (a)); PRAGMA foreign_keys = OFF; \
        INSERT INTO tag VALUES (1); INSERT INTO use VALUES (1); PRAGMA foreign_keys = ON; BEGIN; DROP TABLE tag";
    for rest in [
        "CREATE TABLE tag (a, b); INSERT INTO tag VALUES (1, 2); COMMIT",
        "CREATE TABLE tag (a UNIQUE); !COMMIT; INSERT INTO tag VALUES (1); COMMIT",
    ] {
        check(&format!("{loose}; {rest}"), CONSTRAINT_FOREIGNKEY, ALL);
    }
    let beside = "CREATE TABLE tag (a); CREATE TABLE key (id INTEGER PRIMARY KEY); CREATE TABLE use (id REFERENCES key); \
        INSERT INTO key VALUES (1); INSERT INTO use VALUES (1); ALTER TABLE use ADD a REFERENCES tag (a); \
        BEGIN; DROP TABLE key; CREATE TABLE key (id INTEGER PRIMARY KEY); !COMMIT; ROLLBACK";
    check(beside, 1, ALL);
}

#[test]
fn table_in_the_order_of_an_applications_collation_can_be_dropped() {
    let dir = tempfile::tempdir().expect("a directory");
    let (server, file) = (testutil::single(&[]), dir.path().join("db"));
    let create =
        "CREATE TABLE t (a COLLATE NOCASE PRIMARY KEY) WITHOUT ROWID; INSERT INTO t VALUES ('a');
        PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, 'NOCASE', 'own')";
    (rusqlite::Connection::open(&file).and_then(|db| db.execute_batch(create)))
        .expect("it is valid");
    dq_server(["restore", "--server", server.address()])
        .arg(&file)
        .succeeds();
    let db = testutil::pool([&server], "db");
    db.run("DROP TABLE t");
    assert_eq!(db.number("SELECT count(*) FROM sqlite_schema"), 0);
}

#[test]
fn earlier_orphans_stop_no_rebuild_and_hide_no_new_ones() {
    let orphan = "PRAGMA foreign_keys = OFF; INSERT INTO c VALUES (3, 3); PRAGMA foreign_keys = ON";
    check(&format!("{orphan}; BEGIN; REBUILD; COMMIT"), 0, (3, 1, 1));
    let partial = "DROP TABLE p; CREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES (1)";
    let script = format!("{orphan}; BEGIN; {partial}; !COMMIT; ROLLBACK");
    check(&script, CONSTRAINT_FOREIGNKEY, (3, 1, 1));
}

#[test]
fn rows_that_were_kept_cannot_be_restored_a_second_time() {
    let both = "BEGIN; REBUILD; !INSERT INTO c VALUES (3, 1); !INSERT INTO G VALUES (1); COMMIT";
    check(both, CONSTRAINT, ALL);
    let emptied = "BEGIN; REBUILD; DELETE FROM c; INSERT INTO c VALUES (1, 1); INSERT INTO c VALUES (2, 1); COMMIT";
    check(emptied, 0, (2, 0, 1));
    let others =
        r#"BEGIN; REBUILD; INSERT INTO "n ""1" VALUES (2); COMMIT; INSERT INTO c VALUES (3, 1)"#;
    check(others, 0, (3, 1, 2));
}

#[test]
fn kept_rows_hide_no_violation_of_a_deferred_key() {
    let setup = "CREATE TABLE q (id INTEGER PRIMARY KEY); CREATE TABLE r (id INTEGER PRIMARY KEY); INSERT INTO q VALUES (1); \
        CREATE TABLE d (q REFERENCES q INITIALLY); CREATE TABLE e (r REFERENCES r INITIALLY); INSERT INTO d VALUES (1)"
        .replace("INITIALLY", "DEFERRABLE INITIALLY DEFERRED");
    let (drop, refill) = (
        "DROP TABLE q; CREATE TABLE q (id INTEGER PRIMARY KEY)",
        "INSERT INTO q VALUES (1)",
    );
    for orphan in ["INSERT INTO d VALUES (9)", "INSERT INTO e VALUES (9)"] {
        for steps in [[orphan, drop, refill], [drop, orphan, refill]] {
            let script = format!("{setup}; BEGIN; {}; !COMMIT; ROLLBACK", steps.join("; "));
            check(&script, CONSTRAINT_FOREIGNKEY, ALL);
        }
    }
}

/// The refill takes SQLite's count below zero.
#[test]
fn refilled_tree_hides_no_later_violation() {
    for (key, pragma) in [("DEFERRABLE INITIALLY DEFERRED", "0"), ("", "1")] {
        let tree = format!("CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t {key})");
        let script = format!(
            "{tree}; CREATE TABLE q (id INTEGER PRIMARY KEY); CREATE TABLE leaf (t REFERENCES t {key}); CREATE TABLE d (q REFERENCES q {key}); \
             INSERT INTO t VALUES (1, 2), (2, NULL); INSERT INTO leaf VALUES (2), (2); \
             BEGIN; DROP TABLE t; {tree}; PRAGMA defer_foreign_keys = {pragma}; INSERT INTO t VALUES (1, 2), (2, NULL); \
             INSERT INTO d VALUES (8), (9); !COMMIT; ROLLBACK"
        );
        check(&script, CONSTRAINT_FOREIGNKEY, ALL);
    }
}

#[test]
fn parent_can_be_dropped_before_its_children() {
    let setup = "CREATE TABLE x (id INTEGER PRIMARY KEY); CREATE TABLE y (id INTEGER PRIMARY KEY, x REFERENCES x ON DELETE CASCADE); \
        CREATE TABLE z (y REFERENCES y ON DELETE CASCADE); INSERT INTO x VALUES (1); INSERT INTO y VALUES (1, 1)";
    check(
        &format!("{setup}; BEGIN; DROP TABLE x; DROP TABLE y; DROP TABLE z; COMMIT"),
        0,
        ALL,
    );
}

const TREE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t ON DELETE CASCADE)";

#[test]
fn drop_of_a_tree_runs_no_trigger() {
    let server = testutil::single(&[]);
    let db = testutil::pool([&server], "app");
    db.run(TREE);
    db.run("CREATE TABLE other (n); CREATE TRIGGER clean AFTER DELETE ON t BEGIN DELETE FROM other; END");
    db.run("INSERT INTO t VALUES (1, NULL), (2, 1); INSERT INTO other VALUES (1); DROP TABLE t");
    assert_eq!(db.number("SELECT count(*) FROM other"), 1);
}

#[test]
fn dropping_a_child_resolves_its_deferred_violations() {
    let setup = "CREATE TABLE post (id INTEGER PRIMARY KEY); INSERT INTO post VALUES (1); \
        CREATE TABLE note (id INTEGER PRIMARY KEY, up REFERENCES note, post REFERENCES post DEFERRABLE INITIALLY DEFERRED); \
        INSERT INTO note VALUES (1, 1, 1)";
    for begin in ["BEGIN", "BEGIN; REBUILD"] {
        check(
            &format!(
                "{setup}; {begin}; DELETE FROM post; DROP TABLE post; DROP TABLE note; COMMIT"
            ),
            0,
            ALL,
        );
    }
}

#[test]
fn other_drops_run_as_in_sqlite() {
    check("DELETE FROM p; DROP TABLE p", 0, (0, 0, 0));
    check("PRAGMA foreign_keys = OFF; DROP TABLE p", 0, ALL);
    check(
        "CREATE TEMP TABLE p (n); INSERT INTO p VALUES (1); DROP TABLE p",
        0,
        ALL,
    );
    let tree = "CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t); INSERT INTO t VALUES (1, 1); DROP TABLE t";
    check(tree, 0, ALL);
}

#[test]
fn rebuild_over_http_keeps_the_rows_of_other_tables() {
    let (server, http) = start(1);
    let db = testutil::pool([&server], "app");
    db.run(SCHEMA);
    let statements = format!("{:?}", REBUILD.split("; ").collect::<Vec<_>>());
    let response = post(&http, "/db/execute?db=app&transaction", &statements).body;
    assert!(!response.contains("error"), "{response}");
    for path in ["/db/execute?db=app", "/db/execute?db=app&transaction"] {
        let response = post(&http, path, r#"["DROP TABLE p"]"#).body;
        assert_contains!(response, "FOREIGN KEY constraint failed");
    }
    assert_eq!(db.number("SELECT count(*) FROM p"), 2);
    assert_eq!(db.rows::<(i64, i64, i64)>(REFERENCES), [ALL]);
}

/// Returns a schema with rows, and a migration that relies on no action. Tables may refer to themselves, and rows to later ones.
fn random_migration(rng: &mut Rng) -> (String, Vec<String>) {
    let define = |rng: &mut Rng| {
        let deferred = *rng.pick(&["", "DEFERRABLE INITIALLY DEFERRED"]);
        format!(
            "(id INTEGER PRIMARY KEY, r REFERENCES t{} {deferred})",
            rng.below(4_u32)
        )
    };
    let tables = [(); 4].map(|()| define(rng));
    let mut schema = "PRAGMA foreign_keys = OFF;".to_owned();
    for (n, columns) in tables.iter().enumerate() {
        let [a, b, c] = [(); 3].map(|()| *rng.pick(&["1", "2", "3", "NULL"]));
        schema += &format!(
            "CREATE TABLE t{n} {columns}; INSERT INTO t{n} VALUES (1, {a}), (2, {b}), (3, {c});"
        );
    }
    let mut steps = Vec::new();
    for _ in 0..=rng.below(4_u32) {
        let (n, id) = (rng.below(4_usize), 1 + rng.below(5_u32));
        let (columns, kept) = (&tables[n], *rng.pick(&["", "", "", "WHERE id < 3"]));
        let refill = format!(
            "CREATE TABLE saved AS SELECT * FROM t{n}; DROP TABLE t{n}; CREATE TABLE t{n} {columns}; \
             INSERT INTO t{n} SELECT * FROM saved {kept}; DROP TABLE saved"
        );
        steps.push(match rng.below(7_u32) {
            0 | 1 => format!(
                "CREATE TABLE new {columns}; INSERT INTO new SELECT * FROM t{n} {kept}; DROP TABLE t{n}; ALTER TABLE new RENAME TO t{n}"
            ),
            2 | 3 => refill,
            4 => format!("SAVEPOINT s; {refill}; ROLLBACK TO s; RELEASE s"),
            5 => format!("INSERT OR IGNORE INTO t{n} VALUES ({id}, {})", 1 + rng.below(4_u32)),
            _ => format!("DELETE FROM t{n} WHERE id = {id}"),
        });
    }
    (schema + "PRAGMA foreign_keys = ON", steps)
}

#[test]
fn random_migrations_commit_unless_they_leave_an_orphan() {
    let (server, mut outcomes) = (testutil::single(&[]), [0; 2]);
    for seed in 1..=testutil::setting("DQ_SEEDS").unwrap_or(300) {
        let (schema, steps) = random_migration(&mut Rng::new(seed));
        let migration = format!(
            "BEGIN; PRAGMA defer_foreign_keys = ON; {}; COMMIT",
            steps.join("; ")
        );
        let sqlite = rusqlite::Connection::open_in_memory().expect("it opens");
        sqlite
            .execute_batch(&format!("{schema}; PRAGMA foreign_keys = OFF; {migration}"))
            .expect("it is valid");
        let orphans = "SELECT count(*) FROM pragma_foreign_key_check";
        let is_sound = sqlite.query_row(orphans, [], |row| row.get::<_, i64>(0)) == Ok(0);

        let mut db = testutil::pool([&server], &format!("db{seed}"))
            .get()
            .expect("a connection");
        db.execute_batch(&schema).expect("it is valid");
        let result = db.execute_batch(&migration);
        assert_eq!(
            result.is_ok(),
            is_sound,
            "seed {seed}: {result:?}\n{schema}\n{migration}"
        );
        outcomes[usize::from(is_sound)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 30), "{outcomes:?}");
}

/// Prints the CPU time of dropping a tree of 2,000 tables in one transaction, as a multiple of SQLite's with foreign keys on.
#[test]
#[ignore = "a benchmark"]
fn dropping_many_tables_benchmark() {
    let create = String::from_iter((0..2000).map(|n: u32| {
        format!(
            "CREATE TABLE t{n} (id INTEGER PRIMARY KEY, r REFERENCES t{} ON DELETE CASCADE); INSERT INTO t{n} VALUES (1, 1);",
            n / 2
        )
    }));
    let mut drops = Vec::from_iter((0..2000).map(|n| format!("DROP TABLE t{n};")));
    for order in ["parents first", "children first"] {
        let (create, script) = (
            format!("BEGIN; {create} COMMIT"),
            format!("BEGIN; {} COMMIT", drops.concat()),
        );
        let cpu_us = |pid: u32, work: &dyn Fn()| {
            let before = Usage::of(&[pid]).cpu_us;
            work();
            (Usage::of(&[pid]).cpu_us - before) as f64
        };
        let (server, sqlite) = (
            testutil::single(&[]),
            rusqlite::Connection::open_in_memory().expect("it opens"),
        );
        let db = testutil::pool([&server], "db");
        db.run(&create);
        sqlite
            .execute_batch(&format!("PRAGMA foreign_keys = ON; {create}"))
            .expect("it is valid");
        let dq = cpu_us(server.pid().expect("it runs"), &|| _ = db.run(&script));
        let plain = cpu_us(std::process::id(), &|| {
            sqlite.execute_batch(&script).expect("it is valid")
        });
        println!(
            "{order}: {:.0} ms, {:.2} times SQLite's",
            dq / 1000.0,
            dq / plain
        );
        drops.reverse();
    }
}

#[test]
fn rebuild_hides_no_new_orphan_of_another_key() {
    let server = testutil::single(&[]);
    let mut db = testutil::pool([&server], "db").get().expect("a connection");
    let deferred = "DEFERRABLE INITIALLY DEFERRED";
    let setup = format!(
        "PRAGMA foreign_keys = OFF; CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p {deferred}); \
         INSERT INTO p VALUES (1); INSERT INTO c VALUES (1); CREATE TABLE u (id INTEGER PRIMARY KEY); \
         CREATE TABLE o (u REFERENCES u {deferred}); INSERT INTO o VALUES (77); PRAGMA foreign_keys = ON"
    );
    db.execute_batch(&setup).expect("valid");
    let attach = format!(
        "ATTACH '' AS s; CREATE TABLE s.a (id INTEGER PRIMARY KEY, up REFERENCES a {deferred}); DELETE FROM o"
    );
    for (before, fault) in [
        ("DELETE FROM u", "UPDATE o SET u = 88"),
        (&attach, "INSERT INTO s.a VALUES (1, 2)"),
    ] {
        db.execute_batch(before).expect("valid");
        let rebuild = "BEGIN; DROP TABLE p; CREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES (1)";
        db.execute_batch(&format!("{rebuild}; {fault}"))
            .expect("the keys are deferred");
        let error = db.execute("COMMIT", ()).expect_err(fault);
        assert_contains!(error.message(), "FOREIGN KEY constraint failed");
        db.execute("ROLLBACK", ()).expect("it is still open");
    }
}
