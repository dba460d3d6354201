//! The testbed: a cluster whose nodes run in separate network namespaces, joined by a link that can be partitioned.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use dq_client::{Cluster, Config, MemStore, Pool, RetryPolicy, Role};

use super::content;
use super::namespace::{self, Namespace};
use super::network::{Network, Rule};
use crate::servers::{Kind, Options, Server, probe_leader_briefly};
use crate::small_disk::{self, SmallDisk};
use crate::testutil::{TIMEOUT, retry, wait_for};

const PORT: u16 = 9000;
/// The nodes' default latency setting, which gives an election timeout of 300 ms.
pub(super) const LATENCY_MS: u32 = 20;

/// Returns a client configuration with short timeouts and no retries.
pub fn short_timeouts() -> Config {
    Config::new()
        .dial_timeout(Duration::from_millis(500))
        .attempt_timeout(Duration::from_secs(2))
        .request_timeout(Some(Duration::from_secs(2)))
        .acquire_timeout(Duration::from_secs(2))
        .backoff(Duration::from_millis(20), Duration::from_millis(200))
        .retry(RetryPolicy::never())
}

/// Connects, and waits for a leader.
///
/// # Panics
/// If there is none for a minute.
pub fn connect(config: &Config, addresses: &[String], database: &str) -> Pool {
    retry(TIMEOUT, || {
        config.clone().connect(MemStore::new(addresses), database)
    })
}

/// A cluster of dq nodes, C dqlite nodes or both. Nodes are indexed from 0, and a node's id is its index plus one.
#[derive(Debug)]
pub struct Testbed {
    pub servers: Vec<Server>,
    /// The network. The clients are in namespace 0, and each node is in the namespace of its index plus one.
    pub network: Network,
    /// Crashes of C dqlite nodes, which were then restarted.
    pub c_ended: Vec<String>,
    namespaces: Vec<Namespace>,
    latency_ms: u32,
    arguments: Vec<String>,
    c_arguments: Vec<String>,
    small: Option<SmallDisk>,
}

impl Testbed {
    /// Starts `voters` dq nodes with these arguments, and creates namespaces for `others` more.
    ///
    /// # Panics
    /// As [`Testbed::start_kinds`].
    pub fn start(voters: usize, others: usize, arguments: &[&str], seed: u64) -> Testbed {
        let kinds = vec![Kind::Dq; voters];
        Testbed::start_kinds(&kinds, others, (arguments, &[]), LATENCY_MS, seed)
    }

    /// Starts voters of these kinds, and creates namespaces for `others` more dq nodes. `arguments` holds the arguments
    /// for `dq-server` and for `c-node`; the latency setting applies to both.
    ///
    /// The calling thread moves into the clients' namespace and stays there.
    ///
    /// # Panics
    /// If the cluster cannot be started; see [`possible`](super::possible).
    pub fn start_kinds(
        voters: &[Kind],
        others: usize,
        arguments: (&[&str], &[&str]),
        latency_ms: u32,
        seed: u64,
    ) -> Testbed {
        let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
        let (clients, device) = Namespace::new(0).expect("a namespace can be made");
        let mut devices = vec![device];
        let mut namespaces = Vec::new();
        for number in 1..=voters.len() + others {
            let number = u8::try_from(number).expect("a small cluster");
            let (namespace, device) = Namespace::new(number).expect("a namespace can be made");
            namespaces.push(namespace);
            devices.push(device);
        }
        let network = Network::new(devices, seed);
        clients.enter().expect("a namespace of ours can be entered");
        let mut testbed = Testbed {
            servers: Vec::new(),
            network,
            c_ended: Vec::new(),
            namespaces,
            latency_ms,
            arguments: owned(arguments.0),
            c_arguments: owned(arguments.1),
            small: None,
        };
        // C dqlite 1.11.1 has no such setting.
        testbed
            .arguments
            .extend(["--busy-timeout-ms", "1000"].map(str::to_owned));
        testbed.start_node(voters[0], None);
        let first = &testbed.servers[0];
        first.wait_leader(first.address()).expect("it leads");
        for (voter, kind) in voters.iter().enumerate().skip(1) {
            // The last one gets a small disk, which can be filled.
            if voter == voters.len() - 1 {
                testbed.small = SmallDisk::mount("384m");
            }
            let parent = testbed.small.as_ref().map(|small| small.path().to_owned());
            testbed.start_node(*kind, parent);
            testbed.add(voter);
        }
        testbed
    }

    /// Starts another node on an empty directory, without adding it to the cluster.
    ///
    /// # Panics
    /// If it does not start, or no namespace is left.
    pub fn start_another(&mut self) -> usize {
        self.start_node(Kind::Dq, None);
        self.servers.len() - 1
    }

    fn start_node(&mut self, kind: Kind, parent_dir: Option<PathBuf>) {
        let number = u8::try_from(self.servers.len() + 1).expect("a small cluster");
        let address = format!("{}:{PORT}", namespace::address(number));
        let peers = (number == 1).then(|| format!("--peers={address}"));
        let options = Options {
            id: u64::from(number),
            address: Some(address),
            parent_dir,
            latency_ms: Some(self.latency_ms),
            arguments: self.arguments.iter().cloned().chain(peers).collect(),
            c_arguments: self.c_arguments.clone(),
            ..Options::default()
        };
        let namespace = &self.namespaces[self.servers.len()];
        let started = namespace.within(|| Server::start(kind, options));
        self.servers.push(started.expect("the server starts"));
    }

    /// Makes a node a voter.
    ///
    /// # Panics
    /// If the cluster refuses it.
    pub fn add(&self, node: usize) {
        let server = &self.servers[node];
        self.cluster()
            .add(server.id(), server.address(), Role::Voter)
            .expect("it becomes a voter");
    }

    /// Kills a node.
    pub fn kill(&mut self, node: usize) {
        self.servers[node].kill().expect("it can be killed");
    }

    /// Restarts a node that was killed.
    ///
    /// # Panics
    /// If it does not start. A C dqlite node that crashes during startup is retried for a while.
    pub fn start_again(&mut self, node: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let server = &mut self.servers[node];
            match self.namespaces[node].within(|| server.start_again()) {
                Ok(()) => return,
                Err(error) if server.kind() == Kind::C && Instant::now() < deadline => {
                    self.note_c_end(node, &error.to_string());
                }
                Err(error) => panic!("it starts again: {error}"),
            }
        }
    }

    /// Restarts any C dqlite nodes that have crashed.
    ///
    /// # Panics
    /// As [`Testbed::start_again`].
    pub fn revive(&mut self) {
        for node in 0..self.servers.len() {
            let server = &mut self.servers[node];
            let ended = server.exit_status().expect("it is our child");
            if let Some(status) = ended.filter(|_| server.kind() == Kind::C) {
                self.note_c_end(node, &status.to_string());
                self.start_again(node);
            }
        }
    }

    /// Stops a node, cleanly or with `kill -9`, and starts the other implementation on its directory.
    ///
    /// # Panics
    /// If a dq node does not exit cleanly, or the new node does not start.
    pub fn replace(&mut self, node: usize, cleanly: bool) {
        let server = &mut self.servers[node];
        let (old, new) = match server.kind() {
            Kind::C => (Kind::C, Kind::Dq),
            Kind::Dq => (Kind::Dq, Kind::C),
        };
        let ended: io::Result<()> = if cleanly {
            server.stop()
        } else {
            server.kill()
        };
        match ended {
            Err(error) if old == Kind::C => self.note_c_end(node, &error.to_string()),
            ended => ended.expect("it ends well"),
        }
        // As the manual advises, since C dqlite refuses the files of an interrupted truncation.
        if new == Kind::C
            && !crate::directory::check(&self.servers[node])
                .1
                .contains("can take over")
        {
            self.start_again(node);
            self.servers[node].stop().expect("it ends well");
        }
        let server = &mut self.servers[node];
        server.change_kind(new).expect("it has exited");
        self.start_again(node);
    }

    /// Records the crash of a C dqlite node with its last log line, and makes sure that the process is gone.
    fn note_c_end(&mut self, node: usize, how: &str) {
        let server = &mut self.servers[node];
        server.kill().expect("it can be killed");
        let log = server.log();
        let last = log.lines().next_back().unwrap_or_default();
        let how = how.lines().next().unwrap_or_default();
        println!("           C node {} ended: {how}; {last}", server.id());
        self.c_ended.push(format!("{how}; {last}"));
    }

    /// Returns the addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.servers
            .iter()
            .map(|server| server.address().to_owned())
            .collect()
    }

    /// Returns the addresses of all nodes but one.
    pub fn addresses_without(&self, node: usize) -> Vec<String> {
        let mut addresses = self.addresses();
        addresses.remove(node);
        addresses
    }

    /// Returns a membership client that discovers the leader.
    pub fn cluster(&self) -> Cluster<'static> {
        Cluster::new(Config::new(), MemStore::new(self.addresses()))
            .timeout(Some(Duration::from_secs(5)))
    }

    /// Partitions a node from the other nodes, in one direction or both.
    pub fn cut_from_nodes(&self, node: usize, sends: bool, receives: bool) {
        for other in (0..self.namespaces.len()).filter(|&other| other != node) {
            if sends {
                self.network.set(node + 1, other + 1, CUT);
            }
            if receives {
                self.network.set(other + 1, node + 1, CUT);
            }
        }
    }

    /// Partitions a node from all other nodes and the clients, as if its machine had lost power.
    pub fn cut_from_all(&self, node: usize) {
        self.cut_from_nodes(node, true, true);
        self.network.set(node + 1, 0, CUT);
        self.network.set(0, node + 1, CUT);
    }

    /// Removes all partitions, delays and packet loss.
    pub fn heal(&self) {
        self.network.set_all(Rule::default());
    }

    /// Returns the node that a majority reports as the leader, or `None` on timeout.
    pub fn leader(&self, within: Duration) -> Option<usize> {
        let deadline = Instant::now() + within;
        loop {
            let mut votes = BTreeMap::new();
            for server in self.servers.iter().filter(|server| server.pid().is_some()) {
                if let Ok(leader) = probe_leader_briefly(server.address()) {
                    *votes.entry(leader).or_insert(0) += 1;
                }
            }
            let most = self.servers.len() / 2;
            let is_named = |server: &Server| votes.get(server.address()) > Some(&most);
            let found = self.servers.iter().position(is_named);
            if found.is_some() || Instant::now() > deadline {
                return found;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Makes a node the leader.
    pub fn lead(&self, node: usize) {
        wait_for(TIMEOUT, "the node leads", || {
            let leads = self.leader(TIMEOUT).expect("there is a leader") == node;
            if !leads {
                // The transfer can fail if another node is elected meanwhile. The next attempt goes to that node.
                let _ = self.cluster().transfer(Some(self.servers[node].id()));
            }
            leads
        });
    }

    /// Waits until all nodes have identical pages for a database, and runs SQLite's integrity check on them.
    ///
    /// # Errors
    /// The pages do not converge within a minute, or are corrupt.
    pub fn check_equal(&self, database: &str) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        let cluster = self.cluster();
        loop {
            let dumps: Vec<Option<Vec<u8>>> = self
                .servers
                .iter()
                .map(|server| cluster.dump_from(server.address(), database).ok())
                .map(|files| content::pages(&files?))
                .collect();
            if let Some(first) = &dumps[0]
                && dumps.iter().all(|dump| *dump == dumps[0])
            {
                return match content::integrity(first).as_str() {
                    "ok" => Ok(()),
                    verdict => Err(verdict.to_owned()),
                };
            }
            if Instant::now() > deadline {
                let size = |dump: &Option<Vec<u8>>| dump.as_ref().map(Vec::len);
                let sizes: Vec<_> = dumps.iter().map(size).collect();
                return Err(format!("the databases differ; bytes: {sizes:?}"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Fills the small disk of the last voter. Returns false if it has none.
    pub fn fill_disk(&self) -> bool {
        self.ballast()
            .inspect(|file| small_disk::fill(file))
            .is_some()
    }

    /// Frees the space again.
    pub fn empty_disk(&self) {
        let _ = self.ballast().map(fs::remove_file);
    }

    fn ballast(&self) -> Option<PathBuf> {
        Some(self.small.as_ref()?.path().join("ballast"))
    }
}

/// A rule that drops all packets.
pub const CUT: Rule = Rule {
    cut: true,
    loss_percent: 0,
    delay_us: 0,
    jitter_us: 0,
};
