//! The nodes of a case: one, or three voters and a spare.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::response::show;
use super::{Connection, PROXY, Result};
use crate::servers::{Kind, Options, Server};
use crate::testutil::{TIMEOUT, wait_for};

/// The latency setting for clusters. Elections take about a second, so a busy machine does not trigger them.
const CLUSTER_LATENCY_MS: u32 = 50;

/// Nodes by letter. L is node 1, the leader. In a cluster, F and G are voters and S is a spare.
#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) servers: BTreeMap<&'static str, Server>,
    /// The `dq-server proxy` through which the case reaches L, if there is one.
    proxy: Option<Server>,
    /// The setting of the case, or zero.
    pub(super) busy_timeout: Duration,
}

impl Nodes {
    /// Starts the nodes for the words of a `nodes` command.
    pub(super) fn start(kind: Kind, server: &str, settings: &[&str]) -> Result<Nodes> {
        let (mut options, mut count) = (Options::default(), 1);
        options.parent_dir = memory_dir();
        for setting in settings {
            match setting.split_once('=').unwrap_or((setting, "")) {
                ("cluster", "") => (count, options.latency_ms) = (4, Some(CLUSTER_LATENCY_MS)),
                ("latency", ms) => options.latency_ms = Some(ms.parse()?),
                // This version has neither a write queue nor the setting.
                ("busy_timeout", _) if server == "c-1.11.1" => {}
                ("busy_timeout", ms) => options.busy_timeout_ms = Some(ms.parse()?),
                _ if setting.starts_with("--") => options = options.with(&[setting]),
                _ => return Err(format!("no such setting: {setting}").into()),
            }
        }
        let mut servers = BTreeMap::new();
        for (id, letter) in (1..=count).zip(["L", "F", "G", "S"]) {
            options.id = id;
            servers.insert(letter, Server::start(kind, options.clone())?);
        }
        let leader = servers["L"].address();
        servers["L"].wait_leader(leader)?;
        let mut connection = Connection::open(leader, TIMEOUT)?;
        for (letter, node) in servers.iter().filter(|(letter, _)| **letter != "L") {
            let add = format!("ADD {} \"{}\"", node.id(), node.address());
            let vote = (*letter != "S").then(|| format!("ASSIGN {} 0", node.id()));
            for request in [add].into_iter().chain(vote) {
                let response = show(&connection.ask(&request)?[0]);
                if response != "EMPTY" {
                    return Err(format!("{request}: {response}").into());
                }
            }
        }
        let busy_timeout = Duration::from_millis(options.busy_timeout_ms.unwrap_or(0).into());
        let proxy =
            (server == PROXY).then(|| Server::start_proxy(servers.values(), Options::default()));
        let mut nodes = Nodes {
            servers,
            proxy: proxy.transpose()?,
            busy_timeout,
        };
        nodes.command("leader", "L")?;
        if let Some(proxy) = &nodes.proxy {
            proxy.wait_leader(proxy.address())?;
        }
        Ok(nodes)
    }

    pub(super) fn address(&self, letter: &str) -> Result<&str> {
        let proxy = self.proxy.as_ref().filter(|_| letter == "L");
        let node = proxy.or(self.servers.get(letter));
        Ok(node.ok_or("no such node")?.address())
    }

    /// Runs a command that is about one node.
    pub(super) fn command(&mut self, verb: &str, letter: &str) -> Result<()> {
        let node = self.servers.get_mut(letter).ok_or("no such node")?;
        match verb {
            "stop" => node.stop()?,
            "start" => node.start_again()?,
            "resume" => node.resume()?,
            "pause" => {
                node.pause()?;
                // Right after the signal it may still respond.
                let pid = node.pid().ok_or("the node does not run")?;
                wait_for(TIMEOUT, "the node freezes", || is_frozen(pid));
            }
            _ => {
                let runs = |node: &&Server| node.id() <= 3 && node.pid().is_some();
                for voter in self.servers.values().filter(runs) {
                    voter.wait_leader(self.servers[letter].address())?;
                }
            }
        }
        Ok(())
    }

    /// Fails with the tail of the log if any node has crashed.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        let proxy = self.proxy.iter_mut().map(|proxy| (&PROXY, proxy));
        for (letter, node) in self.servers.iter_mut().chain(proxy) {
            if let Some(status) = node.exit_status()? {
                let log = node.log();
                let lines: Vec<_> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(12)..].join("\n");
                return Err(format!("node {letter} ended with {status}:\n{tail}").into());
            }
        }
        Ok(())
    }
}

/// Returns whether each thread of a process is stopped.
fn is_frozen(pid: u32) -> bool {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process is there");
    let mut states = tasks.map(|task| fs::read_to_string(task?.path().join("status")));
    states.all(|status| status.is_ok_and(|status| status.contains("State:\tT")))
}

/// Returns the parent of the nodes' directories: in memory if possible.
pub fn memory_dir() -> Option<PathBuf> {
    Some(PathBuf::from("/dev/shm")).filter(|shm| shm.is_dir())
}
