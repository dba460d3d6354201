//! A throwaway cluster for an application's failover tests.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind, Member, Result, Role};
use dq_os::lock;
use tempfile::TempDir;

use super::partition::Network;
use super::temporary::{any_port, directory};
use super::{Node, NodeBuilder, StartError};
use crate::config::RoleTargets;
use crate::io::mailbox::Mail;
use crate::io::net::dial::PlainDialer;
use crate::io::net::listener::BoundSocket;

/// How long a cluster gets to form, or to elect a leader. Both take milliseconds, unless the machine is overloaded.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the failure detectors. They take up to 100 ms, unless a test has cut a node off.
const DETECTOR_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A cluster of real nodes in this process, for tests of failover and partitions. The nodes use a temporary directory and free loopback
/// ports, so tests can run in parallel. Dropping the cluster stops them, even if clones of their handles still exist, and
/// removes the directory.
///
/// Nodes are numbered from 0. The methods block, but need no runtime, so you can call them in async tests too.
///
/// - **Handles belong to one node.** Those of a killed node fail with `ErrorKind::Closed`, even after `restart`.
/// - **To find lost writes**, run an instance of your service on each node, and keep calling all three while you kill the leader. Then check
///   that every write that the service has acknowledged is stored.
/// - **Other sizes and settings.** `TemporaryCluster::start_with(1, |index, builder| builder.busy_timeout(limit))` takes the number of nodes, and
///   configures each one. They get the roles of a deployment, so three of five nodes vote.
/// - **Many tests at once.** An idle cluster takes 9 MiB of `TMPDIR` and about 40 descriptors, and connections take more. A limit of 1,024 allows for
///   about a dozen tests. On a machine with more cores, raise `ulimit -n` or lower `--test-threads`.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = dq_server::TemporaryCluster::start()?;
/// let leader = cluster.leader()?;
/// let pool = cluster.node((leader + 1) % 3)?.pool("notes");
/// pool.execute("CREATE TABLE note (text TEXT)", ())?;
///
/// cluster.kill(leader)?;
/// pool.execute("INSERT INTO note VALUES ('written without the old leader')", ())?;
///
/// let reader = cluster.restart(leader)?.reader("notes")?;
/// assert_eq!(reader.query_one::<i64>("SELECT count(*) FROM note", ())?, 1);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct TemporaryCluster {
    slots: Vec<Slot>,
    network: Arc<Network>,
    dir: TempDir,
}

/// A node, and what it takes to start it again.
#[derive(Debug)]
struct Slot {
    builder: NodeBuilder,
    /// The node that was started last. It may have ended.
    node: Mutex<Node>,
    /// Keeps the kernel from giving the port to another test while the node is down. Only Linux lets the node bind it too.
    _reservation: Option<BoundSocket>,
}

impl TemporaryCluster {
    /// Starts three nodes with the default settings, and returns when all of them are ready.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start() -> Result<TemporaryCluster, StartError> {
        TemporaryCluster::start_with(3, |_, builder| builder)
    }

    /// Starts `size` nodes, and returns when they are ready. `settings` is called once for each node, with its number.
    /// Its builder has an address already, and the cluster overrides the id and the peers.
    ///
    /// The nodes get the [roles](NodeBuilder::roles) that a deployment would settle on. By default, three of them vote,
    /// or one of two, and the seventh is a spare, which never becomes ready. Without automatic roles, all of them vote.
    ///
    /// # Errors
    /// `size` is 0, a node cannot start, or the nodes have not formed a cluster after a minute.
    pub fn start_with(
        size: usize,
        mut settings: impl FnMut(usize, NodeBuilder) -> NodeBuilder,
    ) -> Result<TemporaryCluster, StartError> {
        if size == 0 {
            let message = "a cluster needs at least one node";
            return Err(StartError::Config(message.to_owned()));
        }
        let mut cluster = TemporaryCluster {
            slots: Vec::new(),
            network: Arc::default(),
            dir: directory()?,
        };
        for index in 0..size {
            let port = any_port()?;
            let builder = Node::builder(cluster.dir.path().join(index.to_string()));
            let builder = settings(index, builder.address(port.local_addr().to_string()));
            let plain = builder.dialer.clone().unwrap_or(Arc::new(PlainDialer));
            let builder = builder.dialer(cluster.network.dialer(index, plain));
            let slot = Slot::start(index, builder, port)?;
            (cluster.network.add(index, &slot.node())).map_err(StartError::Io)?;
            cluster.slots.push(slot);
        }
        let formed = cluster.form();
        formed.map_err(|error| StartError::Io(std::io::Error::other(error)))?;
        Ok(cluster)
    }

    /// Returns a handle to a running node.
    ///
    /// # Errors
    /// `Closed` if there is no such node, or it is not running.
    pub fn node(&self, index: usize) -> Result<Node> {
        let closed = |message| Error::new(ErrorKind::Closed, message);
        let node = self.slot(index).map_err(closed)?.node();
        node.0.check_process()?;
        if node.is_finished() {
            return Err(closed(format!("node {index} is not running")));
        }
        Ok(node)
    }

    /// Returns the number of the node that leads. During an election, it waits for the result. A node that is cut off does not count.
    ///
    /// # Errors
    /// `NoLeader` if no majority of the voters is running and connected, or none of them leads after a minute.
    pub fn leader(&self) -> Result<usize> {
        self.slots[0].node().0.check_process()?;
        let began = Instant::now();
        loop {
            let connected = (0..self.slots.len()).filter(|at| !self.network.is_cut_off(*at));
            let running = connected.filter_map(|at| Some((at, self.node(at).ok()?)));
            let running = Vec::from_iter(running);
            if !(running.iter()).any(|(_, node)| has_majority(node, &running)) {
                let message = "there is no leader, because no majority of the voters is running and connected";
                return Err(Error::new(ErrorKind::NoLeader, message));
            }
            // A deposed leader may not know it yet.
            let statuses = (running.iter()).filter_map(|(at, node)| Some((*at, node.status()?)));
            let latest = statuses.max_by_key(|(_, status)| (status.term, status.leading));
            if let Some((index, _)) = latest.filter(|(_, status)| status.leading) {
                return Ok(index);
            }
            if began.elapsed() >= TIMEOUT {
                let message = format!("no node leads after {TIMEOUT:?}");
                return Err(Error::new(ErrorKind::NoLeader, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops a node as if its process had crashed. It finishes no calls, hands nothing over and does not close its log.
    /// Its pools, readers and SQLite connections fail from then on, and their open transactions are rolled back.
    /// For a graceful stop, use [`Node::stop`].
    ///
    /// # Errors
    /// As [`TemporaryCluster::node`].
    pub fn kill(&self, index: usize) -> Result<()> {
        let node = self.node(index)?;
        if node.status().is_some_and(|status| status.leading) {
            self.await_detectors();
        }
        kill(&[node]);
        Ok(())
    }

    /// Starts a stopped node again, with its data, address and settings. Handles from before stay closed, so open the
    /// databases through the result, or register it with `dq-sqlite` again.
    ///
    /// It does not [wait until the node is ready](Node::wait_ready), since that takes a majority.
    ///
    /// # Errors
    /// There is no such node, it is already running, or it cannot start.
    pub fn restart(&self, index: usize) -> Result<Node, StartError> {
        let slot = self.slot(index).map_err(StartError::Config)?;
        let mut node = lock(&slot.node);
        let checked = node.0.check_process();
        checked.map_err(|error| StartError::Config(error.to_string()))?;
        if !node.is_finished() {
            let message = format!("node {index} is already running");
            return Err(StartError::Config(message));
        }
        *node = slot.builder.clone().start()?;
        self.network.add(index, &node).map_err(StartError::Io)?;
        Ok(node.clone())
    }

    /// Cuts a node off from the others and from outside clients, until it is [healed](TemporaryCluster::heal), even if it is restarted.
    /// The node keeps running, and its own handles still reach it.
    ///
    /// As in a real partition, packets are lost without any notice, and calls fail when their timeouts or those of TCP run out. It needs no
    /// privileges. Cutting a node off again changes nothing.
    ///
    /// ```rust
    /// use std::time::Duration;
    ///
    /// use dq_server::TemporaryCluster;
    /// use dq_server::dq_client::{ErrorKind, Result};
    ///
    /// #[tokio::test]
    /// async fn node_that_is_cut_off_serves_no_stale_rows() -> Result<()> {
    ///     let cluster = TemporaryCluster::start().expect("it starts");
    ///     let (alone, other) = (cluster.node(0)?.database("bank")?, cluster.node(1)?.database("bank")?);
    ///
    ///     cluster.cut_off(0)?;
    ///     other.execute("CREATE TABLE note AS SELECT 'new' AS text", ()).await?;
    ///     let impatient = alone.read().timeout(Duration::from_secs(1));
    ///     let refused = impatient.query::<String>("SELECT text FROM note", ()).await;
    ///     assert_eq!(refused.unwrap_err().kind(), ErrorKind::NoLeader);
    ///
    ///     cluster.heal(0)?;
    ///     cluster.node(0)?.ready().await?;
    ///     assert_eq!(alone.read().query::<String>("SELECT text FROM note", ()).await?, ["new"]);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// `Closed` if there is no such node. `Unsupported` on systems other than Linux.
    pub fn cut_off(&self, index: usize) -> Result<()> {
        let node = self
            .node(index)
            .ok()
            .filter(|_| !self.network.is_cut_off(index));
        if node.and_then(|it| it.status()).is_some_and(|it| it.leading) {
            self.await_detectors();
        }
        self.set_cut_off(index, true)?;
        // A connection can be reached only once it is accepted, which a node has done when it responds.
        for slot in &self.slots {
            slot.node().status();
        }
        self.set_cut_off(index, true)
    }

    /// Connects a node again, if it is [cut off](TemporaryCluster::cut_off). It does not wait until the node has caught up.
    ///
    /// # Errors
    /// `Closed` if there is no such node.
    pub fn heal(&self, index: usize) -> Result<()> {
        self.set_cut_off(index, false)
    }

    fn set_cut_off(&self, index: usize, is_cut_off: bool) -> Result<()> {
        let slot = self.slot(index);
        let slot = slot.map_err(|message| Error::new(ErrorKind::Closed, message))?;
        slot.node().0.check_process()?;
        let set = self.network.set_cut_off(index, is_cut_off);
        set.map_err(|error| {
            let message = format!("cannot change the connections of node {index}: {error}");
            Error::new(ErrorKind::Unsupported, message)
        })
    }

    fn slot(&self, index: usize) -> Result<&Slot, String> {
        let last = self.slots.len() - 1;
        let missing = || format!("there is no node {index}: the cluster has the nodes 0 to {last}");
        self.slots.get(index).ok_or_else(missing)
    }

    /// Adds the other nodes to the cluster of the first, and waits until they are ready. Left to themselves, they would
    /// take seconds, since discovery and role management take one step per second.
    fn form(&self) -> Result<()> {
        let nodes = Vec::from_iter(self.slots.iter().map(Slot::node));
        let targets = self.slots[0].builder.settings.roles;
        let members = nodes.iter().enumerate().map(|(index, node)| Member {
            id: node.id(),
            address: node.address().to_owned(),
            role: role(index, nodes.len(), targets),
        });
        let members = Vec::from_iter(members);
        // A pool reaches the others as its node does, with its TLS settings and dialer.
        let (pool, began) = (nodes[0].pool(""), Instant::now());
        for member in &members[1..] {
            // On a busy machine, an election or a change by the leader itself can get in between.
            while let Err(error) = admit(&pool.cluster(), member) {
                if began.elapsed() >= TIMEOUT || nodes.iter().any(Node::is_finished) {
                    return Err(error);
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        let with_data = nodes.iter().zip(&members);
        let mut with_data = with_data.filter(|(_, member)| member.role != Role::Spare);
        with_data.try_for_each(|(node, _)| node.wait_ready(TIMEOUT))?;
        self.await_detectors();
        Ok(())
    }

    /// Waits until the followers would notice a crash of the leader at once. Tests often kill it right after an election
    /// or a start, which would otherwise leave the failover to Raft's timeout of several seconds.
    fn await_detectors(&self) {
        let began = Instant::now();
        let awaits = |(index, slot): (usize, &Slot)| {
            !self.network.is_cut_off(index)
                && slot.node().0.mailbox.ask(Mail::AwaitsHeartbeat).recv() == Ok(true)
        };
        while began.elapsed() < DETECTOR_TIMEOUT && self.slots.iter().enumerate().any(awaits) {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for TemporaryCluster {
    fn drop(&mut self) {
        let nodes = Vec::from_iter(self.slots.iter().map(Slot::node));
        if nodes.iter().any(|node| node.0.check_process().is_err()) {
            // The nodes still run in the parent process.
            self.dir.disable_cleanup(true);
        } else {
            kill(&nodes);
        }
    }
}

impl Slot {
    fn start(
        index: usize,
        mut builder: NodeBuilder,
        port: BoundSocket,
    ) -> Result<Slot, StartError> {
        let reservation = cfg!(target_os = "linux").then_some(port);
        (builder.search.peers, builder.search.join) = (None, Vec::new());
        let builder = builder
            .temporary()
            .id(index as u64 + 1)
            .bootstrap(index == 0);
        Ok(Slot {
            node: Mutex::new(builder.clone().start()?),
            builder,
            _reservation: reservation,
        })
    }

    fn node(&self) -> Node {
        lock(&self.node).clone()
    }
}

/// Returns the role that role management would give the node with this index.
fn role(index: usize, size: usize, targets: Option<RoleTargets>) -> Role {
    let Some(targets) = targets else {
        return Role::Voter;
    };
    let voters = if size < 3 { 1 } else { targets.voters.max(1) };
    match index.checked_sub(voters) {
        None => Role::Voter,
        Some(rank) if rank < targets.standbys => Role::Standby,
        Some(_) => Role::Spare,
    }
}

/// Makes a node a member with its role, unless an earlier attempt has.
fn admit(cluster: &dq_client::Cluster<'_>, member: &Member) -> Result<()> {
    match cluster.members()?.iter().find(|it| it.id == member.id) {
        None => cluster.add(member.id, &member.address, member.role),
        Some(found) if found.role != member.role => cluster.assign(member.id, member.role),
        Some(_) => Ok(()),
    }
}

/// Returns whether most of the voters that `node` knows are among those that are running.
fn has_majority(node: &Node, running: &[(usize, Node)]) -> bool {
    let Ok(known) = node.0.mailbox.ask(Mail::Membership).recv() else {
        return false;
    };
    let servers = known.members.servers.iter();
    let (up, down): (Vec<_>, Vec<_>) = servers
        .filter(|server| server.role == Role::Voter)
        .partition(|voter| running.iter().any(|(_, node)| node.id() == voter.id));
    up.len() > down.len()
}

/// Kills the nodes together, so that none begins an election, and waits until they have ended.
fn kill(nodes: &[Node]) {
    for node in nodes {
        node.0.mailbox.send(Mail::Kill);
    }
    for node in nodes {
        // The error is that it was killed, or an earlier failure, which the node has logged.
        let _ = node.0.end();
        // A follower's pools talk to the leader directly, so their transactions would go on and keep their locks.
        node.readers().shared().gate.sever();
    }
}
