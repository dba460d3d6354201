//! Clients stay with their cluster when another one runs at an address that they know.
//!
//! In an election, a foreign leader is the only one for a moment. These tests keep the real one down, so there is no race.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::Duration;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, pool, retry, wait_for};
use dq_blackbox::{assert_contains, http};
use dq_client::internals::pages::PageClient;
use dq_client::{Config, ErrorKind, Role};
use dq_server::Node;
use tempfile::TempDir;

const CREATE: &str = "CREATE TABLE t (v)";
const INSERT: &str = "INSERT INTO t VALUES (1)";
const RESTART: &str = "restart the client or proxy";

/// Starts a cluster of one node, with an empty table.
fn cluster_at(address: &str) -> Server {
    start_at(address, Options::quick(1))
}

fn start_at(address: &str, mut options: Options) -> Server {
    options.address = Some(address.to_owned());
    let server = testutil::start(Kind::Dq, options);
    pool([&server], "app").run(CREATE);
    server
}

/// Runs `recover` on a node, which stays the only member.
pub(crate) fn recover(server: &mut Server) {
    server.stop().expect("stopped");
    let member = format!("{}={}", server.id(), server.address());
    dq_server(["recover", "--member", &member])
        .arg(server.data_dir())
        .succeeds();
    testutil::lead_again(server);
}

fn rows(server: &Server) -> i64 {
    pool([server], "app").number("SELECT count(*) FROM t")
}

/// Repeats a call that must fail, until it has had the time to ask the other cluster.
#[track_caller]
fn assert_names(foreign: &Server, mut error: impl FnMut() -> String) {
    let want = format!("{}: belongs to another cluster", foreign.address());
    retry(TIMEOUT, || match error() {
        error if error.contains(&want) => Ok(()),
        error => Err(error),
    });
}

#[test]
fn http_of_a_standby_does_not_write_to_another_cluster() {
    check_http(Role::Standby);
}

/// A spare receives no log, so it knows no members.
#[test]
fn http_of_a_spare_does_not_write_to_another_cluster() {
    check_http(Role::Spare);
}

fn check_http(role: Role) {
    let [own, other, http] = [(); 3].map(|()| free_address().expect("a port"));
    let mut leader = cluster_at(&own);
    let arguments = ["--join", &format!("{own},{other}"), "--http", &http];
    let node = testutil::start(Kind::Dq, Options::quick(2).with(&arguments));
    let cluster = testutil::cluster([&leader]);
    wait_for(TIMEOUT, "the node", || {
        node.data_dir().join("dq-cluster").exists()
    });
    if role != Role::Spare {
        cluster.assign(2, role).expect("assigned");
        wait_for(TIMEOUT, "the log", || {
            http::get(&http, "/readyz?sync").status == 200
        });
    }
    let foreign = cluster_at(&other);
    let write = || http::post(&http, "/db/execute", &format!("[{INSERT:?}]"));

    leader.kill().expect("killed");
    assert_names(&foreign, || {
        let response = write();
        assert_eq!(response.status, 503, "{}", response.body);
        response.body
    });
    testutil::lead_again(&mut leader);
    wait_for(TIMEOUT, "a write", || write().status == 200);
    assert_eq!((rows(&leader), rows(&foreign)), (1, 0));
}

#[test]
fn embedded_node_does_not_use_another_cluster() {
    let [own, other, address] = [(); 3].map(|()| free_address().expect("a port"));
    let (mut leader, dir) = (
        start_at(&own, Options::with_roles(1)),
        TempDir::new().expect("a directory"),
    );
    let config = Config::new().acquire_timeout(Duration::from_millis(300));
    let builder = Node::builder(dir.path()).address(&address).client(config);
    let node = builder.join([&own, &other]).start().expect("it starts");
    node.wait_ready(TIMEOUT).expect("it joins");
    let foreign = cluster_at(&other);
    let app = node.pool("app");
    let (_, client) = node.readers().open_pages("app").expect("opened");
    let mut pages = client.writer("app");

    leader.kill().expect("killed");
    assert_names(&foreign, || {
        let error = app.execute(INSERT, ()).expect_err("it has no leader");
        assert_eq!(error.kind(), ErrorKind::NoLeader);
        error.to_string()
    });
    assert_names(&foreign, || {
        let locked = pages.lock(Duration::ZERO);
        locked.expect_err("it has no leader").message
    });
    testutil::lead_again(&mut leader);
    retry(TIMEOUT, || app.execute(INSERT, ()));
    assert_eq!((rows(&leader), rows(&foreign)), (1, 0));
}

#[test]
fn page_session_learns_of_members_that_joined_after_it_connected() {
    let mut first = start_at(&free_address().expect("a port"), Options::with_roles(1));
    let config = testutil::patient().refresh_interval(Duration::ZERO);
    let mut session = PageClient::new(config, testutil::store([&first])).reader("app");
    let version = session.pin(None).expect("pinned").version;
    let options = |id| Options::with_roles(id).with(&["--join", first.address()]);
    let others = [2, 3].map(|id| testutil::start(Kind::Dq, options(id)));
    testutil::wait_for_voters(&others, &[1, 2, 3]);
    others.iter().for_each(testutil::wait_until_current);
    session.pin(None).expect("pinned");
    session.release();

    first.kill().expect("killed");
    assert_eq!(session.pin(None).expect("elsewhere").version, version);
}

#[test]
fn page_client_is_not_captured_by_a_node_that_cannot_serve() {
    let mut lost = testutil::voters(&[Kind::Dq; 2], &Options::quick(1));
    testutil::kill_all(&mut lost);
    lost[0].start_again().expect("it starts");
    let rebuilt = cluster_at(&free_address().expect("a port"));
    let client = || PageClient::new(testutil::patient(), testutil::store([&lost[0], &rebuilt]));
    client().reader("app").pin(None).expect("pinned");
    client().writer("app").lock(TIMEOUT).expect("locked");
}

#[test]
fn page_client_stays_with_the_cluster_that_has_served_a_read() {
    let [mut own, foreign] = [(); 2].map(|()| cluster_at(&free_address().expect("a port")));
    foreign.pause().expect("paused");
    let config = Config::new().acquire_timeout(Duration::from_millis(600));
    let client = PageClient::new(config, testutil::store([&own, &foreign]));
    retry(TIMEOUT, || client.reader("app").pin(None).map(drop));
    own.kill().expect("killed");
    foreign.resume().expect("resumed");
    wait_for(TIMEOUT, "the refusal", || {
        let error = client.reader("app").pin(None).expect_err("it is down");
        error.message.contains("belongs to another cluster")
    });
}

#[test]
fn shell_follows_a_recovery_and_says_so_once() {
    let address = free_address().expect("a port");
    let mut server = cluster_at(&address);
    let mut shell = dq_server(["sql", "--database", "app", "--server", &address]);
    let mut shell = shell
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(shell.stdout.take().expect("piped")).lines();
    let mut insert = |server: &Server, count| {
        writeln!(
            shell.stdin.as_mut().expect("piped"),
            "{INSERT};\n.print done"
        )
        .expect("it runs");
        assert_eq!(lines.next().expect("it runs").expect("text"), "done");
        assert_eq!(rows(server), count);
    };
    insert(&server, 1);
    recover(&mut server);
    insert(&server, 2);
    server.stop().expect("stopped");
    testutil::lead_again(&mut server);
    insert(&server, 3);
    let log = shell.wait_with_output().expect("it ends").stderr;
    let log = String::from_utf8_lossy(&log);
    assert_contains!(log, "recovered", &format!("continuing at {address}"));
    assert_eq!(log.matches("continuing at").count(), 1, "{log}");
}

#[test]
fn proxy_follows_recoveries_but_needs_a_restart_for_a_new_cluster() {
    let address = free_address().expect("a port");
    let mut own = cluster_at(&address);
    let proxy = testutil::proxy([&own]);
    let health = |proxy: &Server| dq_server(["health", "--address", proxy.address()]).outcome();
    for count in 1..=2 {
        recover(&mut own);
        pool([&proxy], "app").run(INSERT);
        assert_eq!(rows(&own), count);
    }

    own.kill().expect("killed");
    let mut new = cluster_at(&address);
    wait_for(TIMEOUT, "a failed health check", || !health(&proxy).0);
    assert_contains!(health(&proxy).1, "another cluster", RESTART);
    testutil::wait_for_log(TIMEOUT, &proxy, RESTART);
    let hasty = Config::new().acquire_timeout(Duration::from_secs(2));
    let client = hasty.connect_lazy(testutil::store([&proxy]), "app");
    client.execute(INSERT, ()).expect_err("it has no leader");
    assert_eq!(rows(&new), 0);
    pool([&testutil::proxy([&new])], "app").run(INSERT);
    assert_eq!(rows(&new), 1);

    // It was a mistake, and the proxy's own cluster comes back.
    new.kill().expect("killed");
    testutil::lead_again(&mut own);
    pool([&proxy], "app").run(INSERT);
    assert_eq!(rows(&own), 3);
    assert!(health(&proxy).0);
}

#[test]
fn program_does_not_use_a_node_that_has_started_without_its_data() {
    let address = free_address().expect("a port");
    let mut own = cluster_at(&address);
    let config = Config::new().acquire_timeout(Duration::from_secs(2));
    let client = config.connect_lazy(testutil::store([&own]), "app");
    retry(TIMEOUT, || client.get().map(drop));
    own.kill().expect("killed");
    let mut options = Options::quick(1);
    options.address = Some(address);
    let _empty = testutil::start(Kind::Dq, options);
    wait_for(TIMEOUT, "the refusal", || {
        let error = client.execute(CREATE, ()).expect_err("its cluster is down");
        error.message().ends_with(RESTART)
    });
}
