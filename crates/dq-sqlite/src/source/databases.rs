//! What the connections to one database of one node share, whichever VFS has opened them.
//!
//! It outlives the last connection for a while. A program that connects for each request would otherwise dial the leader
//! each time. It does not outlive its node, though.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::pages::{OwnNode, PageClient};
use dq_os::lock;
use dq_server::internals::pages::PageReader;

use crate::writers::Writers;
use crate::{Error, Options, Reads};

/// How long a database keeps its sessions after a connection has closed.
const LINGER: Duration = Duration::from_secs(10);

/// The most databases that do, since each session takes a file descriptor here and on the leader.
const LINGERING_MAX: usize = 32;

/// By the node's address in memory, and by name.
static OPEN: Mutex<BTreeMap<(usize, String), Weak<Database>>> = Mutex::new(BTreeMap::new());

/// Databases with the time at which they expire and the address of their node, the earliest first.
type Lingering = VecDeque<(Instant, usize, Arc<Database>)>;

/// `None` while there is no thread to drop them.
static LINGERING: Mutex<Option<Lingering>> = Mutex::new(None);

/// Wakes that thread when a node's databases have been dropped early.
static RELEASED: Condvar = Condvar::new();

/// The writers of a database, by their kind of reads and their timeout. Both are settings of the sessions that they share.
#[derive(Default)]
pub(super) struct Database(Mutex<Arc<[Arc<Writers>]>>);

impl Database {
    /// Returns a database, and the writers that a connection with these options belongs to.
    pub(super) fn open(
        name: &str,
        options: Options,
        local: &PageReader,
        client: PageClient,
    ) -> (Arc<Database>, Arc<Writers>) {
        local.on_stop(release);
        let node = local.node();
        let (mut open, key) = (lock(&OPEN), (Arc::as_ptr(&node).addr(), name.to_owned()));
        let database = open.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let database = Arc::default();
            open.retain(|_, other| other.strong_count() > 0);
            open.insert(key, Arc::downgrade(&database));
            database
        });
        let mut all = lock(&database.0);
        let fits = |it: &&Arc<Writers>| (it.reads, it.timeout) == (options.reads, options.timeout);
        let writers = all.iter().find(fits).cloned().unwrap_or_else(|| {
            let writers = Arc::new(Writers::new(client, node, name, options));
            *all = all.iter().chain([&writers]).cloned().collect();
            writers
        });
        drop(all);
        (database, writers)
    }

    /// Waits until a read that begins now can see what the holder of the lock sees.
    pub(super) fn await_holder(&self, options: Options) -> Result<(), Error> {
        let all = lock(&self.0).clone();
        for writers in all.iter() {
            writers.await_holder(options.timeout)?;
            if options.reads == Reads::Local {
                writers.show_grant();
            }
        }
        Ok(())
    }

    /// Keeps the database for the next connection, if its node is running.
    pub(super) fn linger(self: &Arc<Database>, local: &PageReader) {
        let mut lingering = lock(&LINGERING);
        // Under the lock, so that a node that stops after this check finds the database.
        if local.check_running().is_err() {
            return;
        }
        let thread = || thread::Builder::new().name("dq-sqlite-idle".to_owned());
        // Without a thread, the sessions close with the last connection.
        if lingering.is_none() && thread().spawn(expire).is_err() {
            return;
        }
        let all = lingering.get_or_insert_default();
        all.retain(|(_, _, other)| !Arc::ptr_eq(other, self));
        let node = Arc::as_ptr(&local.node()).addr();
        all.push_back((Instant::now() + LINGER, node, self.clone()));
        if all.len() > LINGERING_MAX {
            all.pop_front();
        }
    }
}

/// Drops the lingering databases of a node that has stopped.
fn release(node: &dyn OwnNode) {
    if let Some(all) = &mut *lock(&LINGERING) {
        all.retain(|(_, other, _)| *other != std::ptr::from_ref(node).addr());
        RELEASED.notify_one();
    }
}

/// Drops the lingering databases as they expire, until there are none.
fn expire() {
    loop {
        let (mut lingering, now) = (lock(&LINGERING), Instant::now());
        let all = lingering.get_or_insert_default();
        all.retain(|(until, ..)| *until > now);
        let Some(&(next, ..)) = all.front() else {
            *lingering = None;
            return;
        };
        drop(RELEASED.wait_timeout(lingering, next - now));
    }
}
