//! Deleted values leave the data directory after a `VACUUM`, or the deletion of a database.

use std::fs;
use std::time::Duration;

use dq_blackbox::directory;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, leader_of, pool, retry, start, start_all, voters, wait_for, wait_until_current,
};
use dq_client::Pool;

use crate::checkpoints::{load, options, page_file, rows, snapshot};

/// Nothing in it repeats, so a compressed snapshot has it as it is.
const VALUE: &str = "q7Zk2pXw9vLm4Rt8";

/// Two steps of 30 s, and a slow machine.
const LIMIT: Duration = Duration::from_secs(240);

fn files_with_value(server: &Server) -> Vec<String> {
    let dir = server.data_dir();
    // A running node may delete a file at any time.
    let has = |bytes: Vec<u8>| dq_blackbox::testutil::has_bytes(&bytes, VALUE.as_bytes());
    let names = directory::names(&dir).into_iter();
    names
        .filter(|name| fs::read(dir.join(name)).is_ok_and(has))
        .collect()
}

fn check_is_erased(server: &Server) -> Result<(), Vec<String>> {
    let files = files_with_value(server);
    files.is_empty().then_some(()).ok_or(files)
}

/// Puts the value into a page that stays in use, so that a `VACUUM` does not shrink the database.
fn store_value(pool: &Pool) {
    pool.run(&format!(
        "CREATE TABLE cards (number); INSERT INTO cards VALUES ('kept'), ('{VALUE}')"
    ));
}

#[test]
fn vacuum_erases_the_log_of_a_busy_cluster_and_the_snapshot_of_a_returning_member() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::default());
    let (app, other) = (pool(&servers, "app"), pool(&servers, "other"));
    store_value(&app);
    // A shrink causes a snapshot, which has the value.
    other.run("CREATE TABLE u AS SELECT zeroblob(99999); DROP TABLE u; CREATE TABLE t (n); VACUUM");
    let absent = (leader_of(&servers) + 1) % 3;
    retry(TIMEOUT, || {
        let files = files_with_value(&servers[absent]);
        let has_snapshot = files.iter().any(|it| it.starts_with("snapshot"));
        has_snapshot.then_some(()).ok_or(files)
    });
    servers[absent].kill().expect("killed");

    app.run("DELETE FROM cards WHERE number <> 'kept'; VACUUM");
    let mut writes = 0;
    retry(LIMIT, || {
        writes += i64::from(other.execute("INSERT INTO t VALUES (1)", ()).is_ok());
        std::thread::sleep(Duration::from_millis(500));
        (1..3).try_for_each(|step| check_is_erased(&servers[(absent + step) % 3]))
    });
    servers[absent].start_again().expect("it starts");
    wait_until_current(&servers[absent]);
    retry(TIMEOUT, || check_is_erased(&servers[absent]));

    for server in &mut servers {
        server.kill().expect("killed");
    }
    start_all(&mut servers);
    assert_eq!(app.rows::<String>("SELECT number FROM cards"), ["kept"]);
    assert!(other.number("SELECT count(*) FROM t") >= writes);
}

#[test]
fn deleted_database_leaves_the_slots_between_those_of_another() {
    let mut server = start(Kind::Dq, options("256K"));
    let (deleted, kept) = (pool([&server], "a"), pool([&server], "db"));
    store_value(&deleted);
    load(&kept);
    snapshot(&kept, &server);
    assert!(page_file(&server).exists());
    assert!(files_with_value(&server).contains(&"dq-pages".to_owned()));
    let expected = rows(&kept);

    deleted.run("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    retry(LIMIT, || check_is_erased(&server));
    server.kill().expect("killed");
    server.start_again().expect("it starts");
    assert_eq!(rows(&kept), expected);
}

#[test]
fn erasure_outlasts_a_crash_after_a_snapshot_has_covered_its_entry() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::default());
    let app = pool(&servers, "app");
    store_value(&app);
    let leader = leader_of(&servers);
    // The leader keeps its log for this one for a while.
    servers[(leader + 1) % 3].kill().expect("killed");
    app.run("CREATE TABLE u AS SELECT zeroblob(99999); DROP TABLE u");
    app.run("DELETE FROM cards WHERE number <> 'kept'; VACUUM");
    let dir = servers[leader].data_dir();
    wait_for(TIMEOUT, "a snapshot", || {
        !directory::snapshots(&dir).is_empty() && dir.join("dq-erasing").exists()
    });
    servers[leader].kill().expect("killed");
    assert!(check_is_erased(&servers[leader]).is_err());
    for at in [leader, (leader + 1) % 3] {
        servers[at].start_again().expect("it starts");
    }
    retry(LIMIT, || servers.iter().try_for_each(check_is_erased));
    wait_for(TIMEOUT, "the end", || !dir.join("dq-erasing").exists());
}

#[test]
fn vacuum_is_recognised_among_other_statements() {
    let mut server = start(Kind::Dq, Options::default());
    let app = pool([&server], "app");
    store_value(&app);
    app.run("CREATE TABLE a (n); VACUUM; CREATE TABLE b (n)");
    server.stop().expect("it stops");
    assert!(server.data_dir().join("dq-erasing").exists());
}

#[test]
fn ordinary_schema_changes_are_not_taken_for_a_vacuum() {
    let mut server = start(Kind::Dq, Options::default());
    let app = pool([&server], "app");
    app.run("CREATE TABLE migration (name)");
    // This one writes every page, as a `VACUUM` would.
    app.run("BEGIN; CREATE TABLE t (a); INSERT INTO migration VALUES ('t'); COMMIT");
    app.run("CREATE INDEX i ON t (a); ALTER TABLE t ADD b; DROP TABLE t");
    server.stop().expect("it stops");
    assert!(!server.data_dir().join("dq-erasing").exists());
}
