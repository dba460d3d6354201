//! A database corrupted by its own client: other databases keep working, nodes can join, and an operator can delete it.

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, check_log_is_cut, fails_with, lead_again};
use dq_blackbox::{assert_contains, directory, needs};
use dq_client::internals::pages::PageClient;
use dq_client::{Cluster, Config, MemStore, Pool};

const DELETE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

fn pool(server: &Server, database: &str) -> Pool {
    testutil::pool_with(testutil::within(TIMEOUT.as_secs()), [server], database)
}

fn options(id: u64) -> Options {
    let options = Options::default().id(id);
    options.with(&["--snapshot-threshold=16", "--snapshot-trailing=16"])
}

/// Writes to another database until all current log entries have been compacted away.
fn write_until_cut(server: &Server) {
    let pool = pool(server, "intact");
    pool.run("CREATE TABLE IF NOT EXISTS t (a)");
    testutil::retry(TIMEOUT, || {
        for _ in 0..20 {
            pool.run("INSERT INTO t VALUES (randomblob(20000))");
        }
        check_log_is_cut(server)
    });
}

/// Makes another node a voter, from a snapshot, and the leader.
fn join_and_lead(leader: &Server, id: u64) -> Server {
    let joiner = testutil::start(Kind::Dq, options(id));
    let config = Config::new().request_timeout(Some(TIMEOUT));
    let cluster = Cluster::new(config, MemStore::new([leader.address()]));
    testutil::add_voters(&cluster, std::slice::from_ref(&joiner));
    assert_contains!(joiner.log(), "arrived");
    cluster.transfer(Some(id)).expect("transferred");
    joiner.wait_leader(joiner.address()).expect("it leads");
    joiner
}

#[test]
fn nodes_join_despite_constraint_violations() {
    let backups = tempfile::tempdir().expect("a directory");
    let to = backups.path().to_str().expect("text");
    let options = options(1).with(&[
        "--backup-to",
        to,
        "--backup-every=1s",
        "--backup-changes-every=off",
    ]);
    let first = testutil::start(Kind::Dq, options);
    let mine = pool(&first, "mine");
    mine.run(
        "CREATE TABLE t (a CHECK (a > 0)); PRAGMA ignore_check_constraints = ON; \
         INSERT INTO t VALUES (-1); CREATE VIRTUAL TABLE words USING fts5 (text); \
         INSERT INTO words VALUES ('one'); UPDATE words_data SET block = zeroblob(9)",
    );
    fails_with(23, mine.execute("PRAGMA writable_schema = ON", ()));
    write_until_cut(&first);
    // A backup that contains the corruption does not count as a good one.
    testutil::wait_for_log(TIMEOUT, &first, "these are corrupt: \"mine\"");
    let saved = directory::names(backups.path());
    assert!(saved.iter().any(|name| name.ends_with(".damaged")));
    let second = join_and_lead(&first, 2);
    assert_eq!(pool(&second, "mine").number("SELECT a FROM t"), -1);
}

/// Returns seven B-tree pages with 300 ways from each to the next, which end in one row of the schema.
fn endless_schema(first: &[u8; 4096]) -> Vec<[u8; 4096]> {
    let mut pages = vec![[0; 4096]; 8];
    pages[0][..100].copy_from_slice(&first[..100]);
    pages[0][31] = 8;
    for (page, child) in pages.iter_mut().zip(2..=8) {
        let at = if child == 2 { 100 } else { 0 };
        page[at..at + 12].copy_from_slice(&[5, 0, 0, 1, 44, 10, 36, 0, 0, 0, 0, child]);
        for cell in 0..300 {
            let offset = 2596 + 5 * cell;
            page[at + 12 + 2 * cell..][..2].copy_from_slice(&(offset as u16).to_be_bytes());
            page[offset..offset + 5].copy_from_slice(&[0, 0, 0, child, 1]);
        }
    }
    let cell = b"\x33\x01\x06\x15\x0f\x0f\x08\x5bviewvvCREATE VIEW IF NOT EXISTS v AS SELECT 1";
    let [high, low] = (4096 - cell.len() as u16).to_be_bytes();
    pages[7][..10].copy_from_slice(&[13, 0, 0, 0, 1, high, low, 0, high, low]);
    pages[7][4096 - cell.len()..].copy_from_slice(cell);
    pages
}

#[test]
fn endless_schema_stops_neither_a_restart_nor_a_backup() {
    let mut server = testutil::start(Kind::Dq, options(1));
    pool(&server, "mine").run("CREATE TABLE t (a)");
    let client = PageClient::new(Config::new(), testutil::store([&server]));
    let mut session = client.writer("mine");
    let granted = session.lock_and_pin(None, TIMEOUT).expect("locked");
    let mut intact = Vec::new();
    let read = session.read(1, 2, &mut |_, page| intact.push(*page));
    read.expect("read");
    let pages = endless_schema(&intact[0]);
    let pages: Vec<_> = (1..).zip(&pages).collect();
    let base = granted.expect("granted").version;
    session.commit(base, 8, &pages).expect("committed");
    session.release();
    write_until_cut(&server);
    server.stop().expect("it stops");
    lead_again(&mut server);

    let dir = tempfile::tempdir().expect("a directory");
    let mut backup = dq_server(["backup", "--server", server.address()]);
    backup
        .arg(dir.path().join("all"))
        .fails_with("cannot be read to its end");

    let base = session.lock(TIMEOUT).expect("locked").expect("granted");
    let intact: Vec<_> = (1..).zip(&intact).collect();
    session.commit(base, 2, &intact).expect("committed");
    pool(&server, "mine").check_integrity();
}

#[test]
#[ignore = "needs C dqlite"]
fn corrupt_schema_is_reported_replicated_exported_and_deleted() {
    needs!(Kind::C);
    // A C dqlite node lets its client corrupt a database.
    let mut first = testutil::start(Kind::C, options(1));
    let mine = pool(&first, "mine");
    mine.run("CREATE TABLE t (a)");
    let corrupting_sql = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET rootpage = 1";
    mine.run(corrupting_sql);
    drop(mine);
    // Its next step would end in a failed assertion.
    first.kill().expect("it is ended");
    first.change_kind(Kind::Dq).expect("it does not run");
    for _ in 0..2 {
        lead_again(&mut first);
        write_until_cut(&first);
        first.stop().expect("it stops");
    }
    lead_again(&mut first);
    let named = |server: &Server| server.log().contains("database \"mine\" is corrupt");
    assert!(named(&first), "{}", first.log());

    let second = join_and_lead(&first, 2);
    assert!(named(&second), "{}", second.log());
    let mine = pool(&second, "mine");
    let error = mine.execute("INSERT INTO t VALUES (1)", ()).unwrap_err();
    let code = error.sqlite_code().map(|code| code & 0xff);
    assert_eq!(code, Some(11), "{error}");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("mine");
    let export = ["export", "--server", second.address(), "--database", "mine"];
    let mut export = dq_server(export);
    export.arg("--out").arg(&file).succeeds_with("is corrupt");
    assert!(std::fs::read(&file).is_ok_and(|bytes| bytes.starts_with(b"SQLite format 3")));

    mine.execute(DELETE, ()).expect("deleted");
    mine.run("CREATE TABLE again (a)");
    let intact = pool(&second, "intact");
    assert!(intact.number("SELECT count(*) FROM t") > 0);
}
