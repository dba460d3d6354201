//! A cluster in this process, each node with a VFS of its own.
//!
//! `compat-tests/rust-drivers` includes this file too. It links the oldest SQLite, and so cannot use `dq-blackbox`.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_server::{Node, NodeBuilder, TemporaryCluster};
use dq_sqlite::Options;
use rusqlite::Connection;

/// Only ends a test that hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// This makes the election timeout 4.5 s, so that a busy machine causes no election.
const LATENCY: Duration = Duration::from_millis(300);

/// Voters, of which the first one leads at the start.
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    temporary: TemporaryCluster,
}

impl Cluster {
    pub(crate) fn start(size: u64, settings: impl Fn(NodeBuilder) -> NodeBuilder) -> Cluster {
        Cluster::start_each(size, |_, node| settings(node))
    }

    /// `settings` also gets the node's id.
    pub(crate) fn start_each(
        size: u64,
        settings: impl Fn(u64, NodeBuilder) -> NodeBuilder,
    ) -> Cluster {
        let temporary = TemporaryCluster::start_with(size as usize, |index, node| {
            // With automatic roles, only one node of a pair would vote.
            let node = if size == 2 { node.roles(None) } else { node };
            settings(index as u64 + 1, node.network_latency(LATENCY))
        });
        let temporary = temporary.unwrap();
        let nodes = Vec::from_iter((0..size as usize).map(|index| temporary.node(index).unwrap()));
        // The connections of `open` are compared with a file, which refuses no statement.
        let options = Options::new().strict_returning(false);
        for node in &nodes {
            options.register_as(node, &vfs(node)).unwrap();
        }
        Cluster { nodes, temporary }
    }

    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    pub(crate) fn leader(&self) -> usize {
        self.temporary.leader().unwrap()
    }

    /// Makes another node the leader.
    pub(crate) fn hand_over(&self) {
        let leader = self.node(self.leader());
        retry(|| leader.hand_over(TIMEOUT).then_some(()).ok_or("no handover"));
    }

    pub(crate) fn stop(&self, index: usize) {
        self.nodes[index].clone().stop().unwrap();
    }

    /// Registers another VFS for each node, and returns their names.
    pub(crate) fn register(&self, options: Options) -> Vec<String> {
        Vec::from_iter(self.nodes.iter().map(|node| register(node, options)))
    }

    pub(crate) fn open(&self, node: usize, database: &str) -> Connection {
        self.open_with(node, database, "")
    }

    pub(crate) fn open_with(&self, node: usize, database: &str, parameters: &str) -> Connection {
        let uri = format!("file:{database}?vfs={}{parameters}", vfs(self.node(node)));
        let db = Connection::open(uri).unwrap();
        db.busy_timeout(TIMEOUT).unwrap();
        db
    }
}

fn vfs(node: &Node) -> String {
    format!("dq-{}", node.address())
}

/// Registers a VFS under a new name, and returns that.
pub(crate) fn register(node: &Node, options: Options) -> String {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let vfs = format!("dq{}", COUNT.fetch_add(1, Ordering::Relaxed));
    options.register_as(node, &vfs).unwrap();
    vfs
}

/// Repeats `attempt` until it succeeds.
#[track_caller]
pub(crate) fn retry<T, E: Debug>(mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "timeout: {error:?}"),
        }
        thread::sleep(Duration::from_millis(10));
    }
}
