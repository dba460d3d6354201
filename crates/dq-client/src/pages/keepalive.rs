//! The application may compute for a long time without calling a session. A background thread therefore sends
//! keepalives for every session that holds a lock, by which the leader tells a slow holder from a dead one.

use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use dq_os::lock;
use dq_wire::pages::SILENCE_MS;

use super::LockOwner;
use crate::conn::Interrupt;
use crate::error::Error;

/// Several keepalives may be late before the leader gives up on a lock holder.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(SILENCE_MS / 6);

/// A session that holds a lock, or a place in its queue.
pub(super) struct Holder {
    connection: Arc<Interrupt>,
    owner: Option<Arc<LockOwner>>,
}

/// The sessions that need keepalives. `None` while there is no thread to send them.
#[derive(Default)]
pub(super) struct Keepalives(Mutex<Option<Vec<Weak<Holder>>>>);

impl Keepalives {
    /// Sends keepalives on a connection until the result is dropped.
    pub(super) fn add(
        self: &Arc<Self>,
        connection: Arc<Interrupt>,
        owner: Option<Arc<LockOwner>>,
    ) -> crate::Result<Arc<Holder>> {
        let mut holders = lock(&self.0);
        if holders.is_none() {
            let this = self.clone();
            let spawned = dq_os::signals::spawn("dq-client-keepalive", move || this.run());
            spawned.map_err(|error| Error::io("cannot start a thread", error))?;
        }
        let holder = Arc::new(Holder { connection, owner });
        holders
            .get_or_insert_default()
            .push(Arc::downgrade(&holder));
        Ok(holder)
    }

    /// Runs until a whole interval has passed without a holder.
    fn run(&self) {
        loop {
            thread::sleep(KEEPALIVE_INTERVAL);
            let mut holders = lock(&self.0);
            let Some(all) = holders.as_mut().filter(|all| !all.is_empty()) else {
                *holders = None;
                return;
            };
            all.retain(|holder| holder.strong_count() > 0);
            let live: Vec<_> = all.iter().filter_map(Weak::upgrade).collect();
            drop(holders);
            for holder in live {
                if !holder.owner.as_deref().is_some_and(LockOwner::is_stopped) {
                    holder.connection.keep_alive();
                }
            }
        }
    }
}
