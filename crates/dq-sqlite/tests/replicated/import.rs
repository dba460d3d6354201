//! `dq_sqlite::import`. The example's tests kill it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::thread;

use dq_blackbox::assert_contains;
use dq_sqlite::{import, import_if_present};
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use tempfile::{TempDir, tempdir};

use crate::cluster::{Cluster, assert_intact, number, run};
use crate::options::logged;

const DATA: &str = "CREATE TABLE t (n, text);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200)
    INSERT INTO t SELECT i, hex(randomblob(300)) FROM n;
    DELETE FROM t WHERE n % 2; PRAGMA user_version = 7";

fn files(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .map(|it| (it.file_name(), fs::read(it.path()).unwrap()))
        .collect()
}

fn copy_of(dir: &Path) -> TempDir {
    let copy = TempDir::with_prefix("it's ?#% ").unwrap();
    for (name, content) in files(dir) {
        fs::write(copy.path().join(name), content).unwrap();
    }
    copy
}

fn extend(db: &Connection) {
    db.create_collation("backwards", |a, b| b.cmp(a)).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    db.create_scalar_function("twice", 1, flags, |it| Ok(2 * it.get::<i64>(0)?))
        .unwrap();
}

/// Returns a directory with `app.db`, as a crash after these statements leaves it.
fn crashed_after(sql: &str) -> TempDir {
    let dir = tempdir().unwrap();
    let db = Connection::open(dir.path().join("app.db")).unwrap();
    extend(&db);
    run(&db, sql);
    copy_of(dir.path())
}

#[test]
fn every_kind_of_file_arrives_whole_and_is_kept_aside() {
    let cluster = Cluster::start(2, |node| node);
    let unfinished = "PRAGMA cache_size = 1; BEGIN; UPDATE t SET n = -1";
    let cases = [
        format!("PRAGMA journal_mode = WAL; {DATA}; {unfinished}"),
        format!("{DATA}; {unfinished}"),
        format!("PRAGMA page_size = 512; {DATA}"),
        format!("PRAGMA page_size = 65536; PRAGMA journal_mode = WAL; {DATA}"),
        format!(
            "PRAGMA auto_vacuum = FULL; PRAGMA encoding = 'UTF-16'; PRAGMA page_size = 1024; {DATA}"
        ),
        format!("{DATA}; CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('a')"),
        format!(
            "{DATA}; CREATE TABLE w (k COLLATE backwards PRIMARY KEY) WITHOUT ROWID; INSERT INTO w VALUES ('a'), ('b')"
        ),
        format!(
            "{DATA}; CREATE INDEX i ON t (twice(n)); CREATE TABLE g (a, b AS (twice(a)) NOT NULL)"
        ),
    ];
    for (index, sql) in cases.iter().enumerate() {
        let (dir, name) = (crashed_after(sql), format!("db{index}"));
        let (before, again) = (files(dir.path()), copy_of(dir.path()));
        let load = |dir: &TempDir| import(cluster.node(1), &name, dir.path().join("app.db"));
        assert_eq!([load(&dir), load(&dir)], [Ok(true), Ok(false)], "{sql}");
        assert!(files(&dir.path().join("dq-imported")) == before, "{sql}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2, "{sql}");

        let db = cluster.open_with(1, &name, "&dq_reads=local");
        extend(&db);
        assert_eq!(
            number(&db, "SELECT count(*) FROM t WHERE n = rowid"),
            100,
            "{sql}"
        );
        assert_eq!(number(&db, "PRAGMA user_version"), 7);
        assert_eq!(
            load(&again),
            Ok(true),
            "as after a kill before the move: {sql}"
        );
        run(&db, "INSERT INTO t SELECT * FROM t");
        assert_intact(&db);
    }
}

#[test]
fn index_on_a_redefined_function_or_collation_is_loaded_with_a_warning() {
    let redefine = |db: &Connection| {
        db.create_collation("NOCASE", |a, b| b.cmp(a)).unwrap();
        let flags = FunctionFlags::SQLITE_DETERMINISTIC;
        db.create_scalar_function("lower", 1, flags, |it| {
            Ok(it.get::<String>(0)?.to_lowercase())
        })
        .unwrap();
    };
    let cluster = Cluster::start(1, |node| node);
    for (name, key, page_size) in [
        ("by_function", "lower(name)", 4096),
        ("by_function_converted", "lower(name)", 1024),
        ("by_collation", "name COLLATE NOCASE", 4096),
        ("by_collation_converted", "name COLLATE NOCASE", 1024),
    ] {
        let dir = tempdir().unwrap();
        let path = dir.path().join("app.db");
        let change = |sql: &str| {
            let db = Connection::open(&path).unwrap();
            redefine(&db);
            run(&db, sql);
        };
        change(&format!(
            "PRAGMA page_size = {page_size}; CREATE TABLE user (name); CREATE INDEX {name} ON user ({key});
             INSERT INTO user VALUES ('Émile'), ('bo'), ('Al')"
        ));
        let load = || import(cluster.node(0), name, &path);
        if name == "by_collation_converted" {
            let message = load().unwrap_err().message;
            change(message.split('`').nth(1).expect("it names a remedy"));
        }
        let remedy = format!("REINDEX \"{name}\"");
        assert_eq!(logged(&remedy, || assert_eq!(load(), Ok(true))), 1);
        let db = cluster.open(0, name);
        redefine(&db);
        assert_eq!(number(&db, "SELECT count(*) FROM user"), 3);
        assert_intact(&db);
    }
}

#[test]
fn bad_file_is_refused_by_name_and_nothing_changes() {
    let cluster = Cluster::start(1, |node| node);
    let content = |sql: &str| fs::read(crashed_after(sql).path().join("app.db")).unwrap();
    let damaged = |mut bytes: Vec<u8>| {
        bytes[2 * 4096..3 * 4096].fill(0xff);
        bytes
    };
    let sound = content(DATA);
    let extended = content(&format!(
        "{DATA}; CREATE TABLE g (a, b AS (twice(a)) NOT NULL)"
    ));
    let dir = tempdir().unwrap();
    let path = dir.path().join("app.db");
    let refusal = || {
        let before = files(dir.path());
        let error = import(cluster.node(0), "db", &path).unwrap_err();
        assert_contains!(error.message, "app.db");
        assert!(files(dir.path()) == before);
        error
    };
    for (bytes, code) in [
        (Vec::new(), 26),
        (DATA.into(), 26),
        (sound[..8192].into(), 11),
        (sound[..sound.len() - 1].into(), 11),
        (damaged(sound.clone()), 11),
        (damaged(extended), 11),
        (
            damaged(content(&format!(
                "{DATA}; CREATE INDEX i ON t (text COLLATE backwards)"
            ))),
            11,
        ),
        (
            damaged(content(&format!(
                "{DATA}; ALTER TABLE t ADD b AS (twice(n)) NOT NULL"
            ))),
            11,
        ),
    ] {
        fs::write(&path, bytes).unwrap();
        assert_eq!(refusal().code, code, "{}", refusal());
        assert_contains!(refusal().message, "sqlite3 ", "import NEW");
    }
    let index = "CREATE INDEX i ON t (text COLLATE backwards)";
    let small_pages = content(&format!("PRAGMA page_size = 1024; {DATA}; {index}"));
    fs::write(&path, small_pages).unwrap();
    assert_eq!(refusal().code, 257, "{}", refusal());
    assert_contains!(refusal().message, "cannot be converted", "backwards");
    fs::write(&path, sound).unwrap();
    if cfg!(target_os = "linux") {
        let _open = Connection::open(&path).unwrap();
        assert_contains!(refusal().message, "in use");
    }
    let db = cluster.open(0, "db");
    assert_eq!(number(&db, "SELECT count(*) FROM sqlite_schema"), 0);

    run(&db, "CREATE TABLE kept AS SELECT 1");
    assert_contains!(refusal().message, "move the file away", "restore --replace");
    run(&db, "DROP TABLE kept");
    assert_eq!(import(cluster.node(0), "db", &path), Ok(true));
    assert_eq!(number(&db, "SELECT count(*) FROM t"), 100);
}

#[test]
fn import_of_nothing_fails_until_the_database_has_tables() {
    let cluster = Cluster::start(1, |node| node);
    let (node, dir) = (cluster.node(0), crashed_after("PRAGMA user_version = 1"));
    let paths = ["missing.db", "app.db"].map(|name| dir.path().join(name));
    for (path, why) in paths.iter().zip(["no such file", "it has no tables"]) {
        let error = import(node, "db", path).unwrap_err();
        assert_eq!(error.code, 14);
        assert_contains!(error.message, why, "import_if_present");
        assert_eq!(import_if_present(node, "db", path), Ok(false));
    }
    run(&cluster.open(0, "db"), DATA);
    for path in &paths {
        assert_eq!(import(node, "db", path), Ok(false));
    }
    assert_eq!(Vec::from_iter(files(dir.path()).into_keys()), ["app.db"]);
}

#[test]
fn old_path_cannot_be_backed_up_after_the_import() {
    let (cluster, dir) = (Cluster::start(1, |node| node), crashed_after(DATA));
    let (node, path) = (cluster.node(0), dir.path().join("app.db"));
    let fails_jobs = || {
        let is_free = path.symlink_metadata().is_err();
        let db = Connection::open(&path).unwrap();
        is_free && db.execute_batch("VACUUM INTO ':memory:'").is_err()
    };
    assert_eq!(import_if_present(node, "db", &path), Ok(true));
    assert!(fails_jobs());
    // As after the loss of the node's directory.
    let error = import_if_present(node, "other", &path).unwrap_err();
    assert_contains!(error.message, "has been imported before");

    // A kill or an earlier release has left no placeholder, and a job may have left an empty file.
    for has_file in [false, true] {
        fs::remove_dir_all(dir.path().join("app.db-wal")).unwrap();
        if !has_file {
            fs::remove_file(&path).unwrap();
        }
        assert_eq!(import(node, "db", &path), Ok(false));
        assert!(fails_jobs());
    }

    fs::copy(dir.path().join("dq-imported/app.db"), &path).unwrap();
    let error = import_if_present(node, "other", &path).unwrap_err();
    assert_contains!(error.message, "with its -wal file");
}

#[test]
fn instances_with_the_same_file_load_it_once() {
    let (cluster, dir) = (&Cluster::start(3, |node| node), crashed_after(DATA));
    let path = &dir.path().join("app.db");
    let mut loaded = thread::scope(|scope| {
        let threads =
            [0, 1, 2].map(|node| scope.spawn(move || import(cluster.node(node), "db", path)));
        threads.map(|thread| thread.join().unwrap().unwrap())
    });
    loaded.sort_unstable();
    assert_eq!(loaded, [false, false, true]);
}
