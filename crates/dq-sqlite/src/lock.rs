//! A lock across the cluster, for work that one instance at a time should do outside any transaction.
//!
//! It is the write lock of a database that is never written. Only the leader knows who holds that, so the holder keeps
//! resuming its transaction, and any leader reserves databases with these names for it until it unlocks.
//!
//! That only decides whose turn it is, and a holder that is cut off loses its turn without knowing. So each holder also
//! enters itself in a lease, and the leader refuses the commits of its predecessors: see `proto-spec/lease.md`.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::pages::{Fenced, PageError, PageSession};
use dq_server::Node;
use dq_server::internals::pages::PageReader;
use dq_wire::lease::{self, Fence};
use libsqlite3_sys::{SQLITE_FULL, SQLITE_NOMEM};

use crate::{Error, convert};

/// How long the node may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the holder makes sure that the current leader knows of it.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// How long a leader reserves the lock for a holder that it has lost touch with.
const RESERVED_FOR: Duration = Duration::from_secs(3);

/// How often a waiting call checks that its node still runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// After this long in the queue, the wait is logged.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// Holds a [`lock()`] until it is dropped. It can be held across `.await`, and dropping it does not block.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct LockGuard {
    _fenced: Fenced,
}

/// Dropping it ends the thread that holds a write lock.
pub(crate) type Held = Sender<()>;

/// Takes the cluster-wide lock of this name, so that a migrator runs on one instance at a time.
///
/// It blocks for as long as another caller holds the lock, and then [catches up](Node::catch_up), so even local reads see
/// all that the previous holder has written. The lock belongs to none of your connections, and does not change how their
/// transactions begin. In async code, call it before you start serving, or in `spawn_blocking`.
///
/// Other instances go on writing, so give the migrator an [immediate](crate::Options::immediate) connection. Otherwise a
/// migration that reads before it writes fails with `SQLITE_BUSY`.
///
/// The lock has no time limit. It is free as soon as the guard is dropped and the instance's pending commits have ended.
/// If the holder's process ends, its connection breaks or the leader changes, the lock stays reserved for 3 s, in which
/// the holder can claim it again.
///
/// A holder that is suspended or cut off for longer can lose the lock to a waiting instance. Until it drops the guard,
/// all its commits through this crate then fail with code 8 (`SQLITE_READONLY`), so a migration never runs twice. If the
/// cluster's disks are full, the lock is granted for reading only: commits fail with code 13 until the guard is dropped.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = dq_server::Node::temporary()?;
/// # dq_sqlite::register(&node)?;
/// let guard = dq_sqlite::lock(&node, "migrations")?;
/// let db = rusqlite::Connection::open("file:notes?vfs=dq&dq_immediate=1")?;
/// if db.query_row("PRAGMA user_version", (), |row| row.get::<_, i64>(0))? == 0 {
///     db.execute_batch("BEGIN; CREATE TABLE note (text TEXT); PRAGMA user_version = 1; COMMIT")?;
/// }
/// drop(guard);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The node has stopped, also while this waits. Or it is not [ready](Node::wait_ready) within a minute, or there is no
/// leader for 30 s. Or the instance already holds 256 locks.
pub fn lock(node: &Node, name: &str) -> Result<LockGuard, Error> {
    let database = format!(".dq-lock-{name}.db");
    let (_, client) = node.readers().open_pages(&database).map_err(convert)?;
    let held = lock_database(node, database.clone())?;
    let fence = match take_lease(node, database) {
        Ok(fence) => Ok(fence),
        // An instance has to be able to start, and its migrator usually only reads.
        Err(error) if error.sqlite_code() == Some(SQLITE_FULL) => Err(PageError {
            code: SQLITE_FULL,
            message: format!(
                "the lock {name:?} was taken while the cluster's disks were full: make room, drop its guard, and take it again"
            ),
        }),
        Err(error) => return Err(convert(error.into())),
    };
    let _fenced = client.add_fence(fence, held).map_err(convert)?;
    // Only now has the previous holder made its last commit.
    catch_up(node).map(|()| LockGuard { _fenced })
}

/// Becomes the holder of a lease, which shuts out the earlier ones.
fn take_lease(node: &Node, name: String) -> dq_client::Result<Fence> {
    let random = dq_os::random();
    let holder = format!("{}/{random:016x}", node.address());
    let leases = node.pool(lease::DATABASE);
    leases.execute(dq_wire::catalog::LEASE, ())?;
    leases.execute("REPLACE INTO lease VALUES (?, ?, 0, 0)", (&name, &holder))?;
    Ok(Fence {
        lease: name.into(),
        holder: holder.into(),
    })
}

/// Takes the write lock of a database, and keeps it.
pub(crate) fn lock_database(node: &Node, database: String) -> Result<Held, Error> {
    let (local, client) = node.readers().open_pages(&database).map_err(convert)?;
    let mut session = client.writer(&database);
    catch_up(node)?;
    if !wait_for_lock(&mut session, &local, NOTICE_AFTER)? {
        log::warn!("waiting for the lock {database:?}: `dq-server statements` shows who holds it");
        while !wait_for_lock(&mut session, &local, NOTICE_AFTER)? {}
    }
    let (held, released) = mpsc::channel();
    let thread = thread::Builder::new().name("dq-lock".to_owned());
    match thread.spawn(move || hold(session, &released)) {
        Ok(_) => Ok(held),
        Err(error) => Err(Error::new(
            SQLITE_NOMEM,
            format!("cannot start a thread: {error}"),
        )),
    }
}

/// Returns whether the write lock was granted within `wait`. The session's connection to another leader would outlast the node.
pub(crate) fn wait_for_lock(
    session: &mut PageSession,
    local: &PageReader,
    wait: Duration,
) -> Result<bool, Error> {
    let began = Instant::now();
    while session.lock(CHECK_INTERVAL).map_err(convert)?.is_none() {
        if let Err(stopped) = local.check_running() {
            session.unlock();
            return Err(convert(stopped));
        }
        if began.elapsed() >= wait {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Unlike [`Node::catch_up`], this also waits until a new cluster stores its writes on more than one disk.
pub(crate) fn catch_up(node: &Node) -> Result<(), Error> {
    let ready = node.wait_ready(CATCH_UP_TIMEOUT);
    ready.map_err(|error| convert(error.into()))
}

fn hold(mut session: PageSession, released: &Receiver<()>) {
    // A renewal that gets nowhere must not delay the release for long.
    session.set_timeout(RESERVED_FOR);
    let is_wanted = || released.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout);
    while is_wanted() {
        // Without a leader the session keeps its grant, and with it its claim.
        if session.renew_lock().is_err() && !session.can_keep_lock() {
            // Nobody may have taken the lease yet.
            while !session.lock(CHECK_INTERVAL).is_ok_and(|it| it.is_some()) && is_wanted() {}
        }
    }
    session.unlock();
}
