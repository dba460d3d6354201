//! A lock across the cluster, for work that one instance at a time should do outside any transaction.
//!
//! It is the write lock of a database that is never written. Only the leader knows who holds that, so the holder keeps
//! resuming its transaction, and any leader reserves databases with these names for it until it unlocks.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::pages::PageSession;
use dq_server::Node;
use dq_server::reader::pages::PageReader;
use libsqlite3_sys::SQLITE_NOMEM;

use crate::{Error, convert};

/// How long the node may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the holder makes sure that the current leader knows of it.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// How long a leader reserves the lock for a holder that it has lost touch with. Nobody else can have had it in between
/// two renewals that are closer together.
const RESERVED_FOR: Duration = Duration::from_secs(3);

/// How often a waiting call checks that its node still runs.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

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
/// reads or writes, or change how their transactions begin. In async code, call it before you start serving, or in
/// `spawn_blocking`.
///
/// Other instances go on writing, so give the migrator an [immediate](crate::Options::immediate) connection. Otherwise a
/// migration that reads before it writes fails with `SQLITE_BUSY`.
///
/// The lock has no time limit, and needs no disk space. It is free as soon as the guard is dropped. If the holder's
/// process ends, its connection breaks or the leader changes, the lock stays reserved for 3 s, in which the holder can
/// claim it again.
///
/// **A holder that is suspended or cut off for longer can lose the lock** to a waiting instance. It logs a warning, but
/// nothing stops its work. A migration can then run twice, unless it inserts its version in its own transaction, as those
/// of sqlx and Diesel do by default.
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
/// leader for 30 s.
pub fn lock(node: &Node, name: &str) -> Result<LockGuard, Error> {
    lock_database(node, format!(".dq-lock-{name}.db"))
}

/// Takes the write lock of a database, and keeps it.
pub(crate) fn lock_database(node: &Node, database: String) -> Result<LockGuard, Error> {
    let (local, client) = node.readers().open_pages(&database).map_err(convert)?;
    let mut session = client.writer(&database);
    catch_up(node)?;
    if !wait_for_lock(&mut session, &local, NOTICE_AFTER)? {
        log::warn!("waiting for the lock {database:?}: `dq-server statements` shows who holds it");
        while !wait_for_lock(&mut session, &local, NOTICE_AFTER)? {}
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

fn hold(mut session: PageSession, database: &str, released: &Receiver<()>) {
    // A renewal must not hide for long that it is getting nowhere.
    session.set_timeout(RESERVED_FOR);
    // When the last successful renewal began. `None` while a loss has been logged, and the lock is not back.
    let mut held_at = Some(Instant::now());
    loop {
        let is_released = released.recv_timeout(RENEW_INTERVAL) != Err(RecvTimeoutError::Timeout);
        let began = Instant::now();
        let renewed = if is_released {
            Ok(())
        } else {
            session.renew_lock()
        };
        // A success proves little after a gap, since another holder leaves no trace in the database.
        let gap = held_at.take().map(|at| at.elapsed());
        match (gap, &renewed) {
            (Some(_), Err(why)) => {
                log::warn!("this instance may have lost the lock {database:?}: {why}");
            }
            (Some(gap), Ok(())) if gap >= RESERVED_FOR => log::warn!(
                "this instance may have lost the lock {database:?}: it could not renew it for {} ms",
                gap.as_millis()
            ),
            _ => {}
        }
        if is_released {
            return session.unlock();
        }
        match renewed {
            // The time before this response has been dealt with.
            Ok(()) if gap.is_none_or(|gap| gap >= RESERVED_FOR) => held_at = Some(Instant::now()),
            Ok(()) => held_at = Some(began),
            // Without a leader the session keeps its grant, and with it its claim.
            Err(_) if session.can_keep_lock() => {}
            // Queueing again at least keeps further instances out.
            Err(_) => {
                while !session.lock(CHECK_INTERVAL).is_ok_and(|it| it.is_some())
                    && released.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout)
                {
                }
            }
        }
    }
}
