//! Starting and stopping a proxy, its certificate, and the commands that meet it.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::conformance::Connection;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, cluster, lead_again, pool, proxy, single, start, wait_for, wait_for_log,
};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::wire::{HANDSHAKE, Wire, encoded, query};
use dq_wire::Request;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Client, Fixture};

const INSERT: &str = "INSERT INTO t (n) VALUES (1)";

#[test]
fn starts_while_the_cluster_is_down() {
    let mut node = single(&[]);
    node.stop().expect("stops");
    let proxy = Server::start_proxy([&node], Options::default()).expect("starts");
    wait_for_log(
        TIMEOUT,
        &proxy,
        &format!("cannot use --server {}", node.address()),
    );
    let health = || dq_server(["health", "--address", proxy.address()]).succeeds();
    assert_contains!(health(), "the proxy is up, but reaches no leader");

    // Python gives up after three responses without a leader. Each of these checks waits for a second.
    let mut patient = Wire::connect(&proxy).expect("connects");
    patient.send(&HANDSHAKE).expect("sent");
    patient.send(&encoded(&Request::Leader)).expect("sent");
    health();
    health();
    patient.set_timeout(Duration::from_millis(1)).expect("set");
    assert!(!patient.is_readable());

    lead_again(&mut node);
    proxy.wait_leader(proxy.address()).expect("it has a leader");
    assert_eq!(health(), "the proxy is up, and reaches a leader\n");
    Client::open(&proxy).run("CREATE TABLE t (n)");
}

#[test]
fn proxy_that_is_cut_off_lets_clients_try_another() {
    let node = single(&[]);
    node.pause().expect("paused");
    let proxy = Server::start_proxy([&node], Options::default()).expect("starts");
    let [mut first, mut later] = [(); 2].map(|()| Client::connect(&proxy));
    first.send("LEADER");
    // Each of these waits for a second.
    later.ask("CLIENT 0");
    for _ in 0..4 {
        assert_eq!(later.ask("LEADER"), r#"SERVER 0 """#);
    }
    node.resume().expect("resumed");
    assert_eq!(first.response(), r#"SERVER 0 """#);
}

#[test]
fn shared_proxy_whose_connections_are_all_refused_lets_clients_try_another() {
    // To the proxy, this looks like a firewall that rejects.
    let mut node = single(&[]);
    node.stop().expect("stops");
    let address = node.address().to_owned();
    let response = with_advertising_proxy(&address, |proxy| {
        let connect = || Client(Connection::open(proxy, TIMEOUT).expect("connects"));
        let (mut first, mut later) = (connect(), connect());
        first.send("LEADER");
        later.ask("CLIENT 0");
        // Each of these waits for a second.
        (0..2).for_each(|_| drop(later.ask("LEADER")));
        lead_again(&mut node);
        first.response()
    });
    assert_eq!(response, r#"SERVER 0 """#);
}

/// Calls `work` with the address of a proxy that advertises `db.example:1234`.
fn with_advertising_proxy<T>(server: &str, work: impl FnOnce(&str) -> T) -> T {
    let mut command = dq_server([
        "proxy",
        "--listen",
        "127.0.0.1:0",
        "--advertise",
        "db.example:1234",
    ]);
    let mut proxy = command
        .args(["--server", server])
        .stdout(Stdio::piped())
        .starts();
    let mut line = String::new();
    let read = BufReader::new(proxy.stdout.take().expect("piped")).read_line(&mut line);
    let result = read.map(|_| work(line.trim_end().trim_start_matches("listening on ")));
    proxy.kill().expect("killed");
    proxy.wait().expect("it ends");
    result.expect("it listens")
}

#[test]
fn names_the_advertised_address() {
    let node = single(&[]);
    let answers = with_advertising_proxy(node.address(), |address| {
        let mut client = Client(Connection::open(address, TIMEOUT).expect("connects"));
        // This waits for the leader.
        ["OPEN \"app\" 0 \"\"", "LEADER", "CLUSTER 1"].map(|request| client.ask(request))
    });
    let wanted = [
        "DB 0",
        r#"SERVER 1 "db.example:1234""#,
        r#"SERVERS 1 "db.example:1234" 0"#,
    ];
    assert_eq!(answers, wanted);
}

#[test]
fn wrong_options_are_refused_by_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["app"], Flaw::ClientsOnly);
    let (taken, own) = (single(&[]), free_address().expect("a port"));
    let proxy =
        |listen: &str, server: &str| dq_server(["proxy", "--listen", listen, "--server", server]);
    proxy("0.0.0.0:0", &own)
        .args(files.arguments())
        .fails_with("would get the proxy's rights");
    proxy("9100", &own).fails_with("--listen 9100");
    proxy(taken.address(), &own).fails_with(&format!("cannot listen on {}", taken.address()));
    proxy(&own, &own).fails_with("the proxy's own address");
    proxy(&own, taken.address())
        .args(["--advertise", "0.0.0.0:9100"])
        .fails_with("clients cannot connect to 0.0.0.0:9100");
    std::fs::remove_file(&files.key).expect("removed");
    proxy(&own, taken.address())
        .args(files.arguments())
        .fails_with("key.pem");
}

#[test]
fn lends_its_certificate_and_reports_a_wrong_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::new();
    let files = authority.issue(&dir.path().join("node"), &["127.0.0.1"], Flaw::None);
    let node = start(Kind::Dq, Options::default().tls(&files));
    let start = |options| Server::start_proxy([&node], options).expect("starts");
    let with = |authority: &Authority, name| {
        Options::default().tls(&authority.issue(
            &dir.path().join(name),
            &["127.0.0.1"],
            Flaw::ClientsOnly,
        ))
    };
    let warning = format!("cannot use --server {}", node.address());
    for (options, cause) in [
        (Options::default(), "--tls-cert"),
        (with(&Authority::new(), "other"), "certificate"),
    ] {
        let proxy = start(options);
        wait_for_log(TIMEOUT, &proxy, &warning);
        assert_contains!(proxy.log(), cause);
    }

    let proxy = start(with(&authority, "client"));
    check_large_values(&proxy);
    let mut wire = Wire::open(&proxy).expect("opens");
    wire.send(&query("SELECT 1")).expect("sent");
    wire.end_sending().expect("connected");
    assert_eq!(wire.response().expect("answered").failure(), None);
}

/// Reads values of many sizes around those at which the proxy stops holding a whole message.
fn check_large_values(proxy: &Server) {
    let pool = pool([proxy], "app");
    pool.run("CREATE TABLE v (data)");
    let sizes = [
        0, 4000, 65_400, 65_500, 65_536, 65_600, 1_000_003, 7, 300_000,
    ];
    let values = sizes.map(|size| Vec::from_iter((0..size).map(|at| (at % 251) as u8)));
    for value in &values {
        let returned =
            pool.query_one::<Vec<u8>>("INSERT INTO v VALUES (?) RETURNING data", (value,));
        assert!(returned.expect("stored") == *value);
    }
    assert!(pool.rows::<Vec<u8>>("SELECT data FROM v") == values);
    let files = pool.cluster().dump("app").expect("dumped");
    assert_eq!(
        files[0].data.len() as i64,
        4096 * pool.number("PRAGMA page_count")
    );
}

#[test]
fn large_values_pass_unchanged() {
    let node = single(&[]);
    check_large_values(&proxy([&node]));
}

/// A proxy has no batches, so the client sends values whose names it has already resolved.
#[test]
fn batch_binds_dollar_numbers_by_name() {
    let node = single(&[]);
    let proxy = proxy([&node]);
    let mut batch = dq_client::Batch::new();
    let step = batch.query_one::<i64>(
        "SELECT $2 - $1",
        dq_client::Named(&[("$1", &1), ("$2", &3)]),
    );
    let results = pool([&proxy], "app").batch(batch).expect("it runs");
    assert_eq!(results.get(step).expect("a number"), 2);
}

#[test]
fn shell_works_and_the_operator_is_sent_to_a_member() {
    let fixture = Fixture::start();
    let command = |arguments: &[&str]| {
        let mut command = dq_server(arguments);
        command.args(["--server", fixture.proxy.address()]);
        command
    };
    let script = format!("BEGIN; {INSERT}; {INSERT}; COMMIT; SELECT count(*) FROM t");
    fixture.lose_response();
    let printed = command(&["sql", "--database", "app", &script, ".databases"]).succeeds();
    assert_eq!((&*printed, fixture.count()), ("2\napp|8192\n", 2));

    let other = free_address().expect("a port");
    for arguments in [
        &["status"][..],
        &["member", "lead"],
        &["member", "remove", "1"],
        &["member", "add", "2", &other],
    ] {
        command(arguments).fails_with("this address is a proxy");
    }
    let mut client = fixture.client();
    for request in [
        "ADD 2 \"x:1\"",
        "ASSIGN 1 2",
        "REMOVE 1",
        "TRANSFER 0",
        "WEIGHT 1",
    ] {
        assert_contains!(
            client.ask(request),
            "FAILURE 1 ",
            "does not change the cluster's members"
        );
    }
}

#[test]
fn sigterm_lets_transactions_finish_and_never_leaves_a_write_unanswered() {
    let mut fixture = Fixture::start();
    let [mut idle, mut quick, mut slow, mut waiting] = [(); 4].map(|()| fixture.client());
    let other = pool([&fixture.node], "other");
    let mut holder = other.get().expect("a connection");
    holder.execute_batch("BEGIN IMMEDIATE").expect("begun");
    let mut blocked = Client::connect(&fixture.proxy);
    assert_eq!(blocked.ask(r#"OPEN "other" 0 """#), "DB 0");
    blocked.send(r#"EXEC_SQL "CREATE TABLE t (n)""#);
    slow.run("BEGIN");
    quick.run(&format!("BEGIN; {INSERT}"));
    waiting.send(&format!("EXEC_SQL {INSERT:?}"));
    wait_for(TIMEOUT, "the writes have arrived", || {
        let statements = cluster([&fixture.node]).statements_at(fixture.node.address());
        let statements = statements.expect("listed").expect("it is dq");
        statements.iter().filter(|it| it.sql.is_some()).count() == 2
    });

    let pid = Pid::from_raw(fixture.proxy.pid().expect("runs").cast_signed());
    kill(pid, Signal::SIGTERM).expect("sent");
    assert!(idle.is_closed());
    quick.run("COMMIT");
    assert!(quick.is_closed());
    assert_eq!(waiting.response(), "RESULT 2 1");
    assert_contains!(
        blocked.response(),
        "FAILURE 10 ",
        "may have been carried out"
    );
    assert!(slow.is_closed());
    fixture.proxy.stop().expect("its exit status is 0");
    assert_eq!(fixture.count(), 2);
}
