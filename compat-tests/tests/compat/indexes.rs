//! Indexes on `round`, which C dqlite's SQLite computes differently.

use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::Follower;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::*;
use dq_blackbox::{directory, needs};

const PRICES: &str = "CREATE TABLE price (x); CREATE INDEX cents ON price (round(x, 2));
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 100)
    INSERT INTO price SELECT i / 1000.0 FROM c";

fn checks(server: &Server) -> usize {
    server.log().matches("checking its indexes").count()
}

fn options() -> Options {
    Options::default().with(&["--snapshot-threshold=8", "--snapshot-trailing=8"])
}

/// Returns a C leader and a dq follower, with two databases that only C dqlite has written.
fn mixed() -> Vec<Server> {
    let servers = voters(&[Kind::C, Kind::Dq], &options());
    for database in ["first", "second"] {
        pool(&servers, database).run(PRICES);
    }
    servers
}

fn lead(servers: &[Server], id: u64) {
    wait_for(TIMEOUT, "the transfer", || {
        // It fails while there is no leader, or if this one leads already.
        let _ = cluster(servers).transfer(Some(id));
        servers[leader_of(servers)].id() == id
    });
}

/// Like [`mixed`], but the follower is down, and has a snapshot of its own.
fn mixed_with_snapshot() -> Vec<Server> {
    let mut servers = mixed();
    let busy = pool(&servers, "busy");
    busy.run("CREATE TABLE t (n)");
    let snapshot = || directory::snapshots(&servers[1].data_dir()).pop();
    // The first one may have begun before the last write.
    for _ in 0..2 {
        let before = snapshot();
        wait_for(TIMEOUT, "a snapshot", || {
            busy.run("INSERT INTO t VALUES (1)");
            snapshot() != before
        });
    }
    servers[1].kill().expect("it is killed");
    servers
}

#[test]
fn follower_remembers_them_across_its_own_snapshot() {
    needs!(Kind::C);
    let mut server = mixed_with_snapshot().remove(1);
    let member = format!("--member=2={}", server.address());
    dq_server(["recover", &member])
        .arg(server.data_dir())
        .succeeds();
    lead_again(&mut server);
    pool([&server], "first").check_integrity();
}

#[test]
fn node_without_that_memory_finds_them_in_the_headers() {
    needs!(Kind::C);
    let mut servers = mixed_with_snapshot();
    servers[1].start_again().expect("it starts");
    lead(&servers, 2);
    // It joins with a snapshot of dq, which does not say who has written what.
    let busy = pool(&servers, "busy");
    for _ in 0..40 {
        busy.run("INSERT INTO t VALUES (1)");
    }
    servers.push(start(Kind::Dq, options().id(3)));
    add_voters(&cluster(&servers[..2]), &servers[2..]);
    // A C leader in between writes a row, and leaves the header as it is.
    lead(&servers, 1);
    pool(&servers, "second").run("UPDATE price SET x = 1.005 WHERE rowid = 1");
    lead(&servers, 3);
    for database in ["first", "second"] {
        pool(&servers, database).check_integrity();
    }
}

#[test]
fn unopened_ones_are_checked_once_the_last_c_member_is_gone() {
    needs!(Kind::C);
    let mut servers = mixed();
    lead(&servers, 2);
    pool(&servers, "other").run("CREATE TABLE t (n)");
    lead(&servers, 1);
    assert_eq!(checks(&servers[1]), 0);
    pool(&servers, "first").check_integrity();

    servers[0].stop().expect("it stops");
    servers[0].change_kind(Kind::Dq).expect("it is down");
    servers[0].start_again().expect("it starts");
    let total = || servers.iter().map(checks).sum::<usize>();
    wait_until(TIMEOUT, total, |it| *it >= 2);
    pool(&servers, "second").check_integrity();
}

#[test]
fn restore_computes_them_again_if_it_knows_where_they_come_from() {
    needs!(Kind::C);
    let mut old = start(Kind::C, Options::default());
    for database in ["first", "second"] {
        pool([&old], database).run(PRICES);
    }
    let dir = tempfile::tempdir().expect("a directory");
    let command = |arguments: &[&str]| {
        let mut command = dq_server(arguments);
        command.current_dir(&dir);
        command
    };
    let both = ["--database=first", "--database=second"];
    command(&["backup", "--server", old.address(), "online"])
        .args(both)
        .succeeds();
    old.stop().expect("it stops");
    command(&["backup", "offline", "--dir"])
        .arg(old.data_dir())
        .succeeds();
    command(&["restore", "--to=copied", "online"]).succeeds();
    for backup in ["online", "offline", "copied"] {
        let new = single(&[]);
        command(&["restore", "--server", new.address(), backup]).succeeds();
        pool([&new], "second").check_integrity();
        command(&["restore", "--replace", "--server", new.address(), backup]).succeeds();
        pool([&new], "first").check_integrity();
    }

    std::fs::remove_file(dir.path().join("online/.manifest-journal")).expect("it is there");
    let new = single(&[]);
    let (is_loaded, said) = command(&["restore", "--server", new.address(), "online"]).outcome();
    // A C dqlite with a recent SQLite computes the same index.
    if is_loaded {
        pool([&new], "second").check_integrity();
    } else {
        assert!(said.contains("an index differs"), "{said}");
    }
}

#[test]
fn restore_computes_them_again_after_a_backup_during_the_migration() {
    needs!(Kind::C);
    let dir = tempfile::tempdir().expect("a directory");
    let command = |arguments: &[&str]| {
        let mut command = dq_server(arguments);
        command.current_dir(&dir);
        command
    };
    let mut servers = mixed_with_snapshot();
    // The snapshot has the other two, whereas this one is in the log.
    servers[1].start_again().expect("it starts");
    pool(&servers, "third").run(PRICES);
    lead(&servers, 2);
    let server = servers[1].address().to_owned();
    command(&["backup", "--server", &server, "online"]).succeeds();
    let proxy = Server::start_proxy(&servers, Options::default()).expect("it starts");
    command(&["backup", "--server", proxy.address(), "proxied"]).succeeds();
    let location = Location::directory(&dir.path().join("followed"));
    let follower = Follower::start(&location, &server, "1s", &[]);
    wait_for(TIMEOUT, "a full backup", || {
        command(&["restore", "--latest", "--to=copied", "followed"])
            .outcome()
            .0
    });
    drop(follower);
    servers[1].kill().expect("it is killed");
    command(&["backup", "offline", "--dir"])
        .arg(servers[1].data_dir())
        .succeeds();
    for backup in [
        &["online"][..],
        &["proxied"],
        &["offline"],
        &["copied"],
        &["followed", "--latest"],
    ] {
        let new = single(&[]);
        command(&["restore", "--server", new.address()])
            .args(backup)
            .succeeds();
        for database in ["first", "third"] {
            pool([&new], database).check_integrity();
        }
    }
}

#[test]
fn restore_keeps_stored_values_and_rows_that_have_become_duplicates() {
    needs!(Kind::C);
    let old = start(Kind::C, Options::default());
    let source = pool([&old], "shop");
    source.run(PRICES);
    source.run(
        "CREATE INDEX lowered ON price (round(x, 2), lower(typeof(x)));
        CREATE INDEX collated ON price (round(x, 2), typeof(x) COLLATE NOCASE)",
    );
    source.run(
        "CREATE TABLE tag (x, cents AS (round(x, 2)) STORED); CREATE UNIQUE INDEX one ON tag (round(x, 2));
        INSERT INTO tag VALUES (1.0); INSERT OR IGNORE INTO tag VALUES (1.005)",
    );
    let query = "SELECT group_concat(cents) FROM tag NOT INDEXED";
    let before: String = source.query_one(query, ()).expect("a row");
    let dir = tempfile::tempdir().expect("a directory");
    let backup = dir.path().join("backup");
    pool([&old], "other").run("CREATE TABLE t (n)");
    dq_server(["backup", "--server", old.address()])
        .args(["--database=shop", "--database=other"])
        .arg(&backup)
        .succeeds();

    let new = single(&[]);
    dq_server(["restore", "--server", new.address()])
        .arg(&backup)
        .succeeds();
    let copy = pool([&new], "shop");
    assert_eq!(copy.query_one::<String>(query, ()).expect("a row"), before);
    let checked = copy.query_one::<String>("PRAGMA integrity_check(price)", ());
    assert_eq!(checked.expect("a row"), "ok");
}
