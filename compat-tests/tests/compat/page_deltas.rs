//! Page deltas, which C dqlite cannot read: it can still join a cluster that uses them, and take over one that has used them.

use std::ops::Range;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::*;
use dq_blackbox::{assert_contains, directory, needs};

const LEFTOVER: &str = "its log still has page deltas";

fn options() -> Options {
    Options::default().latency_ms(50).with(&["--page-deltas"])
}

fn insert(servers: &[Server], rows: Range<i64>) {
    let pool = pool(servers, "db");
    pool.run_until_done("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, body TEXT UNIQUE)");
    for id in rows {
        pool.run_until_done(&format!("REPLACE INTO t VALUES ({id}, '{id:0200}')"));
    }
}

/// Makes a server the leader, and checks that it has exactly the first `count` rows.
fn check_rows(servers: &[Server], server: &Server, count: i64) {
    wait_for(TIMEOUT, "the transfer", || {
        let _ = cluster(servers).transfer(Some(server.id()));
        servers[leader_of(servers)].id() == server.id()
    });
    let pool = pool([server], "db");
    let expected: Vec<String> = (0..count).map(|id| format!("{id:0200}")).collect();
    assert_eq!(
        pool.rows::<String>("SELECT body FROM t ORDER BY id"),
        expected
    );
    pool.check_integrity();
}

fn wait_for_status(server: &Server, is_wanted: impl Fn(&str) -> bool) {
    let status = || dq_server(["status", "--server", server.address()]).outcome();
    wait_until(TIMEOUT, status, |(is_well, text)| {
        *is_well && is_wanted(text)
    });
}

#[test]
fn cluster_turns_deltas_off_and_runs_on_c_dqlite() {
    needs!(Kind::C);
    let mut servers = voters(&[Kind::Dq; 3], &options());
    insert(&servers, 0..40);
    wait_for_status(&servers[0], |text| text.contains("deltas are turned on"));
    for (step, rows) in [40..50, 50..60, 60..70].into_iter().enumerate() {
        let server = &mut servers[2 - step];
        wait_until_current(server);
        server.kill().expect("killed");
        assert_contains!(directory::check(server).1, "page deltas: in ");
        server.set_arguments(Options::default().arguments);
        server.start_again().expect("it starts");
        insert(&servers, rows);
        if step == 0 {
            wait_for_status(&servers[0], |text| text.contains(LEFTOVER));
        }
    }
    wait_for_status(&servers[0], |text| !text.contains("deltas"));
    for server in &mut servers {
        server.stop().expect("stopped");
        let (is_sound, report) = directory::check(server);
        assert!(is_sound && !report.contains("deltas"), "{report}");
        server.change_kind(Kind::C).expect("it is stopped");
    }
    start_all(&mut servers);
    insert(&servers, 70..80);
    for server in &servers {
        check_rows(&servers, server, 80);
    }
}

#[test]
fn c_dqlite_joins_a_cluster_with_deltas() {
    needs!(Kind::C);
    let mut servers = voters(&[Kind::Dq; 2], &options());
    insert(&servers, 0..30);
    // The files of a running node may change during the check.
    servers[0].kill().expect("killed");
    assert_contains!(directory::check(&servers[0]).1, "page deltas: in ");
    servers[0].start_again().expect("it starts");
    insert(&servers, 29..30);
    servers.push(start(Kind::C, options().id(3)));
    add_voters(&cluster(&servers[..2]), &servers[2..]);
    insert(&servers, 30..40);
    wait_for_status(&servers[0], |text| text.contains("deltas are turned on"));
    let is_unused = |why: &str| {
        let note = format!("page deltas are not in use, because {why}");
        wait_for_status(&servers[0], |text| text.contains(&note));
    };
    is_unused("node 3 cannot read them");
    check_rows(&servers, &servers[2], 40);
    is_unused("node 3 leads");
}
