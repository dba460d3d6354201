//! An open database: a SQLite connection's view, or the snapshot that any other reader gets.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use dq_os::lock;
use dq_sqlite_vfs::{Error, PAGE_SIZE, Source};
use fuser::{Errno, INodeNo, LockOwner, Notifier};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Result;
use crate::cluster::{Cluster, Database};
use crate::connection::{Connection, Failure, Lock, refusal};
use crate::driver::Driver;
use crate::inode::{Part, ViewId};
use crate::shared_memory::SharedMemory;
use crate::source::MountSource;

pub(crate) struct View {
    pub(crate) id: ViewId,
    /// The inode number by which SQLite tells this connection's locks from the others'.
    pub(crate) identity: INodeNo,
    cluster: Arc<Cluster>,
    database: Arc<Database>,
    driver: Arc<Driver>,
    connection: Mutex<Connection>,
    /// Locked separately, since the kernel may need a page of it to complete a call of the connection.
    memory: Mutex<SharedMemory>,
    /// Who first locked the database, and who the WAL index. They differ if SQLite uses open file description locks.
    owner: Mutex<Option<LockOwner>>,
    index_owner: Mutex<Option<LockOwner>>,
    /// Whether a call has outlived its process, whose id may now be another's.
    is_orphaned: AtomicBool,
}

/// A request to lock or unlock bytes of a file.
#[derive(Clone, Copy)]
pub(crate) struct LockRequest {
    pub(crate) owner: LockOwner,
    pub(crate) start: u64,
    pub(crate) last: u64,
    pub(crate) lock: Lock,
}

impl View {
    pub(crate) fn new(
        id: ViewId,
        identity: INodeNo,
        cluster: Arc<Cluster>,
        database: Arc<Database>,
    ) -> View {
        let source = MountSource::new(cluster.clone(), database.clone());
        let driver = source.driver.clone();
        let mut connection = Connection::new(Box::new(source));
        let mut memory = SharedMemory::default();
        if let Some(header) = connection.header() {
            memory.set_header(header);
        }
        View {
            id,
            identity,
            cluster,
            database,
            driver,
            connection: Mutex::new(connection),
            memory: Mutex::new(memory),
            owner: Mutex::default(),
            index_owner: Mutex::default(),
            is_orphaned: AtomicBool::new(false),
        }
    }

    pub(crate) fn call<T>(
        &self,
        act: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<T> {
        let mut connection = self.connection.lock().map_err(|_| Errno::ENOLINK)?;
        act(&mut connection)
            .inspect_err(|error| self.driver.note_error(error))
            .map_err(|error| self.cluster.fail(&self.database.name, &error))
    }

    /// Makes a call that may commit, and ends the program of the thread `caller` if it could miss a failure.
    pub(crate) fn change(
        &self,
        caller: u32,
        act: impl FnOnce(&mut Connection) -> Result<(), Failure>,
    ) -> Result<()> {
        self.call(|connection| {
            let result = act(connection);
            let has_lost_commit = self.driver.take_lost_commit();
            result.map_err(|failure| match failure {
                Failure::Reported(error) if !has_lost_commit => error,
                Failure::Reported(error) | Failure::Fatal(error) => {
                    self.end_program(caller, &error);
                    error
                }
            })
        })
    }

    pub(crate) fn open(&self, part: Part) {
        if part == Part::Index {
            lock(&self.connection).uses_index = false;
            *lock(&self.index_owner) = None;
        }
    }

    /// Whether to pretend that another process uses the WAL index. SQLite would reset an unused one when it opens it,
    /// but newer versions do not leave WAL mode while it is shared.
    pub(crate) fn shares_index(&self) -> bool {
        !lock(&self.connection).uses_index
    }

    pub(crate) fn size(&self, part: Part) -> Option<u64> {
        lock(&self.connection).size(part)
    }

    pub(crate) fn read(&self, part: Part, offset: usize, length: usize) -> Result<Vec<u8>> {
        if part == Part::Index {
            return Ok(lock(&self.memory).read(offset, length));
        }
        self.call(|connection| connection.read(part, offset, length))
    }

    pub(crate) fn write(&self, part: Part, offset: usize, data: &[u8], caller: u32) -> Result<()> {
        if part == Part::Index {
            lock(&self.memory).write(offset, data);
            return Ok(());
        }
        self.change(caller, |it| Ok(it.write(part, offset, data)?))
    }

    pub(crate) fn lock(
        &self,
        part: Part,
        request: LockRequest,
        caller: u32,
        kernel: &Notifier,
    ) -> Result<()> {
        let owner = match part {
            Part::Index => &self.index_owner,
            _ => &self.owner,
        };
        // Locks never conflict within a view, so two processes would write one transaction between them.
        if *lock(owner).get_or_insert(request.owner) != request.owner {
            let reason =
                "a connection cannot be used after fork(): open it in the child, or use --preload";
            return Err(self.cluster.refuse(&self.database.name, reason));
        }
        self.driver.caller.set(caller);
        self.change(caller, |connection| {
            let locked = connection.lock(part, request.start, request.lock);
            self.show_header(connection, kernel).and(locked)
        })
    }

    /// Puts a new header into the page that SQLite has mapped, while SQLite is waiting for its lock.
    fn show_header(&self, connection: &mut Connection, kernel: &Notifier) -> Result<(), Failure> {
        let header = connection.header();
        let mut memory = lock(&self.memory);
        if std::mem::replace(&mut memory.header, header) != header
            && let Some(header) = header
        {
            memory.set_header(header);
            drop(memory);
            let stored = kernel.store(self.id.inode(Part::Index), 0, &header);
            // The page may have gone with its process, and then nobody can read a stale header.
            if self.is_orphaned.load(Relaxed) {
                return Ok(());
            }
            stored.map_err(|error| {
                Failure::Fatal(refusal(&format!("cannot update the WAL index: {error}")))
            })?;
        }
        Ok(())
    }

    fn end_program(&self, caller: u32, error: &Error) {
        let reason = format!(
            "{}: ending the program, whose driver might not notice a failed transaction: {}; run it under a supervisor that restarts it",
            self.database.name, error.message
        );
        self.cluster.supervisor.end_program(caller, &reason);
        // The caller may have left the program's process group. It is 0 if this PID namespace does not contain it.
        if let Ok(caller @ 1..) = i32::try_from(caller)
            && !self.is_orphaned.load(Relaxed)
        {
            // It may be gone already.
            let _ = kill(Pid::from_raw(caller), Signal::SIGKILL);
        }
    }

    /// A process loses its locks when it closes the file, even if a child has inherited that.
    pub(crate) fn close(&self, owner: LockOwner, reply: impl FnOnce()) {
        if *lock(&self.owner) != Some(owner) {
            return reply();
        }
        if let Ok(mut connection) = self.connection.try_lock() {
            connection.abandon();
            return reply();
        }
        // The process was killed in a call that is still waiting, and cannot exit without the reply.
        self.is_orphaned.store(true, Relaxed);
        reply();
        let mut connection = lock(&self.connection);
        connection.abandon();
        self.is_orphaned.store(false, Relaxed);
    }
}

/// The version of a database at the moment when it was opened, as a complete SQLite file.
pub(crate) struct Snapshot {
    pub(crate) id: ViewId,
    pub(crate) attributes: fuser::FileAttr,
    pub(crate) database: Arc<Database>,
    pub(crate) source: Mutex<MountSource>,
}

impl Snapshot {
    pub(crate) fn read(&self, offset: usize, length: usize) -> Result<Vec<u8>, Error> {
        let length = length.min((self.attributes.size as usize).saturating_sub(offset));
        let (mut data, mut page) = (Vec::with_capacity(length), [0; PAGE_SIZE]);
        let mut source = lock(&self.source);
        while data.len() < length {
            let at = offset + data.len();
            source.read((at / PAGE_SIZE + 1) as u32, &mut page)?;
            data.extend_from_slice(&page[at % PAGE_SIZE..]);
        }
        data.truncate(length);
        Ok(data)
    }
}
