//! Every backup can be restored: random databases, and names of databases at their limits.
//!
//! `DQ_SEEDS=1000 cargo test --workspace --test program restored:: -- --ignored` tries more databases, from `DQ_SEED` on.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{self, Sql, single};
use dq_blackbox::{needs, restored, schemas};
use dq_client::Config;

/// Number of databases that go through one backup.
const AT_ONCE: u64 = 20;

/// Makes a database file with the `sqlite3` shell, which continues after a statement fails.
fn make(file: &Path, sql: &str) {
    let mut shell = Command::new("sqlite3")
        .arg(file)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("it was there");
    let mut input = shell.stdin.take().expect("piped");
    std::io::Write::write_all(&mut input, sql.as_bytes()).expect("it reads");
    drop(input);
    shell.wait().expect("it ends");
}

#[test]
#[ignore = "needs sqlite3"]
fn random_databases_round_trip() {
    needs!("sqlite3");
    let first = testutil::setting("DQ_SEED").unwrap_or(1);
    let count = testutil::setting("DQ_SEEDS").unwrap_or(2 * AT_ONCE);
    for begin in (first..first + count).step_by(AT_ONCE as usize) {
        let dir = tempfile::tempdir().expect("a directory");
        for seed in begin..(begin + AT_ONCE).min(first + count) {
            let file = dir.path().join(format!("seed {seed}"));
            // Otherwise the script can alter a virtual table's shadow tables, which SQLite then reports as corruption.
            let script = format!(".dbconfig defensive on\n{}", schemas::database(seed));
            make(&file, &script);
        }
        restored::check_both_ways(dir.path());
    }
}

#[test]
#[ignore = "needs sqlite3"]
fn extreme_database_names_round_trip() {
    needs!("sqlite3");
    let server = single(&[]);
    let names: [Vec<u8>; 19] = [
        b"app".to_vec(),
        b"App".to_vec(),
        b"n".repeat(246),
        b"n".repeat(255),
        b"n".repeat(256),
        b"n".repeat(504),
        "ü".repeat(252).into_bytes(),
        b"../".repeat(168),
        b"%".repeat(200),
        b"app-shm".to_vec(),
        b"back\\slash".to_vec(),
        b".DS_Store".to_vec(),
        b"Thumbs.db".to_vec(),
        b"index-shm".to_vec(),
        b"x.unfinished".to_vec(),
        b".unfinished".to_vec(),
        b"new\nline".to_vec(),
        // Other clients take names that are not UTF-8.
        b"caf\xe9".to_vec(),
        b"\xff".repeat(504),
    ];
    let pool = |server: &Server, name: &[u8]| {
        let pool = Config::new().connect_named(testutil::store([server]), name);
        pool.expect("a leader answers")
    };
    for (number, name) in names.iter().enumerate() {
        let sql = format!("CREATE TABLE t (a); INSERT INTO t VALUES ({number})");
        pool(&server, name).run(&sql);
    }
    restored::check_all(&server);

    let dir = tempfile::tempdir().expect("a directory");
    let all = dir.path().join("all");
    restored::back_up(&server, &all);
    assert_eq!(restored::files(&all).len(), names.len());
    let target = single(&[]);
    let mut restore = dq_server(["restore", "--server", target.address()]);
    restore.arg(&all).succeeds();
    for (number, name) in names.iter().enumerate() {
        let found = pool(&target, name).number("SELECT a FROM t");
        assert_eq!(found, number as i64);
    }
    fs::remove_dir_all(&all).expect("removed");
}
