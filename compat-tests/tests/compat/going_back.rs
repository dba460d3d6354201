//! C dqlite takes over the directories that `dq-server check` says it can, and a clean stop of dq leaves such a directory.

use std::fs;

use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::*;
use dq_blackbox::wire::{self, Wire};
use dq_blackbox::{assert_contains, directory, needs};

const SCHEMA: &str = "CREATE TABLE t AS SELECT 0 AS n; CREATE TABLE big (a)";
const GROW: &str = "INSERT INTO big VALUES (randomblob(60000))";
const SHRINK: &str = "DELETE FROM big; VACUUM";

/// Starts dq with its default snapshot settings. C dqlite will take snapshots often.
fn node_with(statements: &[&str]) -> Server {
    let often = ["--snapshot-threshold=8", "--snapshot-trailing=1024"];
    let options = Options {
        c_arguments: often.map(str::to_owned).to_vec(),
        ..Options::default()
    };
    let server = start(Kind::Dq, options);
    run(&server, statements);
    server
}

fn run(server: &Server, statements: &[&str]) {
    let pool = pool([server], "db");
    for sql in statements {
        pool.run(sql);
    }
}

fn snapshots(server: &Server) -> Vec<String> {
    directory::snapshots(&server.data_dir())
}

fn wait_for_snapshot(server: &Server) {
    wait_for(TIMEOUT, "a snapshot", || !snapshots(server).is_empty());
}

/// Follows the advice of `check`.
fn restart_and_stop(server: &mut Server) {
    server.change_kind(Kind::Dq).expect("it is down");
    lead_again(server);
    // It names itself as the leader before it has caught up.
    pool([&*server], "db").number("PRAGMA user_version");
    server.stop().expect("it stops");
}

/// Checks that C dqlite writes, takes snapshots and restarts.
fn go_back(server: &mut Server) {
    assert_contains!(directory::check(server).1, "C dqlite: can take over");
    server.change_kind(Kind::C).expect("it is down");
    let mut writes = 0;
    for _ in 0..2 {
        let before = snapshots(server).pop();
        lead_again(server);
        let pool = pool([&*server], "db");
        wait_for(TIMEOUT, "a snapshot by C dqlite", || {
            pool.run("UPDATE t SET n = n + 1");
            writes += 1;
            snapshots(server).pop() != before
        });
        assert_eq!(pool.number("SELECT n FROM t"), writes);
        pool.check_integrity();
        server.kill().expect("killed");
    }
}

#[test]
fn vacuum_is_followed_by_a_snapshot() {
    needs!(Kind::C);
    let mut server = node_with(&[SCHEMA, GROW, SHRINK]);
    wait_for_snapshot(&server);
    server.kill().expect("killed");
    go_back(&mut server);
}

#[test]
fn auto_vacuum_waits_for_a_clean_stop() {
    needs!(Kind::C);
    let mut server = node_with(&["PRAGMA auto_vacuum = FULL; VACUUM", SCHEMA]);
    run(&server, &[GROW, "DELETE FROM big"]);
    wait_for_snapshot(&server);
    let first = snapshots(&server).remove(0);
    run(&server, &[GROW, "DELETE FROM big"].repeat(20));
    assert!(snapshots(&server).contains(&first), "two more were taken");
    server.stop().expect("it stops");
    go_back(&mut server);
}

#[test]
fn check_finds_a_shrink_after_a_crash() {
    needs!(Kind::C);
    let mut server = node_with(&[SCHEMA, GROW]);
    server.stop().expect("it stops");
    assert!(snapshots(&server).is_empty(), "nothing has shrunk");
    server.set_arguments(vec!["--snapshot-threshold=1024".to_owned()]);
    // The larger size is in the log at first, and then in the snapshot.
    for _ in 0..3 {
        lead_again(&mut server);
        run(&server, &[SHRINK, GROW]);
        server.kill().expect("killed");
        assert_contains!(directory::check(&server).1, "shrinks database \"db\"");
        restart_and_stop(&mut server);
    }
    assert_eq!(snapshots(&server).len(), 2, "a stop prunes too");
    go_back(&mut server);
}

#[test]
fn check_finds_an_interrupted_truncation() {
    needs!(Kind::C);
    let mut server = node_with(&[SCHEMA, GROW, SHRINK]);
    server.stop().expect("it stops");
    restart_and_stop(&mut server);
    // A truncation writes a shorter copy of the last segment, and then removes the original.
    let dir = server.data_dir();
    let before = directory::files(&dir);
    restart_and_stop(&mut server);
    let is_segment = |(name, _): &(String, _)| name.starts_with('0');
    let short = directory::files(&dir).into_iter().rfind(is_segment);
    let (name, content) = short.expect("a start appends an entry");
    directory::restore(&dir, &before);
    lead_again(&mut server);
    run(&server, &[GROW]);
    server.stop().expect("it stops");
    fs::write(dir.join(name), content).expect("written");

    assert_contains!(directory::check(&server).1, "the log needs repairs");
    server.change_kind(Kind::C).expect("it is down");
    let refusal = server.start_again().expect_err("the segments overlap");
    assert_contains!(refusal, "is past last snapshot");
    restart_and_stop(&mut server);
    go_back(&mut server);
}

#[test]
fn database_does_not_shrink_in_a_mixed_cluster() {
    needs!(Kind::C);
    let unmixed = voters(&[Kind::Dq; 2], &Options::default());
    run(&unmixed[0], &[SCHEMA, GROW, SHRINK]);

    let servers = voters(&[Kind::Dq, Kind::C], &Options::default());
    run(&servers[0], &[SCHEMA, GROW]);
    let mut wire = Wire::connect(&servers[0]).expect("it connects");
    wire.send(&wire::HANDSHAKE).expect("it is sent");
    wire.ask(&wire::open(b"db")).expect("it is opened");
    for shrink in [SHRINK, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT"] {
        let (code, message) = wire.refusal(&wire::exec(shrink));
        assert_eq!(code, 13, "{message}");
        assert_contains!(message, servers[1].address());
        wire.exec("UPDATE t SET n = n + 1");
    }
    assert_eq!(pool([&servers[0]], "db").number("SELECT n FROM t"), 2);
}

#[test]
fn indexes_match_after_each_takeover() {
    needs!(Kind::C);
    let mut server = start(Kind::C, Options::default());
    let fill = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 100)
        INSERT INTO price SELECT i / 1000.0 FROM c";
    run(
        &server,
        &[
            "CREATE TABLE price (x)",
            "CREATE INDEX cents ON price (round(x, 2))",
            fill,
        ],
    );
    for _ in 0..2 {
        server.stop().expect("it stops");
        server.change_kind(Kind::Dq).expect("it is down");
        lead_again(&mut server);
        pool([&server], "db").check_integrity();
        run(&server, &["DELETE FROM price"]);
        server.stop().expect("it stops");
        server.change_kind(Kind::C).expect("it is down");
        lead_again(&mut server);
        // These rows fit into the pages that are there, so C dqlite does not write the header.
        run(&server, &[fill]);
    }
}

#[test]
fn restore_is_chunked_so_that_it_holds_up_no_heartbeat() {
    needs!(Kind::C, "sqlite3");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("db");
    let fill = "CREATE TABLE t AS SELECT 0 AS n; CREATE TABLE big AS SELECT zeroblob(17 << 20)";
    sqlite3(&file, fill);
    let mut server = node_with(&[]);
    let last_index = || {
        let status = cluster([&server]).status_at(server.address());
        status.expect("it responds").expect("it is dq").last_index
    };
    let before = last_index();
    dq_server(["restore", "--server", server.address()])
        .arg(&file)
        .succeeds();
    assert!(last_index() >= before + 5);
    server.stop().expect("it stops");
    go_back(&mut server);
}

/// Snapshots are frequent, and checkpoints wherever dq runs.
fn with_checkpoints() -> Options {
    let often = ["--snapshot-threshold=8", "--snapshot-trailing=8"];
    let options = Options {
        c_arguments: often.map(str::to_owned).to_vec(),
        ..Options::default()
    };
    options.with(&often).with(&["--checkpoint-above=4K"])
}

#[test]
fn checkpoint_is_refused_until_a_run_with_never() {
    needs!(Kind::C);
    let mut server = start(Kind::Dq, with_checkpoints());
    run(&server, &[SCHEMA, GROW]);
    run(&server, &["UPDATE big SET a = randomblob(60000)"; 10]);
    wait_for_snapshot(&server);
    server.stop().expect("it stops");
    assert_contains!(
        directory::check(&server).1,
        "cannot take over: the snapshot is a checkpoint"
    );
    let before = directory::content(&server.data_dir());
    server.change_kind(Kind::C).expect("it is down");
    server.start_again().expect_err("C dqlite refuses it");
    assert!(directory::content(&server.data_dir()) == before);

    server.set_arguments(vec!["--checkpoint-above=never".to_owned()]);
    server.change_kind(Kind::Dq).expect("it is down");
    lead_again(&mut server);
    wait_for_log(TIMEOUT, &server, "deleted dq-pages");
    server.stop().expect("it stops");
    go_back(&mut server);
}

#[test]
fn snapshots_travel_between_checkpoints_and_c_dqlite() {
    needs!(Kind::C);
    for [first, second] in [[Kind::Dq, Kind::C], [Kind::C, Kind::Dq]] {
        let leader = start(first, with_checkpoints());
        run(&leader, &[SCHEMA, GROW]);
        retry(TIMEOUT, || {
            run(&leader, &["UPDATE big SET a = randomblob(60000)"]);
            check_log_is_cut(&leader)
        });
        let content = "SELECT hex(a) FROM big";
        let expected: Vec<String> = pool([&leader], "db").rows(content);
        let servers = [leader, start(second, with_checkpoints().id(2))];
        add_voters(&cluster(&servers), &servers[1..]);
        retry(TIMEOUT, || cluster(&servers).transfer(Some(2)));
        servers[1]
            .wait_leader(servers[1].address())
            .expect("it leads");
        assert_eq!(pool([&servers[1]], "db").rows::<String>(content), expected);
        for server in &servers {
            let has_page_file = server.data_dir().join("dq-pages").exists();
            assert_eq!(has_page_file, server.kind() == Kind::Dq);
        }
    }
}
