//! Registration, and which paths are replicated.

use crate::cluster::{Cluster, api};
use crate::{code, error_code, rows, run};
use rusqlite::{Connection, OpenFlags};
use std::sync::Arc;

#[test]
fn paths_with_a_slash_are_ordinary_files() {
    let (cluster, directory) = (Cluster::new(), tempfile::tempdir().unwrap());
    let copy = directory.path().join("copy").display().to_string();
    let db = cluster.connect();
    run(
        &db,
        &format!("CREATE TABLE t(n); INSERT INTO t VALUES (1); VACUUM INTO '{copy}'"),
    );
    run(
        &db,
        &format!("ATTACH '{copy}' AS copy; INSERT INTO copy.t SELECT n + 1 FROM main.t"),
    );
    assert_eq!(
        rows(&Connection::open(&copy).unwrap(), "SELECT n FROM t"),
        "1 2"
    );
    assert_eq!(
        rows(
            &db,
            "SELECT n, date('now') > '2020', length(randomblob(4)) FROM main.t"
        ),
        "1|1|4"
    );
}

#[test]
fn uris_that_would_bypass_replication_are_refused() {
    let (cluster, directory) = (Cluster::new(), tempfile::tempdir().unwrap());
    let path = format!("file:{}/db?vfs={}", directory.path().display(), cluster.vfs);
    for uri in [
        path,
        cluster.uri() + "&immutable=1",
        cluster.uri() + "&nolock=1",
    ] {
        assert_eq!(
            error_code(&Connection::open(&uri).unwrap_err()),
            14,
            "{uri}"
        );
    }
}

#[test]
fn registering_again_replaces_the_provider() {
    let (first, second) = (Cluster::new(), Cluster::new());
    let old = first.connect();
    run(&old, "CREATE TABLE t(n)");
    // SAFETY: the routines are those of the linked SQLite, or null.
    unsafe {
        dq_sqlite_vfs::register(api(), &first.vfs, Arc::new(second.clone())).unwrap();
        dq_sqlite_vfs::register(std::ptr::null(), "dq", Arc::new(second)).unwrap_err();
    }
    assert_eq!(
        rows(&first.connect(), "SELECT count(*) FROM sqlite_schema"),
        "0"
    );
    assert_eq!(rows(&old, "SELECT count(*) FROM sqlite_schema"), "1");
}

#[test]
fn directory_holds_stubs_of_replicated_databases() {
    let (cluster, root) = (Cluster::new(), tempfile::tempdir().unwrap());
    let (directory, link) = (root.path().join("dq"), root.path().join("link"));
    std::fs::create_dir_all(directory.join("sub")).unwrap();
    std::os::unix::fs::symlink(&directory, &link).unwrap();
    run(
        &Connection::open(directory.join("local")).unwrap(),
        "CREATE TABLE t(n)",
    );
    // SAFETY: the routines are those of the linked SQLite.
    unsafe { dq_sqlite_vfs::register_directory(api(), "dq-dir", &link, Arc::new(cluster.clone())) }
        .unwrap();

    let db = Connection::open(directory.join("sub/../db")).unwrap();
    run(&db, "CREATE TABLE t(n); INSERT INTO t VALUES (1)");
    assert_eq!(rows(&cluster.connect(), "SELECT n FROM t"), "1");
    assert_eq!(
        rows(
            &Connection::open(link.join("db")).unwrap(),
            "SELECT n FROM t"
        ),
        "1"
    );
    let stub =
        Connection::open_with_flags_and_vfs(directory.join("db"), OpenFlags::default(), "unix");
    assert_eq!(code(&stub.unwrap(), "CREATE TABLE t(n)"), 26);
    assert_eq!(
        error_code(&Connection::open(directory.join("local")).unwrap_err()),
        14
    );

    // One transaction on two ordinary files needs a super-journal.
    for (name, path) in [
        ("a", directory.join("sub/db")),
        ("b", root.path().join("dq2")),
    ] {
        run(&db, &format!("ATTACH '{}' AS {name}", path.display()));
    }
    run(
        &db,
        "BEGIN; CREATE TABLE a.t(n); CREATE TABLE b.t(n); COMMIT",
    );
    assert_eq!(directory.read_dir().unwrap().count(), 3);
}
