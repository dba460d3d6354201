//! Small commits, between which a mount keeps its connection's WAL.

use std::fs::{self, File};

use dq_blackbox::program::{Run, sqlite3};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, Options, skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT};
use dq_blackbox::{directory, needs};
use dq_wire::pages::message_type::{COMMIT, LOCK, NOTIFY, PIN};

use super::relay::Relay;
use super::{Machine, Running, in_both_modes};

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn commit_makes_at_most_three_requests() {
    in_both_modes(|mode| {
        let (relay, options) = Relay::in_front_of(Options::default());
        let server = testutil::start(Kind::Dq, options);
        let script = format!(
            "CREATE TABLE t (a); {}",
            "INSERT INTO t VALUES (1);".repeat(100)
        );
        Machine::new(mode, [&server])
            .exec(&[], &["sqlite3", "db/app.db", &script])
            .succeeds();
        let mut kinds = relay.kinds.lock().expect("not poisoned").clone();
        // Nothing waits for these, since they have no response.
        kinds.retain(|kind| *kind != NOTIFY);
        // The list of databases is fetched by the clock, so that may come between any two commits.
        let mut commits = Vec::from_iter(kinds.split_inclusive(|kind| *kind == COMMIT));
        commits.sort_by_key(|messages| messages.len());
        let usual: &[u8] = if mode == "--mount" {
            &[PIN, LOCK, COMMIT]
        } else {
            &[LOCK, COMMIT]
        };
        assert_eq!(commits[50], usual, "{mode}");
    });
}

/// A node that starts from a snapshot knows only the latest version, so a commit has to move the cursor's pin there.
#[test]
#[ignore = "needs FUSE and python3"]
fn cursor_survives_its_own_commit_and_a_restart_from_a_snapshot() {
    needs!("python3");
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("exec --mount needs /dev/fuse");
    }
    let mut server = testutil::single(&["--snapshot-threshold=16"]);
    let (app, other) = (
        testutil::pool([&server], "app.db"),
        testutil::pool([&server], "other"),
    );
    app.run("CREATE TABLE log (text)");
    app.run("CREATE TABLE t AS WITH s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 2000) SELECT randomblob(1000) FROM s");
    let script = "import sqlite3
db = sqlite3.connect('db/app.db', isolation_level=None)
rows = db.execute('SELECT * FROM t')
db.execute('INSERT INTO log VALUES (1)')
print('committed')
input()
print('rows:', len(rows.fetchall()))";
    let machine = Machine::new("--mount", [&server]);
    let mut running = Running::start(machine.exec(&[], &["python3", "-uc", script]));
    running.expect("committed");

    other.run("CREATE TABLE t (a)");
    let earlier = directory::snapshots(&server.data_dir());
    testutil::retry(TIMEOUT, || {
        other.run("INSERT INTO t VALUES (randomblob(100000))");
        let is_new = |name: &&String| !earlier.contains(name);
        // The first one may have been begun before the commit.
        let count = directory::snapshots(&server.data_dir())
            .iter()
            .filter(is_new)
            .count();
        (count >= 2).then_some(()).ok_or("too few snapshots")
    });
    server.stop().expect("stopped");
    testutil::lead_again(&mut server);
    running.send("");
    assert_eq!(running.expect("rows: "), "2000");
}

/// Runs of commits are longer than the kept WAL, and end with anything that has to empty it.
#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn runs_of_commits_give_the_results_of_a_file() {
    const CONTENT: &str = "SELECT count(*), sum(id * n), sum(length(text)) FROM t;";
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let (machine, mut rng) = (Machine::new(mode, [&server]), Rng::new(1));
        let mut script =
            ".connection 1\n.open DATABASE\nCREATE TABLE t (id INTEGER PRIMARY KEY, n, text);\n"
                .to_owned();
        for _ in 0..3000 {
            let (id, n, size) = (rng.below(60), rng.below(1000), rng.pick(&[10, 900, 9000]));
            let write = format!("REPLACE INTO t VALUES ({id}, {n}, printf('%.{size}c', 'x'));");
            script += &match rng.below(100) {
                0 => ".open DATABASE".to_owned(),
                1..4 => format!(".connection {}", rng.below(2)),
                4 => format!(
                    ".once /dev/null\nPRAGMA wal_checkpoint({});",
                    rng.pick(&["PASSIVE", "FULL", "RESTART", "TRUNCATE"])
                ),
                5 => format!(
                    ".once /dev/null\nPRAGMA wal_autocheckpoint = {};",
                    rng.pick(&[0, 1, 7, 1000])
                ),
                6 | 7 => format!(
                    "PRAGMA cache_size = {}; PRAGMA synchronous = {};",
                    rng.pick(&[2, 2000]),
                    rng.below(3)
                ),
                8..14 => format!(
                    "BEGIN; UPDATE t SET n = n + 1 WHERE id < {id}; {};",
                    rng.pick(&["COMMIT", "ROLLBACK"])
                ),
                14..30 => CONTENT.to_owned(),
                _ => write,
            };
            script.push('\n');
        }
        script += "PRAGMA integrity_check;\n";
        let read = |name: &str, database: &str| {
            let path = machine.root.path().join(name);
            fs::write(&path, script.replace("DATABASE", database)).expect("written");
            format!(".read {}", path.display())
        };
        let file = machine.root.path().join("plain.db");
        sqlite3(&file, "PRAGMA journal_mode = WAL");
        let expected = sqlite3(&file, &read("plain.sql", &file.to_string_lossy()));
        let program = [
            "sqlite3",
            "-bail",
            "db/app.db",
            &read("dq.sql", "db/app.db"),
        ];
        assert_eq!(machine.exec(&[], &program).succeeds(), expected, "{mode}");
        let sum = "SELECT sum(id * n) FROM t";
        assert_eq!(
            format!("{}\n", testutil::pool([&server], "app.db").number(sum)),
            sqlite3(&file, sum)
        );
    });
}
