//! `--import`, on files as SQLite leaves them.

use dq_blackbox::program::sqlite3;

use super::*;

const FILL: &str = "PRAGMA user_version = 5; CREATE TABLE t AS SELECT 1 AS n, zeroblob(900) FROM generate_series(1, 200);";

/// Returns a shell that has run `sql` on a file. Dropping it is a crash.
fn shell(path: &Path, sql: &str) -> Running {
    let mut command = Command::new("sqlite3");
    command.arg(path);
    let mut shell = Running::start(command);
    shell.send(&format!("{sql} SELECT 'done';"));
    shell.expect("done");
    shell
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn committed_data_is_adopted_and_the_originals_are_kept() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        let spill = "PRAGMA cache_size = 2; BEGIN; UPDATE t SET n = 0;";
        let files = [
            ("plain file.db", "", ""),
            ("small", "PRAGMA page_size = 512;", ""),
            (
                "large",
                "PRAGMA page_size = 65536; PRAGMA journal_mode = WAL;",
                "",
            ),
            ("logged", "PRAGMA journal_mode = WAL;", spill),
            ("torn", "", spill),
        ];
        for (name, before, after) in files {
            shell(&machine.path(name), &format!("{before} {FILL} {after}"));
        }
        fs::write(machine.path("empty"), "").expect("written");
        fs::write(machine.path("settings"), "local").expect("written");
        let kept = ["small", "logged", "logged-wal", "torn", "torn-journal"];
        let read = |directory: &str| {
            kept.map(|name| fs::read(machine.path(directory).join(name)).expect(name))
        };
        let originals = read("");

        machine.refuses(&[], "pass --import");
        let options = ["--import", "--prefix=p-"];
        for (name, ..) in files {
            let sql = "SELECT sum(n) FROM t; PRAGMA user_version; PRAGMA integrity_check";
            let mut query = machine.exec(&options, &["sqlite3", &format!("db/{name}"), sql]);
            assert_eq!(query.succeeds(), "200\n5\nok\n", "{name}");
        }
        assert!(read("dq-imported") == originals);
        let script = "sqlite3 db/empty 'CREATE TABLE t AS SELECT 7'; cat db/settings";
        assert_eq!(machine.sh(&options, script).succeeds(), "local");
        assert_eq!(
            testutil::pool([&server], "p-empty").number("SELECT * FROM t"),
            7
        );
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn doubtful_files_are_refused_and_left_in_place() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        let path = machine.path("a");
        let user = shell(
            &path,
            &format!("{FILL} PRAGMA journal_mode = WAL; SELECT count(*) FROM t;"),
        );
        machine.refuses(&["--import"], "is in use");
        drop(user);

        let whole = fs::read(&path).expect("read");
        fs::write(&path, &whole[..20_000]).expect("written");
        machine.refuses(&["--import"], "cannot import");
        fs::write(&path, whole).expect("written");

        let pool = testutil::pool([&server], "a");
        pool.run("CREATE TABLE t AS SELECT 7");
        machine.refuses(&["--import"], "already has a database");
        assert_eq!(pool.number("SELECT * FROM t"), 7);
        assert_eq!(sqlite3(&path, "SELECT sum(n) FROM t"), "200\n");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn import_of_nothing_fails_until_the_cluster_has_tables() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let (machine, options) = (Machine::new(mode, [&server]), ["--import", "--prefix=p-"]);
        testutil::pool([&server], "other").run("CREATE TABLE t (n)");
        let pool = testutil::pool([&server], "p-app");
        for sql in ["PRAGMA user_version = 1", "CREATE TABLE t (n)"] {
            machine.refuses(&options, "--import found no SQLite files");
            pool.run(sql);
        }
        machine.sh(&options, "true").succeeds();
    });
}
