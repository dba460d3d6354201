//! What a node does for the pools in its process: it tells them its cluster and the leader, and closes their idle connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use dq_client::internals::{Identity, LocalNode, PoolGroup};
use dq_client::{Member, Result, Role};
use dq_os::lock;

use super::mail::ReaderMail;
use super::shared::Shared;
use crate::io::sys::threads::named_thread;

/// How often idle connections are checked within their timeout.
const SWEEPS: u32 = 4;

const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Returns how many idle connections a node's pools keep in all, given the open file limit. The leader has to
/// accept those of all other nodes, usually under the same limit.
pub fn idle_connections_max(files: u64) -> usize {
    (files / 5).min(2048) as usize
}

/// What a node knows about its cluster, as last published by the event loop.
#[derive(Debug, Default)]
pub(super) struct ClusterView {
    /// The leader, if the node has known one, followed by the members.
    pub(super) members: Vec<Member>,
    pub(super) identity: Option<Identity>,
}

/// The node, as the clients in its process see it. Once it has stopped, a search for the leader fails immediately.
pub(super) struct OwnNode {
    pub(super) id: u64,
    /// The addresses that the node was started with, beginning with its own.
    pub(super) known: Arc<[String]>,
    pub(super) shared: Arc<Shared>,
}

impl LocalNode for OwnNode {
    fn members(&self) -> Result<Vec<Member>> {
        self.shared.check_running()?;
        // A standby knows the leader but, with manual roles, does not tell clients.
        let mut members = self.shared.cluster.load().members.clone();
        // A spare may have neither members nor an identity, and then recognises its cluster by being listed in it.
        let mut own_id = Some(self.id);
        members.extend(self.known.iter().map(|address| Member {
            id: own_id.take().unwrap_or(0),
            address: address.clone(),
            role: Role::Voter,
        }));
        Ok(members)
    }

    fn identity(&self) -> Option<Identity> {
        self.shared.cluster.load().identity
    }
}

/// Starts the thread that closes the expired connections of pools and readers. It ends with the node.
pub(super) fn start_sweeping(shared: &Arc<Shared>, pools: &Arc<PoolGroup>) {
    let interval = (pools.idle_timeout() / SWEEPS).max(SWEEP_INTERVAL_MIN);
    let stopped = shared.stop_signal();
    let (shared, pools) = (Arc::downgrade(shared), Arc::downgrade(pools));
    let spawned = named_thread("dq-idle").spawn(move || {
        while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            sweep(&shared, &pools);
        }
        // The application may keep its pools, but they refuse all calls now.
        pools.upgrade().inspect(|pools| pools.close_idle());
    });
    if let Err(error) = spawned {
        log::warn!("idle connections stay open: cannot start a thread: {error}");
    }
}

fn sweep(shared: &Weak<Shared>, pools: &Weak<PoolGroup>) {
    let (Some(shared), Some(pools)) = (shared.upgrade(), pools.upgrade()) else {
        return;
    };
    pools.close_expired();
    let databases = shared.mailbox.ask(ReaderMail::Databases).recv();
    for database in databases.unwrap_or_default() {
        let mut idle = lock(&database.idle);
        let expired = idle.extract_if(.., |connection| {
            connection.idle_sweeps += 1;
            connection.idle_sweeps > SWEEPS
        });
        let _expired: Vec<_> = expired.collect();
        // Freeing a large schema takes milliseconds.
        drop(idle);
    }
}
