//! Leaders that crash, freeze or stay away.

use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, cluster, lead_again, leader_of, pool, proxy, repeat_during, start,
    start_as, voters, wait_for, wait_for_log, wait_until_current,
};

use super::{Client, Fixture};
use crate::exec::relay::Relay;

const INSERT: &str = "INSERT INTO t (n) VALUES (1)";

#[test]
fn writers_see_no_error_while_leaders_crash_freeze_and_stop() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::stock(1).with(&["--roles", "off"]));
    let proxy = proxy(&servers);
    let direct = pool(&servers, "app");
    direct.run("CREATE TABLE t (id INTEGER PRIMARY KEY, n)");
    let count = || direct.number("SELECT count(*) FROM t");
    let writers = (0..4).map(|_| {
        let mut client = Client::open(&proxy);
        move || {
            thread::sleep(Duration::from_millis(5));
            client.exec(INSERT)
        }
    });
    let mut responses = repeat_during(writers, || {
        for fault in [
            Server::kill,
            |server: &mut Server| server.pause(),
            Server::stop,
        ] {
            let leader = leader_of(&servers);
            fault(&mut servers[leader]).expect("it fails");
            let before = count();
            wait_for(TIMEOUT, "writes go on", || count() > before + 20);
            servers[leader].kill().expect("killed");
            servers[leader].start_again().expect("it starts again");
            wait_until_current(&servers[leader]);
        }
    });
    // Each writer was told the row id of its own row.
    let stored = direct.rows::<i64>("SELECT id FROM t");
    let mut stored = Vec::from_iter(stored.iter().map(|id| format!("RESULT {id} 1")));
    responses.sort();
    stored.sort();
    assert_eq!(responses, stored);
}

#[test]
fn idle_session_does_not_make_an_outcome_unknown() {
    let options = ["--snapshot-threshold", "8", "--snapshot-trailing", "8"];
    let (relay, options) = Relay::in_front_of(Options::default().with(&options));
    let mut node = start(Kind::Dq, options);
    let (proxy, direct) = (proxy([&node]), pool([&node], "app"));
    direct.run("CREATE TABLE t (id INTEGER PRIMARY KEY, n)");
    let mut client = Client::open(&proxy);
    // After a restart, the node knows no receipts from before this snapshot, which is newer than the session.
    direct.run("CREATE TABLE other (n)");
    let has_snapshot = || {
        dq_blackbox::directory::names(&node.data_dir())
            .iter()
            .any(|it| it.ends_with(".meta"))
    };
    wait_for(TIMEOUT, "a snapshot", || {
        direct.run("INSERT INTO other VALUES (1)");
        has_snapshot()
    });
    // The time after which a session counts as idle.
    thread::sleep(Duration::from_secs(1));

    relay.ignores_resolve.store(true, SeqCst);
    relay.loses_write.store(true, SeqCst);
    client.send(&format!("EXEC_SQL {INSERT:?}"));
    wait_for(TIMEOUT, "the proxy asks", || {
        relay.has_ignored_resolve.load(SeqCst)
    });
    node.kill().expect("killed");
    relay.ignores_resolve.store(false, SeqCst);
    lead_again(&mut node);
    assert_eq!(client.response(), "RESULT 1 1");
}

#[test]
fn idle_proxy_learns_of_new_members() {
    let options = Options::default().latency_ms(100);
    let mut first = start_as(1, &options);
    let proxy = proxy([&first]);
    let others = [2, 3].map(|id| start_as(id, &options));
    add_voters(&cluster([&first]), &others);
    // The proxy asks every second, and nothing shows when it has.
    thread::sleep(Duration::from_secs(5));
    first.kill().expect("killed");
    let mut client = Client::open(&proxy);
    client.run("CREATE TABLE t (n)");
    assert_eq!(pool(&others, "app").number("SELECT count(*) FROM t"), 0);
}

#[test]
fn without_a_leader_a_statement_says_whether_it_may_have_run() {
    let Fixture { node, proxy, .. } = Fixture::start();
    let [mut writer, mut reader, mut holder] = [(); 3].map(|()| Client::open(&proxy));
    holder.run("BEGIN IMMEDIATE");
    writer.send(&format!("EXEC_SQL {INSERT:?}"));
    let is_waiting = || {
        let statements = cluster([&node]).statements_at(node.address());
        statements
            .expect("listed")
            .expect("it is dq")
            .iter()
            .any(|it| it.sql.as_deref() == Some(INSERT))
    };
    wait_for(TIMEOUT, "the write has arrived", is_waiting);
    // Its kernel still acknowledges everything, so no connection ever fails.
    node.pause().expect("paused");
    reader.send(r#"QUERY_SQL "SELECT 7""#);

    wait_for_log(TIMEOUT, &proxy, &format!("no leader: {}", node.address()));
    assert_eq!(Client::connect(&proxy).ask("LEADER"), r#"SERVER 0 """#);
    assert_contains!(
        writer.response(),
        "FAILURE 10 ",
        "may have been carried out"
    );
    assert_contains!(reader.response(), "FAILURE 14 ", "was not run", "no leader");

    node.resume().expect("resumed");
    proxy.wait_leader(proxy.address()).expect("it has a leader");
    assert_eq!(reader.query("SELECT 7"), r#"ROWS "7" | i7"#);
    assert_eq!(writer.query("SELECT 7"), r#"ROWS "7" | i7"#);
}
