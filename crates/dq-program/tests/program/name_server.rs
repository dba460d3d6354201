//! Clusters with host names, whose name server fails.
//!
//! Each test runs itself again in network and mount namespaces of its own, where /etc/resolv.conf names a server on loopback.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{env, fs, thread};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, needs_system, skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, pool, retry, wait_for, wait_for_log};
use dq_client::internals::pages::PageClient;
use dq_client::{Config, ErrorKind, MemStore};
use dq_server::{BindAddr, Node};
use tempfile::TempDir;

const INSIDE: &str = "DQ_TEST_IN_NAMESPACES";

/// A lookup that gets no response takes longer than any test may, so a test cannot pass by waiting for it.
const RESOLV_CONF: &str =
    "nameserver 127.0.0.53\nsearch a.test b.test\noptions timeout:30 attempts:5\n";

const SET_UP: &str = r#"ip link set lo up && mount --bind "$0/resolv.conf" /etc/resolv.conf &&
    mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@""#;

const CREATE: &str = "CREATE TABLE t (v)";
const INSERT: &str = "INSERT INTO t VALUES (1)";

#[derive(Default)]
struct Zone {
    /// The last byte of each host's IP address.
    hosts: BTreeMap<String, u8>,
    /// The same for the addresses of `all.test`.
    service: Vec<u8>,
    is_down: bool,
    /// How long each response takes.
    delay: Duration,
    /// How often each host's address has been given out.
    answers: BTreeMap<String, usize>,
}

struct NameServer(Arc<Mutex<Zone>>);

impl NameServer {
    /// Starts the server inside the namespaces. Outside, it runs the calling test in them, and returns `None`.
    fn start() -> Option<NameServer> {
        if env::var_os(INSIDE).is_none() {
            run_in_namespaces();
            return None;
        }
        let socket = UdpSocket::bind("127.0.0.53:53").expect("bound");
        let zone = Arc::<Mutex<Zone>>::default();
        let server = NameServer(Arc::clone(&zone));
        thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((size, client)) = socket.recv_from(&mut query) {
                let mut zone = zone.lock().expect("not poisoned");
                if let Some(response) = zone.respond(&query[..size]) {
                    let (socket, delay) = (socket.try_clone().expect("cloned"), zone.delay);
                    thread::spawn(move || {
                        thread::sleep(delay);
                        socket.send_to(&response, client).expect("sent");
                    });
                }
            }
        });
        Some(server)
    }

    fn zone(&self) -> MutexGuard<'_, Zone> {
        self.0.lock().expect("not poisoned")
    }

    /// Points a host at an IP address, and returns the settings of a node there.
    fn place(&self, host: &str, ip: u8, options: Options) -> Options {
        self.zone().hosts.insert(host.to_owned(), ip);
        let mut options = options.with(&["--bind", &bind(ip)]);
        options.address = Some(address(host));
        options
    }

    /// Starts three voters, of which the first leads, with an empty table.
    fn cluster(&self) -> Vec<Server> {
        let options = |id: u8| self.place(&format!("n{id}"), id, Options::stock(id.into()));
        let servers = testutil::joined([1, 2, 3].map(options));
        pool(&servers, "app").run(CREATE);
        servers
    }

    /// Waits until each host has been looked up this often, which in an idle cluster happens only ahead of need.
    fn wait_for_lookups(&self, hosts: &[&str], times: usize) {
        self.zone().answers.clear();
        wait_for(TIMEOUT, "lookups", || {
            let zone = self.zone();
            (hosts.iter()).all(|host| zone.answers.get(*host) >= Some(&times))
        });
    }
}

impl Zone {
    /// Responds to a query of RFC 1035 for `HOST.test`.
    fn respond(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        if self.is_down {
            return None;
        }
        let name_end = 12 + query[12..].iter().position(|byte| *byte == 0)?;
        let (host, domain) = query[13..name_end].split_at(query[12].into());
        let host = String::from_utf8_lossy(host).into_owned();
        let ips = match self.hosts.get(&host) {
            _ if domain != b"\x04test" => Vec::new(),
            Some(ip) => vec![*ip],
            None if host == "all" => self.service.clone(),
            None => Vec::new(),
        };
        let mut response = query[..name_end + 5].to_vec();
        let code = if ips.is_empty() { 3 } else { 0 };
        response[2..12].copy_from_slice(&[0x85, 0x80 | code, 0, 1, 0, 0, 0, 0, 0, 0]);
        let is_for_ipv4 = query[name_end + 1..name_end + 3] == [0, 1];
        for ip in ips.into_iter().filter(|_| is_for_ipv4) {
            response[7] += 1;
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 1, ip]);
            *self.answers.entry(host.clone()).or_default() += 1;
        }
        Some(response)
    }
}

fn run_in_namespaces() {
    needs_system("root");
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.path().join("resolv.conf"), RESOLV_CONF).expect("written");
    fs::write(dir.path().join("nsswitch.conf"), "hosts: dns\n").expect("written");
    let inside = || {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", SET_UP]);
        command.arg(dir.path()).env(INSIDE, "1");
        command
    };
    if !inside().arg("true").status().is_ok_and(|it| it.success()) {
        return skip("namespaces need root, unshare and ip");
    }
    let test = thread::current().name().expect("a test").to_owned();
    let mut again = inside();
    again.arg(env::current_exe().expect("known"));
    again.args(["--ignored", "--exact", &test]);
    again.succeeds_with("1 passed");
}

fn address(host: &str) -> String {
    format!("{host}.test:9000")
}

fn bind(ip: u8) -> String {
    format!("{}:9000", Ipv4Addr::new(127, 0, 1, ip))
}

fn lookup_threads() -> usize {
    let threads = fs::read_dir("/proc/self/task").expect("listed").flatten();
    let names = threads.flat_map(|it| fs::read_to_string(it.path().join("comm")));
    names.filter(|name| name.trim() == "dq-lookup").count()
}

#[test]
#[ignore = "needs root"]
fn failover_needs_no_name_server() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let servers = dns.cluster();
    // Each client is given only the leader, and has to learn of the others.
    let leader = &servers[testutil::leader_of(&servers)];
    let proxy = testutil::proxy([leader]);
    let clients = [pool([leader], "app"), pool([&proxy], "app")];
    for client in &clients {
        client.run(INSERT);
    }
    let pages = PageClient::new(testutil::patient(), testutil::store([leader]));
    pages.reader("app").pin(None).expect("pinned");
    dns.wait_for_lookups(&["n1", "n2", "n3"], 3);

    dns.zone().is_down = true;
    leader.pause().expect("paused");
    for client in &clients {
        client.run(INSERT);
    }
    assert_eq!(clients[0].number("SELECT count(*) FROM t"), 4);
    retry(TIMEOUT, || pages.reader("app").pin(None).map(drop));
    for survivor in servers.iter().filter(|it| it.id() != leader.id()) {
        wait_for_log(
            TIMEOUT,
            survivor,
            &format!("cannot look up {}", leader.address()),
        );
    }
    wait_for_log(TIMEOUT, &proxy, "the name server does not respond");
}

#[test]
#[ignore = "needs root"]
fn embedded_nodes_fail_over_without_a_name_server() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let leader = testutil::start(Kind::Dq, dns.place("n1", 1, Options::stock(1)));
    let nodes = [2, 3].map(|id| {
        let (host, dir) = (format!("n{id}"), TempDir::new().expect("a directory"));
        dns.zone().hosts.insert(host.clone(), id);
        let builder = Node::builder(dir.path())
            .id(id.into())
            .address(address(&host));
        let builder = builder.bind(BindAddr::parse(&bind(id)).expect("an address"));
        let builder = builder.client(testutil::patient()).join([leader.address()]);
        let node = builder.start().expect("it starts");
        node.wait_ready(TIMEOUT).expect("it joins");
        (node, dir)
    });
    testutil::wait_for_voters(std::slice::from_ref(&leader), &[1, 2, 3]);
    nodes[0].0.pool("app").run(CREATE);
    dns.wait_for_lookups(&["n1", "n2", "n3"], 2);

    dns.zone().is_down = true;
    leader.pause().expect("paused");
    for (node, _) in &nodes {
        node.pool("app").run(INSERT);
    }
    for (node, _) in &nodes {
        assert_eq!(node.pool("app").number("SELECT count(*) FROM t"), 2);
    }
    // Each node has at most one lookup running for each member, and so has this test's own client.
    assert!(lookup_threads() <= 9);
}

#[test]
#[ignore = "needs root"]
fn moved_name_is_followed_and_an_old_address_is_checked() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let mut own = testutil::start(Kind::Dq, dns.place("n1", 1, Options::quick(1)));
    // The first write gives the cluster its identity.
    pool([&own], "app").run(CREATE);
    let config = Config::new().acquire_timeout(Duration::from_millis(500));
    let client = config.connect_lazy(testutil::store([&own]), "app");
    retry(TIMEOUT, || client.get().map(drop));

    // The stranger even has the member's name, so only its identity gives it away.
    own.kill().expect("killed");
    let mut stranger = testutil::start(Kind::Dq, dns.place("n1", 1, Options::quick(1)));
    pool([&stranger], "app").run(CREATE);
    dns.zone().hosts.clear();
    wait_for(TIMEOUT, "a failed lookup", || {
        client.cluster().members_at(own.address()).is_err()
    });
    retry(TIMEOUT, || {
        let error = client.execute(INSERT, ()).expect_err("it has no leader");
        let text = error.to_string();
        let parts = [
            "last known IP address belongs to another cluster",
            "cannot look up n1.test:9000",
        ];
        parts
            .iter()
            .all(|it| text.contains(it))
            .then_some(())
            .ok_or(text)
    });

    own.set_arguments(dns.place("n1", 2, Options::quick(1)).arguments);
    own.start_again().expect("it starts");
    retry(TIMEOUT, || client.execute(INSERT, ()));
    assert_eq!(pool([&own], "app").number("SELECT count(*) FROM t"), 1);
    stranger.kill().expect("killed");
    drop(client);
    wait_for(TIMEOUT, "the lookups to end", || lookup_threads() == 0);
}

#[test]
#[ignore = "needs root"]
fn proxy_waits_for_its_cluster_while_a_name_leads_to_another() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let mut own = testutil::start(Kind::Dq, dns.place("n1", 1, Options::quick(1)));
    pool([&own], "app").run(CREATE);
    let proxy = testutil::proxy([&own]);
    own.kill().expect("killed");
    let stranger = testutil::start(Kind::Dq, dns.place("n2", 1, Options::quick(1)));
    pool([&stranger], "app").run(CREATE);
    wait_for_log(TIMEOUT, &proxy, "belongs to another cluster");
    // A failed health check would have the proxy restarted, and a new one would use the stranger.
    dq_server(["health", "--address", proxy.address()]).succeeds_with("reaches no leader");

    own.set_arguments(dns.place("n1", 2, Options::quick(1)).arguments);
    own.start_again().expect("it starts");
    pool([&proxy], "app").run(INSERT);
    let rows = |server| pool([server], "app").number("SELECT count(*) FROM t");
    assert_eq!((rows(&own), rows(&stranger)), (1, 0));
}

#[test]
#[ignore = "needs root"]
fn node_opens_no_stream_to_a_stranger_at_an_old_address() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let mut servers = dns.cluster();
    let leader = testutil::leader_of(&servers);
    let mut lost = servers.remove((leader + 1) % 3);
    let id = lost.id();
    dns.zone().hosts.remove(&format!("n{id}"));
    lost.kill().expect("killed");
    let stranger = testutil::start(Kind::Dq, dns.place("other", id as u8, Options::quick(1)));
    wait_for(TIMEOUT, "the refusal", || {
        (servers.iter()).any(|it| it.log().contains("its last known IP address does not have"))
    });
    pool([&stranger], "app").run(CREATE);

    lost.set_arguments(
        dns.place(&format!("n{id}"), 9, Options::stock(id))
            .arguments,
    );
    lost.start_again().expect("it starts");
    pool(&servers, "app").run(INSERT);
    testutil::wait_until_current(&lost);
}

#[test]
#[ignore = "needs root"]
fn lookup_ends_with_the_timeout_and_is_named() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    dns.zone().is_down = true;
    let timeout = Duration::from_millis(300);
    let config = Config::new().dial_timeout(timeout).acquire_timeout(timeout);
    let cluster = dq_client::Cluster::new(config, MemStore::new([address("n1")]));
    let want = "cannot look up n1.test:9000: the name server does not respond";
    retry(TIMEOUT, || {
        let error = cluster.leader().expect_err("no address");
        assert_eq!(error.kind(), ErrorKind::NoLeader);
        error.message().contains(want).then_some(()).ok_or(error)
    });
    assert_eq!(lookup_threads(), 1);
}

#[test]
#[ignore = "needs root"]
fn commands_wait_for_a_slow_name_server() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let node = testutil::start(Kind::Dq, dns.place("n1", 1, Options::quick(1)));
    // This is longer than the commands' timeouts, as when the first server in resolv.conf is dead.
    dns.zone().delay = Duration::from_secs(3);
    dq_server(["health", "--address", node.address()]).succeeds();
    dq_server(["status", "--server", node.address()]).succeeds();
}

#[test]
#[ignore = "needs root"]
fn connections_in_turn_wait_for_a_slow_name_server() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let _servers = dns.cluster();
    // This is longer than the timeout of any one attempt.
    dns.zone().delay = Duration::from_secs(3);
    let (addresses, timeout) = (["n1", "n2", "n3"].map(address), Duration::from_secs(1));
    // The C library dials like this, and SQLite programs use the client of pages.
    dq_client::internals::connect_tcp(&addresses[0], timeout).expect("it connects");
    let config = Config::new().dial_timeout(timeout).acquire_timeout(timeout);
    let client = PageClient::new(config, MemStore::new(addresses));
    assert_eq!(client.local_database_names().expect("a node"), [b"app"]);
}

#[test]
#[ignore = "needs root"]
fn each_address_of_a_name_counts_when_a_new_client_chooses() {
    let Some(dns) = NameServer::start() else {
        return;
    };
    let servers = dns.cluster();
    let _stranger = testutil::start(Kind::Dq, dns.place("other", 9, Options::quick(1)));
    // The stranger is the only leader among them, so it usually answers first.
    dns.zone().service = vec![9, 2, 3];
    for _ in 0..10 {
        let all = MemStore::new([address("all")]);
        testutil::patient().connect_lazy(all, "app").run(INSERT);
    }
    assert_eq!(pool(&servers, "app").number("SELECT count(*) FROM t"), 10);
}
