//! A cluster of three nodes in this process, each with a VFS of its own.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_server::dq_client::{Cluster, Config, MemStore, Role};
use dq_server::{Node, TemporaryCluster};
use dq_sqlite::Options;

use crate::bank::Bank;

/// A generous timeout for things that normally take seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns how often to repeat the tests that depend on timing.
pub(crate) fn rounds() -> u32 {
    std::env::var("DQ_ROUNDS").map_or(2, |rounds| rounds.parse().expect("a number"))
}

#[track_caller]
pub(crate) fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "timeout: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until all of these nodes are voters, so that any one of them may stop.
pub(crate) fn wait_for_voters(addresses: &[String]) {
    let cluster = Cluster::new(Config::new(), MemStore::new(addresses));
    wait_for("all nodes vote", || {
        let members = cluster.members().unwrap_or_default();
        let voters = members.iter().filter(|member| member.role == Role::Voter);
        voters.count() == addresses.len()
    });
}

pub(crate) struct Nodes {
    nodes: Vec<Node>,
    cluster: TemporaryCluster,
}

impl Nodes {
    /// Starts the cluster, and returns it with a pool on each node.
    pub(crate) fn start<B: Bank>() -> (Nodes, Vec<B>) {
        let nodes = Nodes::without_vfs();
        let names = nodes.register(Options::new().group_commit(B::HAS_GROUP_COMMIT));
        (nodes, names.iter().map(|vfs| B::connect(vfs)).collect())
    }

    pub(crate) fn without_vfs() -> Nodes {
        // This makes the election timeout 4.5 s, so that a busy machine causes no election.
        let latency = Duration::from_millis(300);
        let cluster = TemporaryCluster::start_with(3, |_, node| node.network_latency(latency));
        let cluster = cluster.expect("it starts");
        let nodes = Vec::from_iter((0..3).map(|index| cluster.node(index).expect("it runs")));
        Nodes { nodes, cluster }
    }

    /// Registers a VFS for each node, and returns their names.
    pub(crate) fn register(&self, options: Options) -> Vec<String> {
        let register = |node: &Node| {
            static COUNT: AtomicUsize = AtomicUsize::new(0);
            let vfs = format!("dq{}", COUNT.fetch_add(1, Ordering::Relaxed));
            options.register_as(node, &vfs).expect("the VFS registers");
            vfs
        };
        self.nodes.iter().map(register).collect()
    }

    pub(crate) fn all(&self) -> &[Node] {
        &self.nodes
    }

    pub(crate) fn leader(&self) -> usize {
        self.cluster.leader().expect("a node leads")
    }

    /// Makes another node the leader.
    pub(crate) fn hand_over(&self) {
        let leader = &self.nodes[self.leader()];
        wait_for("the leader hands over", || leader.hand_over(TIMEOUT));
    }

    pub(crate) fn stop(&self, index: usize) {
        self.nodes[index].clone().stop().expect("the node stops");
    }
}
