//! `--preload` with a program that lacks the library, as a static binary does.

use dq_blackbox::program::sqlite3;

use super::*;

const USE_DQ: &str = "sqlite3 db/app .tables";
const MESSAGE: &str = "was written as an ordinary SQLite file";

fn machine(server: &Server) -> Machine {
    sqlite_extension();
    let machine = Machine::new("--preload", [server]);
    fs::create_dir(machine.path("sub")).expect("created");
    sqlite3(&machine.path("sub/plain"), "CREATE TABLE t (n)");
    let logged = "PRAGMA journal_mode = WAL; CREATE TABLE t (n)";
    sqlite3(&machine.path("sub/logged"), logged);
    machine
}

fn write(name: &str) -> String {
    format!(
        "LD_PRELOAD= sqlite3 db/{name} 'CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)'"
    )
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn bypass_fails_the_program_unless_another_job_may_have_written() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    for (before, name) in [
        ("", "new"),
        ("", "sub/new"),
        ("", "sub/plain -cmd 'PRAGMA journal_mode = MEMORY'"),
        (
            "mkdir db/sub/far; (cd db/sub; seq 1200 | xargs touch)",
            "sub/far/new",
        ),
        (USE_DQ, "new"),
        (USE_DQ, "sub/plain"),
        (USE_DQ, "sub/logged"),
    ] {
        let script = format!("{before}\n{}", write(name));
        let (status, text) = machine(&server).sh(&[], &script).ends();
        // These processes are too brief to be seen, except by chance.
        let may_succeed = name.starts_with("sub/") && status == Some(0);
        assert!(status == Some(125) || may_succeed, "{script}: {text}");
        let file = name.split(' ').next().expect("a name");
        assert_contains!(text, &format!("db/{file} {MESSAGE}"));
    }
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn running_program_is_ended() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    let holds_wal = "(echo 'INSERT INTO t VALUES (1);'; cat) | LD_PRELOAD= sqlite3 db/sub/logged";
    for script in [
        format!("while {}; do sleep 0.3; done", write("new")),
        "(echo 'CREATE TABLE t (n);'; cat) | LD_PRELOAD= sqlite3 db/new".to_owned(),
        format!("{USE_DQ}; {holds_wal}"),
        "(echo 'INSERT INTO t VALUES (1);'; cat) | LD_PRELOAD= sqlite3 db/sub/plain".to_owned(),
    ] {
        let machine = machine(&server);
        let mut running = Running::start(machine.sh(&[], &format!("{script}; read end")));
        running.expect(MESSAGE);
        assert_eq!(running.status(), Some(125));
    }
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn uploads_and_readers_of_other_sqlite_files_are_left_alone() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    // The upload pauses for a scan.
    let script = format!(
        "{USE_DQ}; cd db/sub; LD_PRELOAD= sqlite3 logged 'SELECT * FROM t'; sqlite3 plain 'SELECT * FROM t'
         (head -c 5000; sleep 3; cat) <logged >upload
         sleep 1; cp logged plain"
    );
    machine(&server).sh(&[], &script).succeeds();
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn database_of_another_process_does_not_end_the_program() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    let machine = machine(&server);
    let script =
        format!("{USE_DQ}; exec 3<db/sub/logged; echo ready; read _; sleep 3; echo alive; read _");
    let mut running = Running::start(machine.sh(&[], &script));
    running.expect("ready");
    let other = rusqlite::Connection::open(machine.path("sub/logged")).expect("it is opened");
    other
        .execute("INSERT INTO t VALUES (1)", ())
        .expect("written");
    running.send("");
    running.expect("alive");
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn commit_of_another_job_in_a_subdirectory_only_causes_a_warning() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    for before in ["true", USE_DQ] {
        let machine = machine(&server);
        let script = format!("{before}; echo ready; read _; sleep 3");
        let mut running = Running::start(machine.sh(&[], &script));
        running.expect("ready");
        sqlite3(&machine.path("sub/plain"), "INSERT INTO t VALUES (1)");
        running.send("");
        running.expect(MESSAGE);
        assert_eq!(running.status(), Some(0));
    }
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn backup_of_another_process_does_not_end_a_program_before_its_first_open() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    let machine = machine(&server);
    let script = "echo ready; read _; sleep 3; echo alive; read _";
    let mut running = Running::start(machine.sh(&[], script));
    running.expect("ready");
    fs::copy(machine.path("sub/plain"), machine.path("app.bak")).expect("copied");
    running.send("");
    running.expect("alive");
}
