//! The kernel's requests: keeps the open handles, and passes each request on to the tree or to its handle.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fs, io, thread};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, RequestId, TimeOrNow, WriteFlags,
};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::stat::{Mode, SFlag, mknod};

use crate::connection::{DATABASE_HEADER_SIZE, Lock, PENDING, SHARED};
use crate::local::{Changes, errno};
use crate::local_locks::LocalLocks;
use crate::node::{Node, Part};
use crate::tree::{Handle, NOT_SQLITE, Tree, may_be_sqlite};
use crate::view::LockRequest;
use crate::{Result, lock};

pub(crate) struct Requests {
    tree: Tree,
    locks: Arc<LocalLocks>,
    handles: Mutex<HashMap<FileHandle, Handle>>,
    next_handle: AtomicU64,
    /// How many of the mount's threads are in [`Requests::run_blocking`].
    blocked: AtomicUsize,
}

impl Requests {
    pub(crate) fn new(tree: Tree) -> Requests {
        Requests {
            tree,
            locks: Arc::default(),
            handles: Mutex::default(),
            next_handle: AtomicU64::new(1),
            blocked: AtomicUsize::new(0),
        }
    }

    /// Runs a call that may wait for a leader or for another writer. Once most threads are waiting, it gets a new one,
    /// since the holder of the write lock needs the rest to finish its transaction.
    fn run_blocking(&self, call: impl FnOnce() + Send + 'static) {
        if self.blocked.fetch_add(1, Relaxed) < crate::THREADS * 3 / 4 {
            call();
        } else {
            // Without a thread, the reply is dropped, which fails the call.
            let _ = thread::Builder::new().spawn(call);
        }
        self.blocked.fetch_sub(1, Relaxed);
    }

    fn handle(&self, id: FileHandle) -> Result<Handle> {
        lock(&self.handles).get(&id).cloned().ok_or(Errno::EBADF)
    }

    fn register(&self, handle: Handle, flags: i32) -> (FileHandle, FopenFlags) {
        let options = match &handle {
            Handle::Local(_, file) if may_become_database(file, flags) => {
                FopenFlags::FOPEN_DIRECT_IO
            }
            Handle::Local(..) | Handle::Directory(_) => FopenFlags::empty(),
            // Of a connection's files, only the database needs to hear that it was closed.
            Handle::Connection(_, Part::Database) => FopenFlags::FOPEN_DIRECT_IO,
            Handle::Connection(_, Part::Index) => FopenFlags::FOPEN_NOFLUSH,
            Handle::Connection(..) | Handle::Snapshot(_) => {
                FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH
            }
        };
        let id = FileHandle(self.next_handle.fetch_add(1, Relaxed));
        lock(&self.handles).insert(id, handle);
        (id, options)
    }

    fn make(
        &self,
        parent: INodeNo,
        name: &OsStr,
        owner: Owner,
        mode: u32,
        make: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<FileAttr> {
        Ok(self
            .tree
            .local()
            .create(Node::of(parent).local()?, name, owner, mode, make)?
            .0)
    }

    fn read_handle(
        &self,
        id: FileHandle,
        offset: usize,
        length: usize,
        flags: i32,
    ) -> Result<Vec<u8>> {
        match self.handle(id)? {
            Handle::Connection(view, part) => view.read(part, offset, length),
            Handle::Snapshot(snapshot) => snapshot
                .read(offset, length)
                .map_err(|error| self.tree.cluster.fail(&snapshot.database.name, &error)),
            Handle::Local(number, file)
                if (offset, length) == (0, DATABASE_HEADER_SIZE)
                    && may_become_database(&file, flags) =>
            {
                let handle = self.tree.adopt(number)?;
                lock(&self.handles).insert(id, handle);
                self.read_handle(id, offset, length, flags)
            }
            Handle::Local(_, file) => {
                let mut data = vec![0; length];
                let count = file.read_at(&mut data, offset as u64)?;
                data.truncate(count);
                Ok(data)
            }
            Handle::Directory(_) => Err(Errno::EISDIR),
        }
    }

    /// The error for a change through a handle that only reads.
    fn refuse(&self, handle: &Handle) -> Errno {
        match handle {
            Handle::Snapshot(snapshot) => self
                .tree
                .cluster
                .refuse(&snapshot.database.name, NOT_SQLITE),
            _ => Errno::EBADF,
        }
    }

    fn entries(&self, inode: INodeNo, id: FileHandle, offset: u64) -> Result<Handle> {
        if offset == 0 {
            let entries = Arc::new(self.tree.list(Node::of(inode))?);
            lock(&self.handles).insert(id, Handle::Directory(entries));
        }
        self.handle(id)
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_PARALLEL_DIROPS;
        config
            .add_capabilities(needed)
            .map_err(|missing| io::Error::other(format!("the kernel's FUSE lacks {missing:?}")))?;
        // Every thread keeps the memory of its largest request. A refusal leaves the default, which works too.
        let _ = config.set_max_write(128 << 10);
        Ok(())
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<()> {
        self.locks.stop_waiting(id);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.tree.look_up(Node::of(parent), name, request.pid()) {
            // Any name but a directory's can vanish or turn into a link at any moment.
            Ok(found)
                if found.kind != FileType::Directory
                    || self.tree.counts_lookups(Node::of(found.ino)) =>
            {
                reply.entry_with_ttls(&lifetime(&found), &Duration::ZERO, &found, Generation(0));
            }
            result => send_entry(reply, result),
        }
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        if let Node::Local(number) = Node::of(inode) {
            self.tree.local().forget(number, lookups);
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        send_attributes(reply, self.tree.attributes(self.tree.node(inode)));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _: Option<SystemTime>,
        id: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let changes = Changes {
            mode,
            uid,
            gid,
            size,
            times: [accessed, modified],
        };
        let handle = id.and_then(|id| self.handle(id).ok());
        send_attributes(
            reply,
            self.tree.change(self.tree.node(inode), handle, &changes),
        );
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        match self.tree.read_link(Node::of(inode)) {
            Ok(target) => reply.data(target.as_os_str().as_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        device: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let kind = SFlag::from_bits_truncate(mode);
        let make = |path: &Path| Ok(mknod(path, kind, Mode::empty(), device.into())?);
        send_entry(reply, self.make(parent, name, owner, mode, make));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        send_entry(
            reply,
            self.make(parent, name, owner, mode, |path| fs::create_dir(path)),
        );
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        send_entry(
            reply,
            self.make(parent, name, owner, 0, |path| symlink(target, path)),
        );
    }

    fn link(&self, _: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let linked = Node::of(parent).local().and_then(|parent| {
            let mut local = self.tree.local();
            fs::hard_link(
                local.path(Node::of(inode).local()?)?,
                local.path(parent)?.join(name),
            )?;
            local.look_up(parent, name)
        });
        send_entry(reply, linked);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        finish(reply, self.tree.delete(Node::of(parent), name));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = Node::of(parent).local();
        finish(
            reply,
            parent.and_then(|parent| self.tree.local().remove(parent, name, fs::remove_dir)),
        );
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        // The kernel has checked that one.
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let renamed = self.tree.movable(Node::of(parent), name).and_then(|from| {
            let to = self.tree.movable(Node::of(new_parent), new_name)?;
            self.tree.local().rename((from, name), (to, new_name))
        });
        finish(reply, renamed);
    }

    fn open(
        &self,
        _: &Request,
        inode: INodeNo,
        OpenFlags(flags): OpenFlags,
        _: bool,
        reply: ReplyOpen,
    ) {
        match self
            .tree
            .open(self.tree.node(inode), flags)
            .map(|handle| self.register(handle, flags))
        {
            Ok((id, caching)) => reply.opened(id, caching),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        _: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        match self.tree.create(Node::of(parent), name, owner, mode, flags) {
            Ok((attributes, handle)) => {
                let (id, caching) = self.register(handle, flags);
                reply.created(&Duration::ZERO, &attributes, Generation(0), id, caching);
            }
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        offset: u64,
        length: u32,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.read_handle(id, offset as usize, length as usize, flags.0) {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self.handle(id).and_then(|handle| match handle {
            Handle::Connection(view, part) => view.write(part, offset as usize, data),
            Handle::Local(_, file) => Ok(file.write_all_at(data, offset)?),
            other => Err(self.refuse(&other)),
        });
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let mode = FallocateFlags::from_bits_retain(mode);
        let allocated = self.handle(id).and_then(|handle| match handle {
            Handle::Connection(..) => Ok(()),
            Handle::Local(_, file) => {
                fallocate(&file, mode, offset as _, length as _).map_err(errno)
            }
            other => Err(self.refuse(&other)),
        });
        finish(reply, allocated);
    }

    fn fsync(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        is_data_only: bool,
        reply: ReplyEmpty,
    ) {
        let synced = self.handle(id).and_then(|handle| match handle {
            Handle::Connection(view, part) => view.call(|connection| connection.sync(part)),
            Handle::Local(_, file) if is_data_only => Ok(file.sync_data()?),
            Handle::Local(_, file) => Ok(file.sync_all()?),
            _ => Ok(()),
        });
        finish(reply, synced);
    }

    fn flush(&self, _: &Request, _: INodeNo, id: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        match self.handle(id) {
            Ok(Handle::Connection(view, Part::Database)) => view.close(owner),
            Ok(Handle::Local(number, _)) => self.locks.close(number, owner),
            _ => {}
        }
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let handle = lock(&self.handles).remove(&id);
        match handle {
            Some(Handle::Local(_, file)) => self.locks.release(&file),
            Some(handle) => self.tree.release(&handle),
            None => {}
        }
        reply.ok();
    }

    fn getlk(
        &self,
        _: &Request,
        _: INodeNo,
        id: FileHandle,
        owner: LockOwner,
        start: u64,
        last: u64,
        kind: i32,
        _: u32,
        reply: ReplyLock,
    ) {
        let conflict = self.handle(id).and_then(|handle| match handle {
            Handle::Local(number, file) => {
                self.locks
                    .test(number, &file, lock_request(owner, start, last, kind))
            }
            Handle::Connection(view, Part::Index) if view.shares_index() => {
                Ok((start, last, libc::F_RDLCK))
            }
            _ => Ok((start, last, libc::F_UNLCK)),
        });
        match conflict {
            Ok((start, last, kind)) => reply.locked(start, last, kind, 0),
            Err(error) => reply.error(error),
        }
    }

    fn setlk(
        &self,
        caller: &Request,
        _: INodeNo,
        id: FileHandle,
        owner: LockOwner,
        start: u64,
        last: u64,
        kind: i32,
        _: u32,
        may_wait: bool,
        reply: ReplyEmpty,
    ) {
        let request = lock_request(owner, start, last, kind);
        let locked = match (self.handle(id), self.tree.kernel.get()) {
            // SQLite does not repeat a failed unlock, so that must not depend on a new thread.
            (Ok(Handle::Connection(view, part)), Some(kernel)) if request.lock == Lock::None => {
                view.lock(part, request, caller.pid(), kernel)
            }
            (Ok(Handle::Connection(view, part)), Some(kernel)) => {
                let (pid, kernel) = (caller.pid(), kernel.clone());
                return self
                    .run_blocking(move || finish(reply, view.lock(part, request, pid, &kernel)));
            }
            (Ok(Handle::Local(number, _)), _) if (PENDING..=SHARED).contains(&start) => {
                Err(self.tree.refuse_sqlite(number))
            }
            (Ok(Handle::Local(number, file)), _) => match self.locks.set(number, &file, request) {
                Err(Errno::EAGAIN) if may_wait => {
                    return self.locks.clone().wait(
                        caller.request_id(),
                        number,
                        file,
                        request,
                        reply,
                    );
                }
                result => result,
            },
            (Ok(other), _) => Err(self.refuse(&other)),
            (Err(error), _) => Err(error),
        };
        finish(reply, locked);
    }

    fn opendir(&self, _: &Request, _: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let (id, caching) = self.register(Handle::Directory(Arc::default()), flags.0);
        reply.opened(id, caching);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        id: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let entries = match self.entries(inode, id, offset) {
            Ok(Handle::Directory(entries)) => entries,
            other => return reply.error(other.err().unwrap_or(Errno::ENOTDIR)),
        };
        for (index, (name, inode, kind)) in entries.iter().enumerate().skip(offset as usize) {
            if reply.add(*inode, index as u64 + 1, *kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let Node::Local(number) = Node::of(inode) else {
            return reply.ok();
        };
        let directory = self.tree.local().open(number, libc::O_RDONLY);
        finish(
            reply,
            directory.and_then(|directory| Ok(directory.sync_all()?)),
        );
    }

    fn releasedir(&self, _: &Request, _: INodeNo, id: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        lock(&self.handles).remove(&id);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match nix::sys::statvfs::fstatvfs(&self.tree.local().root) {
            Ok(it) => reply.statfs(
                it.blocks(),
                it.blocks_free(),
                it.blocks_available(),
                it.files(),
                it.files_free(),
                it.block_size() as u32,
                it.name_max() as u32,
                it.fragment_size() as u32,
            ),
            Err(error) => reply.error(errno(error)),
        }
    }
}

/// Whether a local file is empty, and open in the way in which SQLite opens a database.
fn may_become_database(file: &fs::File, flags: i32) -> bool {
    may_be_sqlite(flags)
        && flags & libc::O_EXCL == 0
        && file.metadata().is_ok_and(|metadata| metadata.len() == 0)
}

fn lock_request(owner: LockOwner, start: u64, last: u64, kind: i32) -> LockRequest {
    let lock = match kind {
        libc::F_RDLCK => Lock::Shared,
        libc::F_WRLCK => Lock::Exclusive,
        _ => Lock::None,
    };
    LockRequest {
        owner,
        start,
        last,
        lock,
    }
}

/// How long the kernel may cache attributes. Those of a WAL and its index never change.
fn lifetime(attributes: &FileAttr) -> Duration {
    let is_constant = matches!(
        Node::of(attributes.ino),
        Node::Replicated(_, Part::Wal | Part::Index)
    );
    Duration::from_secs((is_constant || attributes.kind == FileType::Directory).into())
}

fn send_entry(reply: ReplyEntry, result: Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.entry(&lifetime(&attributes), &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn send_attributes(reply: ReplyAttr, result: Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.attr(&lifetime(&attributes), &attributes),
        Err(error) => reply.error(error),
    }
}

pub(crate) fn finish(reply: ReplyEmpty, result: Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}
