//! The stores, how three nodes of them are started, and how a small value is written and read.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::faults::namespace::{self, Namespace};
use dq_blackbox::servers::{Kind, find_in_path, free_address};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::client::{self, Connection};

/// Longest time for a cluster to form.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The key that [`Product::read`] asks for.
const READ_KEY: u64 = 7;

const PRODUCTS: [Product; 3] = [
    Product {
        name: "dq",
        program: "dq-server",
        version: "--version",
    },
    Product {
        name: "rqlite",
        program: "rqlited",
        version: "-version",
    },
    Product {
        name: "etcd",
        program: "etcd",
        version: "--version",
    },
];

pub(crate) const DQ: &Product = &PRODUCTS[0];
pub(super) const RQLITE: &Product = &PRODUCTS[1];
pub(crate) const ETCD: &Product = &PRODUCTS[2];

/// A store.
#[derive(Debug)]
pub(crate) struct Product {
    pub(crate) name: &'static str,
    program: &'static str,
    version: &'static str,
}

/// The addresses of a node, for clients and for other nodes, and its data.
struct Node {
    http: String,
    peers: String,
    dir: PathBuf,
    namespace: Option<Namespace>,
}

impl Node {
    /// Runs `act` in the node's network.
    fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        match &self.namespace {
            Some(namespace) => namespace.within(act),
            None => act(),
        }
    }
}

/// How nodes are started; `Default` is the store's own settings, on the loopback device.
#[derive(Default)]
pub(crate) struct Setup {
    /// More arguments for each node.
    pub(crate) arguments: Vec<String>,
    /// A command that replaces itself with the command line that follows it.
    pub(crate) wrapper: Vec<String>,
    /// A namespace for each node, numbered from 0.
    pub(crate) namespaces: Vec<Namespace>,
}

/// Three nodes. Their data goes with them.
pub(crate) struct Cluster {
    pub(crate) product: &'static Product,
    /// The position of the node that was elected at the start.
    pub(crate) first_leader: usize,
    nodes: Vec<Node>,
    children: Vec<Child>,
    _dir: tempfile::TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            // Its data are not needed any more.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Product {
    /// Returns rqlite with this binary, instead of the one in `PATH`.
    pub(crate) fn rqlite_at(program: &Path) -> io::Result<&'static Product> {
        let found = find_in_path(std::path::absolute(program)?);
        let missing = || io::Error::other(format!("no program {}", program.display()));
        let program = found.ok_or_else(missing)?.display().to_string().leak();
        Ok(Box::leak(Box::new(Product { program, ..*RQLITE })))
    }

    fn path(&self) -> Option<PathBuf> {
        match self.name {
            "dq" => Kind::Dq.program(),
            _ => find_in_path(self.program),
        }
    }

    /// Returns whether the program can be run; says so if not.
    pub(crate) fn is_there(&self) -> bool {
        let found = self.path().is_some();
        if !found {
            eprintln!(
                "{} is left out: no program {} in PATH",
                self.name, self.program
            );
        }
        found
    }

    /// Returns the name with the version that the program states.
    pub(crate) fn version(&self) -> String {
        let output =
            (self.path()).and_then(|path| Command::new(path).arg(self.version).output().ok());
        // rqlite prints it to the standard error.
        let text = output.map(|output| [output.stdout, output.stderr].concat());
        let text = String::from_utf8_lossy(&text.unwrap_or_default()).into_owned();
        let is_version = |word: &&str| {
            let digits = word.trim_start_matches('v');
            digits.starts_with(|c: char| c.is_ascii_digit()) && digits.contains('.')
        };
        let version = text.split_whitespace().find(is_version).unwrap_or_default();
        format!("{} {}", self.name, version.trim_start_matches('v'))
            .trim_end()
            .to_owned()
    }

    /// Returns the request that writes a value under a new key.
    pub(crate) fn write(&self, number: u64) -> (&'static str, String) {
        match self.name {
            // Digits are their own Base64.
            "etcd" => {
                let body = format!("{{\"key\":\"{number:020}\",\"value\":\"aGVsbG8gd29ybGQh\"}}");
                ("/v3/kv/put", body)
            }
            _ => {
                let body = "[[\"INSERT INTO t (v) VALUES (?)\",\"hello world!\"]]";
                ("/db/execute", body.to_owned())
            }
        }
    }

    /// Returns the request that reads a value by its key.
    pub(crate) fn read(&self) -> (&'static str, String) {
        let select = format!("[[\"SELECT v FROM t WHERE id = ?\",{READ_KEY}]]");
        match self.name {
            "etcd" => ("/v3/kv/range", format!("{{\"key\":\"{READ_KEY:020}\"}}")),
            // As etcd and dq answer by themselves: with everything that was acknowledged.
            "rqlite" => ("/db/query?level=linearizable", select),
            _ => ("/db/query", select),
        }
    }

    fn command(&self, nodes: &[Node], at: usize, setup: &Setup) -> Command {
        let program = self.path().expect("it was found before");
        let mut command = match setup.wrapper.split_first() {
            Some((wrapper, arguments)) => {
                let mut command = Command::new(wrapper);
                command.args(arguments).arg(program);
                command
            }
            None => Command::new(program),
        };
        let node = &nodes[at];
        let peers = |form: fn(usize, &Node) -> String| {
            let all = nodes.iter().enumerate().map(|(at, node)| form(at, node));
            all.collect::<Vec<_>>().join(",")
        };
        match self.name {
            "dq" => command
                .args(["run", "--address", &node.peers, "--http", &node.http])
                .arg("--peers")
                .arg(peers(|_, node| node.peers.clone()))
                .arg("--dir")
                .arg(&node.dir),
            "rqlite" => command
                .args(["-node-id", &(at + 1).to_string()])
                .args(["-http-addr", &node.http, "-raft-addr", &node.peers])
                .args(["-bootstrap-expect", "3", "-join"])
                .arg(peers(|_, node| node.peers.clone()))
                .arg(&node.dir),
            _ => {
                let http = format!("http://{}", node.http);
                let own = format!("http://{}", node.peers);
                command
                    .args(["--name", &format!("n{at}"), "--log-level", "error"])
                    .args(["--listen-client-urls", &http])
                    .args(["--advertise-client-urls", &http])
                    .args(["--listen-peer-urls", &own])
                    .args(["--initial-advertise-peer-urls", &own])
                    .arg("--initial-cluster")
                    .arg(peers(|at, node| format!("n{at}=http://{}", node.peers)))
                    .arg("--data-dir")
                    .arg(&node.dir)
            }
        };
        command.args(&setup.arguments);
        command
    }

    /// Returns whether this node leads, and serves clients.
    fn leads(&self, node: &Node) -> io::Result<bool> {
        let mut connection = Connection::open(&node.http, client::TIMEOUT)?;
        if self.name == "etcd" {
            let status = connection.post("/v3/maintenance/status", "{}")?;
            let status = String::from_utf8_lossy(&status).into_owned();
            let value = |name: &str| {
                let (_, rest) = status.split_once(&format!("\"{name}\":\""))?;
                rest.split('"').next()
            };
            return Ok(value("member_id").is_some() && value("member_id") == value("leader"));
        }
        let create = "[\"CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v TEXT)\"]";
        connection.post("/db/execute", create)?;
        // Each node takes requests. Only the leader reads without another one.
        let nodes = dq_blackbox::http::get(&node.http, "/nodes").body;
        let own = nodes
            .split("\"api_addr\"")
            .find(|part| part.contains(&node.http));
        Ok(own.is_some_and(|part| {
            let part = part.split('}').next().unwrap_or_default();
            part.contains("\"leader\":true")
        }))
    }
}

impl Cluster {
    /// Starts three nodes, and waits for a leader.
    pub(crate) fn start(
        product: &'static Product,
        dir: &Path,
        setup: Setup,
    ) -> io::Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("peers").tempdir_in(dir)?;
        let node = |at: u8| -> io::Result<Node> {
            let namespace = setup.namespaces.get(usize::from(at)).cloned();
            Ok(Node {
                http: free_address()?,
                peers: match namespace {
                    // Not a fixed port, since clusters can share namespaces.
                    Some(_) => {
                        free_address()?.replace("127.0.0.1", &namespace::address(at).to_string())
                    }
                    None => free_address()?,
                },
                dir: dir.path().join(at.to_string()),
                namespace,
            })
        };
        let mut cluster = Cluster {
            product,
            first_leader: 0,
            nodes: (0..3).map(node).collect::<io::Result<_>>()?,
            children: Vec::new(),
            _dir: dir,
        };
        for (at, node) in cluster.nodes.iter().enumerate() {
            let mut command = product.command(&cluster.nodes, at, &setup);
            let command = command.stdout(Stdio::null()).stderr(Stdio::null());
            cluster.children.push(node.within(|| command.spawn())?);
        }
        let began = Instant::now();
        cluster.first_leader = loop {
            if began.elapsed() > TIMEOUT {
                return Err(io::Error::other(format!("{} has no leader", product.name)));
            }
            thread::sleep(Duration::from_millis(200));
            if let Some(at) = cluster.ask_for_leader() {
                break at;
            }
        };
        // All nodes have votes by then.
        thread::sleep(Duration::from_secs(2));
        Ok(cluster)
    }

    /// Returns the position of the node that says that it leads.
    fn ask_for_leader(&self) -> Option<usize> {
        let leads = |node: &Node| node.within(|| self.product.leads(node).unwrap_or(false));
        self.nodes.iter().position(leads)
    }

    /// Connects to a node. A request fails if its response takes longer than `timeout`.
    pub(crate) fn connect(&self, at: usize, timeout: Duration) -> io::Result<Connection> {
        let node = &self.nodes[at];
        node.within(|| Connection::open(&node.http, timeout))
    }

    /// Writes the keys up to the one that [`Product::read`] asks for.
    pub(crate) fn write_first_keys(&self) -> io::Result<()> {
        let mut connection = self.connect(self.first_leader, client::TIMEOUT)?;
        let mut requests = (1..=READ_KEY).map(|key| self.product.write(key));
        requests.try_for_each(|(path, body)| connection.post(path, &body).map(drop))
    }

    /// Returns the address at which the other nodes reach a node.
    pub(crate) fn address(&self, at: usize) -> &str {
        &self.nodes[at].peers
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    pub(crate) fn signal(&self, at: usize, signal: Signal) -> io::Result<()> {
        Ok(kill(
            Pid::from_raw(self.children[at].id().cast_signed()),
            signal,
        )?)
    }

    /// Waits until three nodes of dq vote, which can take long on slow disks. Those of the others vote at once.
    pub(crate) fn wait_for_voters(&self) -> io::Result<()> {
        if self.product.name != DQ.name {
            return Ok(());
        }
        let (node, began) = (&self.nodes[0], Instant::now());
        let store = dq_client::MemStore::new(self.nodes.iter().map(|node| &node.peers));
        let client = dq_client::Cluster::new(dq_client::Config::new(), store);
        let votes = |member: &&dq_client::Member| member.role == dq_client::Role::Voter;
        while began.elapsed() < TIMEOUT {
            let members = node.within(|| client.members()).unwrap_or_default();
            if members.iter().filter(votes).count() == self.nodes.len() {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(200));
        }
        Err(io::Error::other("dq does not get three voters"))
    }

    /// Returns the position of the node that leads now.
    pub(crate) fn leader(&self) -> io::Result<Option<usize>> {
        let name = match self.product.name {
            // It has no `/metrics`.
            "rqlite" => return Ok(self.ask_for_leader()),
            "etcd" => "etcd_server_is_leader",
            _ => "dq_leading",
        };
        Ok(self.metric(name)?.iter().position(|&leads| leads == 1))
    }

    /// Like [`Cluster::leader`], but fails during an election.
    pub(crate) fn current_leader(&self) -> io::Result<usize> {
        self.leader()?
            .ok_or_else(|| io::Error::other("no node leads"))
    }

    /// Returns the number of leaders that dq or etcd has had. For etcd, only those count that all nodes have seen.
    pub(crate) fn leaderships(&self) -> io::Result<u64> {
        Ok(match self.product.name {
            "etcd" => {
                let seen = self.metric("etcd_server_leader_changes_seen_total")?;
                seen.into_iter().min().unwrap_or_default()
            }
            _ => self.metric("dq_leaderships_total")?.into_iter().sum(),
        })
    }

    /// Returns the number of requests that the nodes of dq have had from clients.
    pub(crate) fn requests(&self) -> io::Result<u64> {
        let count = |line: &str| -> Option<u64> {
            line.strip_prefix("dq_requests_total")?
                .rsplit(' ')
                .next()?
                .parse()
                .ok()
        };
        let of = |at| {
            let text = self.connect(at, client::TIMEOUT)?.get("/metrics")?;
            io::Result::Ok(text.lines().filter_map(count).sum::<u64>())
        };
        (0..self.nodes.len()).map(of).sum()
    }

    /// Returns each node's value of a metric without labels.
    fn metric(&self, name: &str) -> io::Result<Vec<u64>> {
        let of = |at| {
            let text = self.connect(at, client::TIMEOUT)?.get("/metrics")?;
            let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
            let missing =
                || io::Error::other(format!("{} has no metric {name}", self.product.name));
            text.lines().find_map(value).ok_or_else(missing)
        };
        (0..self.nodes.len()).map(of).collect()
    }
}
