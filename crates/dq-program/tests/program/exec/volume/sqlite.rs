//! SQLite on a volume. Debian's release and the bundled one write a WAL frame's parts in different orders.

use rusqlite::Connection;

use super::*;

const SCHEMA: &str = "PRAGMA cache_size = 5; BEGIN;
    CREATE TABLE total AS SELECT 0 AS commits;
    CREATE TABLE ballast AS WITH s(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM s LIMIT 20) SELECT randomblob(3000) AS b FROM s;
    COMMIT;";
const SMALL: &str = "UPDATE total SET commits = commits + 1;";
/// Spills each page twice, so that a WAL gets its checksums after the commit frame.
const SPILLING: &str = "BEGIN; UPDATE total SET commits = commits + 1;
    UPDATE ballast SET b = randomblob(3000); UPDATE ballast SET b = randomblob(3000); COMMIT;";
/// Overwrites the frames of an earlier WAL.
const AFTER_CHECKPOINT: &str =
    "PRAGMA wal_checkpoint(RESTART); UPDATE total SET commits = commits + 1;";

/// The journal mode, `synchronous`, the locking mode, and the last transaction.
const CASES: [[&str; 4]; 18] = [
    ["WAL", "FULL", "NORMAL", SMALL],
    ["WAL", "NORMAL", "NORMAL", SMALL],
    ["WAL", "NORMAL", "NORMAL", SPILLING],
    ["WAL", "NORMAL", "NORMAL", AFTER_CHECKPOINT],
    ["WAL", "OFF", "NORMAL", SPILLING],
    ["WAL", "OFF", "EXCLUSIVE", SMALL],
    ["DELETE", "FULL", "NORMAL", SMALL],
    ["DELETE", "NORMAL", "NORMAL", SPILLING],
    ["DELETE", "OFF", "NORMAL", SMALL],
    ["DELETE", "OFF", "EXCLUSIVE", SMALL],
    ["TRUNCATE", "FULL", "NORMAL", SMALL],
    ["TRUNCATE", "NORMAL", "NORMAL", SPILLING],
    ["TRUNCATE", "OFF", "NORMAL", SMALL],
    ["PERSIST", "FULL", "NORMAL", SMALL],
    ["PERSIST", "NORMAL", "NORMAL", SPILLING],
    ["PERSIST", "OFF", "NORMAL", SMALL],
    ["MEMORY", "NORMAL", "NORMAL", SMALL],
    ["OFF", "NORMAL", "NORMAL", SMALL],
];

/// Each case has its own volume and crash, because any later barrier would cover for a missing one.
fn check_cases(commit_and_crash: impl Fn(&Machine, &str)) {
    let server = or_return!(node());
    for (number, [journal, sync, locking, last]) in CASES.into_iter().enumerate() {
        let name = format!("case{number}");
        let modes = format!(
            "PRAGMA locking_mode = {locking}; PRAGMA journal_mode = {journal}; PRAGMA synchronous = {sync};"
        );
        eprintln!("{modes} {last}");
        commit_and_crash(
            &Machine::with_volume(&name, [&server]),
            &[&modes, SCHEMA, SMALL, last].concat(),
        );
        assert_eq!(commits(&export(&server, &name).path().join("app.db")), 2);
    }
}

/// Checks a database's integrity, and returns its count of commits.
fn commits(path: &Path) -> i64 {
    let db = Connection::open(path).expect("opened");
    let verdict = db.query_row("PRAGMA integrity_check", (), |row| row.get(0));
    assert_eq!(verdict, Ok("ok".to_owned()));
    db.query_row("SELECT commits FROM total", (), |row| row.get(0))
        .expect("a row")
}

/// Starts an instance whose program is the `sqlite3` shell.
fn sqlite3(machine: &Machine, lease: &str) -> Running {
    Running::start(machine.exec(&[lease], &["sqlite3", "-bail", "db/app.db"]))
}

#[track_caller]
fn execute(shell: &mut Running, sql: &str) {
    shell.send(&format!("{sql}\n.print executed"));
    shell.expect("executed");
}

#[test]
#[ignore = "needs root, FUSE and sqlite3"]
fn system_sqlite_loses_no_commit() {
    needs!("sqlite3");
    check_cases(|machine, sql| {
        let mut holder = sqlite3(machine, LONG_LEASE);
        execute(&mut holder, sql);
        holder.crash();
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn bundled_sqlite_loses_no_commit() {
    check_cases(|machine, sql| {
        let holder = machine.hold(&[LONG_LEASE]);
        let db = Connection::open(machine.path("app.db")).expect("opened");
        db.execute_batch(sql).expect("committed");
        holder.crash();
        // Closing it would touch a mapping on the dead mount, and risk SIGBUS.
        std::mem::forget(db);
    });
}

#[test]
#[ignore = "needs root, FUSE and sqlite3"]
fn successor_rolls_back_an_unfinished_transaction() {
    needs!("sqlite3");
    let server = or_return!(node());
    let crashed = ["WAL", "DELETE"].map(|mode| {
        let [first, second] = [(); 2].map(|()| Machine::with_volume(mode, [&server]));
        let mut holder = sqlite3(&first, SHORT_LEASE);
        execute(
            &mut holder,
            &format!("PRAGMA journal_mode = {mode}; {SCHEMA} {SMALL}"),
        );
        let standby = second.stand_by(&[LONG_LEASE]);
        execute(&mut holder, &SPILLING.replace("COMMIT;", ""));
        // This replicates the pages that were spilled.
        fs::write(first.path("other"), "text").expect("written");
        holder.crash();
        (second, standby)
    });
    for (machine, standby) in crashed {
        let _holder = standby.active();
        assert_eq!(commits(&machine.path("app.db")), 1);
    }
}

#[test]
#[ignore = "needs root, FUSE and sqlite3"]
fn commits_continue_through_restarts_and_a_crash_of_the_leader() {
    needs!("sqlite3");
    or_return!(needs_fuse());
    let mut servers = testutil::voters(&[Kind::Dq; 3], &Options::default());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", &servers));
    let mut holder = sqlite3(&first, LONG_LEASE);
    execute(
        &mut holder,
        &format!("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {SCHEMA}"),
    );
    let standby = second.stand_by(&[LONG_LEASE]);
    for is_crash in [false, true, false, true] {
        let leader = testutil::leader_of(&servers);
        let leader = &mut servers[leader];
        execute(&mut holder, SMALL);
        holder.send(&SMALL.repeat(28));
        if is_crash {
            leader.kill()
        } else {
            leader.stop()
        }
        .expect("it ends");
        execute(&mut holder, SMALL);
        leader.start_again().expect("started");
        testutil::wait_until_current(leader);
    }
    holder.send(".exit");
    assert_eq!(holder.status(), Some(0));
    let _holder = standby.active();
    assert_eq!(commits(&second.path("app.db")), 4 * 30);
}

/// Most builds of Python leave its tests out, unlike those that pyenv compiles.
fn python_with_its_tests() -> Option<std::path::PathBuf> {
    let own = testutil::python("test.test_sqlite3")?.get_program().into();
    let pyenv = std::fs::read_dir(std::env::home_dir()?.join(".pyenv/versions"));
    let others = pyenv
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path().join("bin/python"));
    let found = std::iter::once(own).chain(others).find(|python| {
        let import = std::process::Command::new(python)
            .args(["-c", "import test.test_sqlite3"])
            .output();
        import.is_ok_and(|it| it.status.success())
    });
    if found.is_none() {
        dq_blackbox::servers::skip("neither DQ_PYTHON nor a Python of pyenv has test.test_sqlite3");
    }
    found
}

#[test]
#[ignore = "needs root, FUSE and CPython's tests"]
fn cpython_tests_pass_as_in_a_plain_directory() {
    let python = or_return!(python_with_its_tests());
    let server = or_return!(node());
    // The tests create their files in the working directory and in TMPDIR. The last line counts the skipped ones.
    let script = format!(
        "TMPDIR=$PWD '{}' -m unittest test.test_sqlite3 2>&1",
        python.display()
    );
    let expected = shell(TempDir::new().expect("a directory").path(), &script);
    let found = Machine::with_volume("app", [&server]).run(&[LONG_LEASE], &script);
    assert_eq!(found.lines().last(), expected.lines().last());
}
