//! A lock across the cluster, for work that one instance at a time should do outside any transaction.
//!
//! It is the write lock of a database that is never written. Only the leader knows who holds that, so the holder keeps
//! resuming its transaction, and a new leader reserves databases with these names for it.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use dq_client::pages::PageSession;
use dq_server::Node;
use libsqlite3_sys::SQLITE_NOMEM;

use crate::{Error, convert};

/// How long the node may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the holder makes sure that the current leader knows of it.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// After this long in the queue, the wait is logged.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// Holds a [`lock()`] until it is dropped. It can be held across `.await`, and dropping it does not block.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct LockGuard {
    /// Dropping it ends the thread that has the session.
    _release: Sender<()>,
}

/// Takes the cluster-wide lock of this name, so that a migrator runs on one instance at a time.
///
/// It blocks for as long as another caller holds the lock, and then [catches up](Node::catch_up), so even local reads see
/// all that the previous holder has written. The lock belongs to none of your connections, and does not stop their
/// reads or writes. In async code, call it before you start serving, or in `spawn_blocking`.
///
/// The lock has no time limit. It ends when the guard is dropped, or with its process. After a change of leader, the
/// holder has 3 s to claim it again.
///
/// **A holder that is suspended or cut off for about 3 s loses the lock** to a waiting instance. It logs a warning if it
/// notices, but nothing stops its work once it is back. A migration can then run twice, unless it inserts its version
/// in its own transaction, as those of sqlx and Diesel do by default.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = dq_server::Node::temporary()?;
/// # dq_sqlite::register(&node)?;
/// let guard = dq_sqlite::lock(&node, "migrations")?;
/// let db = rusqlite::Connection::open("file:notes?vfs=dq")?;
/// if db.query_row("PRAGMA user_version", (), |row| row.get::<_, i64>(0))? == 0 {
///     db.execute_batch("BEGIN; CREATE TABLE note (text TEXT); PRAGMA user_version = 1; COMMIT")?;
/// }
/// drop(guard);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The node has stopped or is not [ready](Node::wait_ready) within a minute, there is no leader for 30 s, or the leader's
/// disk is full.
pub fn lock(node: &Node, name: &str) -> Result<LockGuard, Error> {
    lock_database(node, format!(".dq-lock-{name}.db"))
}

/// Takes the write lock of a database, and keeps it.
pub(crate) fn lock_database(node: &Node, database: String) -> Result<LockGuard, Error> {
    let (_, client) = node.readers().open_pages(&database).map_err(convert)?;
    let mut session = client.writer(&database);
    catch_up(node)?;
    if session.lock(NOTICE_AFTER).map_err(convert)?.is_none() {
        log::warn!("waiting for the lock {database:?}: `dq-server statements` shows who holds it");
        while session.lock(NOTICE_AFTER).map_err(convert)?.is_none() {}
    }
    let (_release, released) = mpsc::channel();
    let thread = thread::Builder::new().name("dq-lock".to_owned());
    match thread.spawn(move || hold(session, &database, &released)) {
        Ok(_) => catch_up(node).map(|()| LockGuard { _release }),
        Err(error) => Err(Error::new(
            SQLITE_NOMEM,
            format!("cannot start a thread: {error}"),
        )),
    }
}

/// Unlike [`Node::catch_up`], this also waits until a new cluster stores its writes on more than one disk.
pub(crate) fn catch_up(node: &Node) -> Result<(), Error> {
    let ready = node.wait_ready(CATCH_UP_TIMEOUT);
    ready.map_err(|error| convert(error.into()))
}

fn hold(mut session: PageSession, database: &str, released: &Receiver<()>) {
    let mut has_warned = false;
    while released.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let Err(why) = session.renew_lock() else {
            continue;
        };
        if !std::mem::replace(&mut has_warned, true) {
            log::warn!("this instance may have lost the lock {database:?}: {why}");
        }
        // Without a leader the session keeps its grant, and with it its claim. Otherwise, queueing again at least keeps
        // further instances out. The loss has been reported.
        if !session.can_keep_lock() {
            let _ = session.lock(NOTICE_AFTER);
        }
    }
    session.unlock();
}
