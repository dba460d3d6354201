//! A stand-in for a cluster, which checks that the VFS keeps the contract of `Source`.

use dq_sqlite_vfs::{
    CommitPages, Error, NOT_COMMITTED, OUTCOME_UNKNOWN, PAGE_SIZE, Pinned, Provider, Source,
    VersionId,
};
use libsqlite3_sys as ffi;
use rusqlite::Connection;
use std::collections::VecDeque;
use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The routines of the SQLite that rusqlite uses.
pub(crate) fn api() -> *const c_void {
    static API: AtomicPtr<ffi::sqlite3_api_routines> = AtomicPtr::new(std::ptr::null_mut());
    extern "C" fn capture(
        _: *mut ffi::sqlite3,
        _: *mut *mut c_char,
        api: *const ffi::sqlite3_api_routines,
    ) -> c_int {
        API.store(api.cast_mut(), SeqCst);
        0
    }
    // SAFETY: the function has the signature of an extension's entry point.
    unsafe { ffi::sqlite3_auto_extension(Some(capture)) };
    Connection::open_in_memory().unwrap();
    API.load(SeqCst).cast()
}

/// What happens to the next commit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Refused,
    /// The outcome is unknown, and the commit is lost together with the pin.
    Lost,
    /// The outcome is unknown, and the commit is stored.
    Stored,
    Panic,
}

impl Fault {
    pub(crate) fn code(self) -> i32 {
        if self == Fault::Refused {
            NOT_COMMITTED
        } else {
            OUTCOME_UNKNOWN
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Version {
    pages: Vec<Arc<[u8; PAGE_SIZE]>>,
    fingerprint: u64,
    /// Shared by the versions that descend from each other.
    lineage: u64,
}

impl Version {
    fn id(&self) -> VersionId {
        VersionId {
            fingerprint: self.fingerprint,
            page_count: self.pages.len() as u32,
        }
    }
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) head: Version,
    /// The first one holds the lock.
    pub(crate) queue: VecDeque<u64>,
    pub(crate) fault: Option<Fault>,
    pub(crate) is_down: bool,
    pub(crate) calls: Vec<&'static str>,
    pub(crate) pins: usize,
}

/// One database, whatever name is opened.
#[derive(Clone)]
pub(crate) struct Cluster {
    shared: Arc<(Mutex<State>, Condvar)>,
    pub(crate) vfs: String,
}

impl Cluster {
    pub(crate) fn new() -> Cluster {
        let id = NEXT_ID.fetch_add(1, SeqCst);
        let cluster = Cluster {
            shared: Arc::default(),
            vfs: format!("dq{id}"),
        };
        cluster.state().head.lineage = id;
        // SAFETY: the routines are those of the linked SQLite.
        unsafe { dq_sqlite_vfs::register(api(), &cluster.vfs, Arc::new(cluster.clone())) }.unwrap();
        cluster
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.shared.0.lock().unwrap()
    }

    pub(crate) fn uri(&self) -> String {
        format!("file:test?vfs={}", self.vfs)
    }

    /// Opens a connection without a busy timeout.
    pub(crate) fn connect(&self) -> Connection {
        let connection = Connection::open(self.uri()).unwrap();
        connection.busy_timeout(Duration::ZERO).unwrap();
        connection
    }

    /// The calls that `action` makes to its source.
    pub(crate) fn calls<T>(&self, action: impl FnOnce() -> T) -> String {
        self.state().calls.clear();
        action();
        self.state().calls.join(" ")
    }

    /// Inspects the stored pages as an ordinary file.
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Connection) -> T) -> T {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stored");
        let pages: Vec<_> = self.state().head.pages.iter().map(|page| **page).collect();
        std::fs::write(&path, pages.as_flattened()).unwrap();
        let connection = Connection::open(path).unwrap();
        connection
            .execute_batch("PRAGMA synchronous = OFF")
            .unwrap();
        assert_eq!(crate::rows(&connection, "PRAGMA integrity_check"), "ok");
        inspect(&connection)
    }
}

impl Provider for Cluster {
    fn open(&self, _: &str, _: dq_sqlite_vfs::Parameters) -> Result<Box<dyn Source>, Error> {
        let id = NEXT_ID.fetch_add(1, SeqCst);
        Ok(Box::new(Session {
            cluster: self.clone(),
            id,
            pin: None,
            lineage: 0,
            is_cut_off: false,
        }))
    }
}

struct Session {
    cluster: Cluster,
    id: u64,
    pin: Option<Version>,
    lineage: u64,
    is_cut_off: bool,
}

impl Session {
    fn call(&self, name: &'static str) -> Result<MutexGuard<'_, State>, Error> {
        let mut state = self.cluster.state();
        state.calls.push(name);
        if state.is_down || self.is_cut_off {
            return Err(Error::new(NOT_COMMITTED, "no leader"));
        }
        Ok(state)
    }

    fn pin_head(&mut self) -> Pinned {
        assert!(self.pin.is_none());
        let mut state = self.cluster.state();
        state.pins += 1;
        let head = self.pin.insert(state.head.clone());
        let is_descendant = std::mem::replace(&mut self.lineage, head.lineage) == head.lineage;
        Pinned {
            version: head.id(),
            is_descendant,
        }
    }
}

impl Source for Session {
    fn pin(&mut self) -> Result<Pinned, Error> {
        assert!(!self.call("pin")?.queue.contains(&self.id));
        Ok(self.pin_head())
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        let mut state = self.call("lock")?;
        if !state.queue.contains(&self.id) {
            state.queue.push_back(self.id);
        }
        let changed = &self.cluster.shared.1;
        let (state, _) = changed
            .wait_timeout_while(state, wait, |state| state.queue[0] != self.id)
            .unwrap();
        let is_granted = state.queue[0] == self.id;
        drop(state);
        Ok(is_granted.then(|| self.pin_head()))
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        assert!(self.pin.is_some());
        let mut state = self.call("upgrade")?;
        if !state.queue.is_empty() {
            return Err(Error::new(5, "locked"));
        }
        if state.head.id() != base {
            return Err(Error::new(517, "outdated"));
        }
        state.queue.push_back(self.id);
        Ok(())
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        drop(self.call("read")?);
        *page = *self.pin.as_ref().unwrap().pages[number as usize - 1];
        Ok(())
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let mut buffer = Vec::new();
        let pages = pages.load(0..pages.count(), &mut buffer).unwrap();
        let mut state = self.call("commit")?;
        assert_eq!(
            (state.queue.pop_front(), state.head.id()),
            (Some(self.id), base)
        );
        self.cluster.shared.1.notify_all();
        assert!(pages.is_sorted_by(|a, b| a.0 < b.0));
        assert!(page_count == base.page_count || pages[0].0 == 1);
        let fault = state.fault.take();
        if matches!(fault, None | Some(Fault::Stored)) {
            let head = &mut state.head;
            head.pages.truncate(page_count as usize);
            for (number, page) in pages {
                if number as usize == head.pages.len() + 1 {
                    head.pages.push(Arc::new(*page));
                }
                head.pages[number as usize - 1] = Arc::new(*page);
            }
            assert_eq!(head.pages.len(), page_count as usize);
            head.fingerprint = NEXT_ID.fetch_add(1, SeqCst);
        }
        let version = state.head.id();
        drop(state);
        self.is_cut_off = fault == Some(Fault::Lost);
        match fault {
            None => Ok(version),
            Some(Fault::Panic) => std::panic::resume_unwind(Box::new(())),
            Some(fault) => Err(Error::new(fault.code(), format!("injected: {fault:?}"))),
        }
    }

    fn unlock(&mut self) {
        self.cluster.state().queue.retain(|&id| id != self.id);
        self.cluster.shared.1.notify_all();
    }

    fn release(&mut self) {
        self.unlock();
        self.is_cut_off = false;
        self.cluster.state().pins -= usize::from(self.pin.take().is_some());
    }
}
