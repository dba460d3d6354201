//! What the connections of one process share. A forked child starts afresh, since another thread may have been
//! changing the cache.

use crate::settings::{self, Settings};
use dq_client::internals::pages::PageClient;
use dq_os::fork::Owner;
use dq_sqlite_vfs::{Cache, Error, Session};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Web frameworks open a connection for each request, which would otherwise have to connect to a node.
const IDLE_SESSIONS_MAX: usize = 8;

/// Not behind a lock, which another thread could hold during a fork. The values are never freed.
static CURRENT: AtomicPtr<Process> = AtomicPtr::new(ptr::null_mut());

pub(crate) struct Process {
    owner: Owner,
    client: PageClient,
    cache: Arc<Cache>,
    /// The most recently used session is last.
    idle: Mutex<Vec<Session>>,
}

impl Process {
    pub(crate) fn current() -> Result<&'static Process, Error> {
        loop {
            let old = CURRENT.load(Ordering::Acquire);
            // SAFETY: null, or a leaked box.
            if let Some(process) = unsafe { old.as_ref() }.filter(|it| it.is_current()) {
                return Ok(process);
            }
            let Settings {
                config,
                nodes,
                cache_pages,
            } = Settings::read()?;
            let client = PageClient::new(config, nodes);
            if settings::has_lease() {
                // The previous instance may have written through another node.
                client.watermark().require_latest();
            }
            let new = Box::into_raw(Box::new(Process {
                owner: Owner::this_process(),
                client,
                cache: Cache::new(cache_pages),
                idle: Mutex::default(),
            }));
            // A thread that loses this race leaks a client without connections.
            let _ = CURRENT.compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    /// False in a forked child, whose copies of the parent's sockets must be neither used nor shut down.
    pub(crate) fn is_current(&self) -> bool {
        self.owner.forked_from().is_none()
    }

    /// Keeps the local reads of a forked child from going back behind those of its parent.
    pub(crate) fn continue_from(&self, parent: &Process) {
        self.client
            .watermark()
            .raise(parent.client.watermark().get());
    }

    pub(crate) fn take_session(&self, database: &str) -> Session {
        let mut idle = self.idle();
        match idle
            .iter()
            .rposition(|session| session.database() == database)
        {
            Some(index) => idle.remove(index),
            None => Session::new(&self.client, database, &self.cache),
        }
    }

    pub(crate) fn return_session(&self, session: Session) {
        let mut idle = self.idle();
        idle.push(session);
        let oldest = (idle.len() > IDLE_SESSIONS_MAX).then(|| idle.remove(0));
        drop(idle);
        drop(oldest);
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Session>> {
        dq_os::lock(&self.idle)
    }
}
