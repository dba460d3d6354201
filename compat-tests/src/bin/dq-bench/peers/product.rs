//! The stores, how three nodes of them are started, and how a small value is written and read.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use compat_tests::servers::{Kind, find_in_path, free_address};

use super::client::Connection;

/// Longest time for a cluster to form.
const PATIENCE: Duration = Duration::from_secs(60);

/// The stores in the order of the table.
pub(super) const PRODUCTS: [Product; 3] = [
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

/// A store.
#[derive(Debug)]
pub(super) struct Product {
    pub(super) name: &'static str,
    program: &'static str,
    version: &'static str,
}

/// The addresses of a node, for clients and for other nodes, and its data.
struct Node {
    http: String,
    peers: String,
    dir: PathBuf,
}

/// Three nodes. Their data goes with them.
pub(super) struct Cluster {
    pub(super) product: &'static Product,
    /// Where the leader serves clients.
    pub(super) leader: String,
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
    fn path(&self) -> Option<PathBuf> {
        match self.name {
            "dq" => Kind::Ours.program(),
            _ => find_in_path(self.program),
        }
    }

    /// Returns whether the program can be run; says so if not.
    pub(super) fn is_there(&self) -> bool {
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
    pub(super) fn version(&self) -> String {
        let output =
            (self.path()).and_then(|path| Command::new(path).arg(self.version).output().ok());
        let text = output.map(|output| output.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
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
    pub(super) fn write(&self, number: u64) -> (&'static str, String) {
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
    pub(super) fn read(&self) -> (&'static str, String) {
        let select = "[[\"SELECT v FROM t WHERE id = ?\",7]]".to_owned();
        match self.name {
            "etcd" => ("/v3/kv/range", format!("{{\"key\":\"{:020}\"}}", 7)),
            // As etcd and dq answer by themselves: with everything that was acknowledged.
            "rqlite" => ("/db/query?level=linearizable", select),
            _ => ("/db/query", select),
        }
    }

    fn command(&self, nodes: &[Node], at: usize) -> Command {
        let mut command = Command::new(self.path().expect("it was found before"));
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
        command
    }

    /// Returns whether this node leads, and serves clients.
    fn leads(&self, node: &Node) -> io::Result<bool> {
        let mut connection = Connection::open(&node.http)?;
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
        let nodes = compat_tests::http::get(&node.http, "/nodes").body;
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
    pub(super) fn start(product: &'static Product, dir: &Path) -> io::Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("peers").tempdir_in(dir)?;
        let node = |at: usize| -> io::Result<Node> {
            Ok(Node {
                http: free_address()?,
                peers: free_address()?,
                dir: dir.path().join(at.to_string()),
            })
        };
        let nodes = (0..3).map(node).collect::<io::Result<Vec<_>>>()?;
        let mut cluster = Cluster {
            product,
            leader: String::new(),
            children: Vec::new(),
            _dir: dir,
        };
        for at in 0..nodes.len() {
            let mut command = product.command(&nodes, at);
            let command = command.stdout(Stdio::null()).stderr(Stdio::null());
            cluster.children.push(command.spawn()?);
        }
        let began = Instant::now();
        while cluster.leader.is_empty() {
            if began.elapsed() > PATIENCE {
                return Err(io::Error::other(format!("{} has no leader", product.name)));
            }
            thread::sleep(Duration::from_millis(200));
            let leader = nodes
                .iter()
                .find(|node| product.leads(node).unwrap_or(false));
            cluster.leader = leader.map_or_else(String::new, |node| node.http.clone());
        }
        // All nodes have votes by then.
        thread::sleep(Duration::from_secs(2));
        Ok(cluster)
    }
}
