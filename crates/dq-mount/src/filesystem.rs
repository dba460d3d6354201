//! The kernel's requests: keeps the open handles, and passes each request on to the tree or to its handle.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, InitFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, RequestId, SecurityContext, SetAttr, WriteFlags,
};
use nix::fcntl::{FallocateFlags, fallocate};

use crate::access::Opener;
use crate::blocking::{Blocking, Wait};
use crate::connection::{DATABASE_HEADER_SIZE, Lock, PENDING, SHARED};
use crate::handles::{Handles, Listings};
use crate::inode::{Node, Part};
use crate::local::{self, NewFile, errno};
use crate::local_locks::LocalLocks;
use crate::reply::{Entry, Opened, Reply};
use crate::tree::{Handle, NOT_SQLITE, Tree, may_be_sqlite};
use crate::view::LockRequest;
use crate::{Result, copies};

pub(crate) struct Requests {
    tree: Arc<Tree>,
    locks: Arc<LocalLocks>,
    handles: Arc<Handles<Handle>>,
    listings: Listings,
    blocking: Blocking,
}

impl Handles<Handle> {
    fn register(&self, handle: Handle, flags: i32) -> Opened {
        let options = match &handle {
            Handle::Local(_, file) if may_become_database(file, flags) => {
                FopenFlags::FOPEN_DIRECT_IO
            }
            Handle::Local(..) => FopenFlags::empty(),
            // Of a connection's files, only the database needs to hear that it was closed.
            Handle::Connection(_, Part::Database) => FopenFlags::FOPEN_DIRECT_IO,
            Handle::Connection(_, Part::Index) => FopenFlags::FOPEN_NOFLUSH,
            Handle::Connection(..) | Handle::Snapshot(_) => {
                FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH
            }
        };
        (self.insert(handle), options)
    }
}

impl Requests {
    pub(crate) fn new(tree: Tree) -> Requests {
        Requests {
            tree: Arc::new(tree),
            locks: Arc::default(),
            handles: Arc::default(),
            listings: Listings::default(),
            blocking: Blocking::default(),
        }
    }

    /// Replies with the result of a call that may wait.
    fn serve<R: Reply>(
        &self,
        request: &Request,
        wait: Wait,
        reply: R,
        call: impl FnOnce(&Tree) -> Result<R::Value> + Send + 'static,
    ) {
        let tree = self.tree.clone();
        self.blocking.run(request, wait, reply, move |reply| {
            reply.send(call(&tree));
        });
    }

    fn make(&self, parent: INodeNo, name: &OsStr, owner: Owner, new: NewFile<'_>) -> Result<Entry> {
        let parent = Node::of(parent).local()?;
        self.tree.local().make(parent, name, owner, new).map(entry)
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
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_PARALLEL_DIROPS;
        config
            .add_capabilities(needed)
            .map_err(|missing| io::Error::other(format!("the kernel's FUSE lacks {missing:?}")))?;
        // The parts of a large direct write have to arrive in order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // Every thread keeps the memory of its largest request. A refusal leaves the default, which works too.
        let _ = config.set_max_write(128 << 10);
        Ok(())
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<()> {
        self.locks.stop_waiting(id);
        self.blocking.abort_if_killed(id);
        // The kernel reports only the first signal. With this, fuser asks again for as long as the request has no reply.
        Err(Errno::EAGAIN)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (parent, name, caller) = (Node::of(parent), name.to_owned(), request.pid());
        self.serve(request, wait_for(parent), reply, move |tree| {
            let mut found = entry(tree.look_up(parent, &name, caller)?);
            if tree.counts_lookups(Node::of(found.attributes.ino)) {
                found.name_lifetime = Duration::ZERO;
            }
            Ok(found)
        });
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        if let Node::Local(number) = Node::of(inode) {
            self.tree.local().forget(number, lookups);
        }
    }

    fn getattr(&self, request: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let node = self.tree.node(inode);
        self.serve(request, wait_for(node), reply, move |tree| {
            tree.attributes(node).map(entry)
        });
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: SetAttr,
        id: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let handle = id.and_then(|id| self.handles.get(id).ok());
        let (node, caller) = (self.tree.node(inode), request.pid());
        self.serve(request, wait_for(node), reply, move |tree| {
            tree.change(node, handle, &changes, caller).map(entry)
        });
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        match self.tree.read_link(Node::of(inode), request.pid()) {
            Ok(target) => reply.data(target.as_os_str().as_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        device: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.send(self.make(parent, name, owner, NewFile::node(kind, mode, device)));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.send(self.make(parent, name, owner, NewFile::directory(mode)));
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.send(self.make(parent, name, owner, NewFile::symlink(target)));
    }

    fn link(&self, _: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let linked = Node::of(parent).local().and_then(|parent| {
            self.tree
                .local()
                .link(Node::of(inode).local()?, parent, name)
        });
        reply.send(linked.map(entry));
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let caller = request.pid();
        match self.tree.companion(Node::of(parent), name) {
            // Deleting a journal commits.
            Some((view, part)) => self.serve(request, Wait::Cluster, reply, move |_| {
                view.change(caller, |it| Ok(it.delete(part)?))
            }),
            None => reply.send(self.tree.delete(Node::of(parent), name)),
        }
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = Node::of(parent).local();
        reply
            .send(parent.and_then(|parent| self.tree.local().remove(parent, name, fs::remove_dir)));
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
        reply.send(renamed);
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        OpenFlags(flags): OpenFlags,
        _: bool,
        reply: ReplyOpen,
    ) {
        let node = self.tree.node(inode);
        let opener = Opener {
            thread: request.pid(),
            // Only a mount that maps ids lacks them.
            uid: request.uid().unwrap_or(u32::MAX),
            gid: request.gid().unwrap_or(u32::MAX),
        };
        let (tree, handles) = (self.tree.clone(), self.handles.clone());
        self.blocking
            .run(request, wait_for(node), reply, move |reply| {
                let opened = tree
                    .open(node, flags, opener)
                    .map(|it| handles.register(it, flags));
                // The kernel will not release a handle that it has never received.
                if !reply.send(opened)
                    && let Some(handle) = opened.ok().and_then(|(id, _)| handles.remove(id))
                {
                    tree.release(&handle);
                }
            });
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (parent, mode) = (Node::of(parent), mode.bits().into());
        let created = self.tree.create(parent, name, owner, mode, flags);
        reply.send(created.map(|(attributes, handle)| {
            (
                Entry::new(attributes, Duration::ZERO),
                self.handles.register(handle, flags),
            )
        }));
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        id: FileHandle,
        offset: u64,
        length: u32,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (offset, length) = (offset as usize, length as usize);
        let handle = self.handles.get(id).and_then(|handle| match handle {
            Handle::Local(number, file)
                if (offset, length) == (0, DATABASE_HEADER_SIZE)
                    && may_become_database(&file, flags.0) =>
            {
                self.handles.set(id, self.tree.adopt(number)?);
                self.handles.get(id)
            }
            handle => Ok(handle),
        });
        match handle {
            Ok(Handle::Connection(view, part)) => {
                self.serve(request, Wait::Cluster, reply, move |_| {
                    view.read(part, offset, length)
                })
            }
            Ok(Handle::Snapshot(snapshot)) => {
                self.serve(request, Wait::Cluster, reply, move |tree| {
                    let data = snapshot.read(offset, length);
                    data.map_err(|error| tree.cluster.fail(&snapshot.database.name, &error))
                })
            }
            Ok(Handle::Local(_, file)) => {
                reply.send(local::read(&file, offset as u64, length).map_err(Errno::from))
            }
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        request: &Request,
        _: INodeNo,
        id: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.handles.get(id) {
            Ok(Handle::Connection(view, part)) => {
                let (data, caller) = (data.to_vec(), request.pid());
                self.serve(request, Wait::Cluster, reply, move |_| {
                    view.write(part, offset as usize, &data, caller)?;
                    Ok(data.len())
                });
            }
            Ok(Handle::Local(_, file)) => {
                copies::observe_write(&file, offset, data);
                let written = file.write_all_at(data, offset).map_err(Errno::from);
                reply.send(written.map(|()| data.len()));
            }
            Ok(other) => reply.error(self.refuse(&other)),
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
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = FallocateFlags::from_bits_retain(mode.bits());
        let allocated = self.handles.get(id).and_then(|handle| match handle {
            Handle::Connection(..) => Ok(()),
            Handle::Local(_, file) => {
                fallocate(&file, mode, offset as _, length as _).map_err(errno)
            }
            other => Err(self.refuse(&other)),
        });
        reply.send(allocated);
    }

    fn fsync(
        &self,
        request: &Request,
        _: INodeNo,
        id: FileHandle,
        is_data_only: bool,
        reply: ReplyEmpty,
    ) {
        match self.handles.get(id) {
            Ok(Handle::Connection(view, part)) => {
                let caller = request.pid();
                self.serve(request, Wait::Cluster, reply, move |_| {
                    view.change(caller, |it| Ok(it.sync(part)?))
                })
            }
            Ok(Handle::Local(_, file)) => {
                let synced = if is_data_only {
                    file.sync_data()
                } else {
                    file.sync_all()
                };
                reply.send(synced.map_err(Errno::from));
            }
            other => reply.send(other.map(drop)),
        }
    }

    fn flush(
        &self,
        request: &Request,
        _: INodeNo,
        id: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        match self.handles.get(id) {
            Ok(Handle::Connection(view, Part::Database)) => {
                return self
                    .blocking
                    .run(request, Wait::Cluster, reply, move |reply| {
                        view.close(owner, || {
                            reply.send(Ok(()));
                        });
                    });
            }
            Ok(Handle::Local(number, _)) => self.locks.close(number, owner),
            _ => {}
        }
        reply.ok();
    }

    fn release(
        &self,
        request: &Request,
        _: INodeNo,
        id: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        match self.handles.remove(id) {
            Some(Handle::Local(_, file)) => self.locks.release(&file),
            Some(handle) => {
                self.tree.release(&handle);
                // The kernel allows only a few such requests at a time, and counts reads of local files among them.
                return self
                    .blocking
                    .run(request, Wait::Cluster, reply, move |reply| {
                        reply.send(Ok(()));
                        drop(handle);
                    });
            }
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
        kind: LockType,
        reply: ReplyLock,
    ) {
        let conflict = self.handles.get(id).and_then(|handle| match handle {
            Handle::Local(number, file) => {
                self.locks
                    .test(number, &file, lock_request(owner, start, last, kind))
            }
            Handle::Connection(view, Part::Index) if view.shares_index() => {
                Ok((start, last, LockType::Read))
            }
            _ => Ok((start, last, LockType::Unlock)),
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
        kind: LockType,
        _: u32,
        may_wait: bool,
        reply: ReplyEmpty,
    ) {
        let request = lock_request(owner, start, last, kind);
        let locked = match (self.handles.get(id), self.tree.kernel.get()) {
            (Ok(Handle::Connection(view, part)), Some(kernel)) => {
                // A writer queues when it takes its read lock.
                let wait = match request.lock {
                    Lock::Shared => Wait::OtherWriters,
                    _ => Wait::Cluster,
                };
                let (pid, kernel) = (caller.pid(), kernel.clone());
                return self.serve(caller, wait, reply, move |_| {
                    view.lock(part, request, pid, &kernel)
                });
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
        reply.send(locked);
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.listings.open(reply);
    }

    fn readdir(
        &self,
        request: &Request,
        inode: INodeNo,
        id: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let list = || self.tree.list(Node::of(inode), request.pid());
        self.listings.read(id, offset, reply, list);
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let Node::Local(number) = Node::of(inode) else {
            return reply.ok();
        };
        let directory = self.tree.local().open(number, libc::O_RDONLY);
        reply.send(directory.and_then(|directory| Ok(directory.sync_all()?)));
    }

    fn releasedir(&self, _: &Request, _: INodeNo, id: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.release(id, reply);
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

/// Decides what the kernel may cache. Any name but a directory's can vanish or turn into a link at any moment. The
/// attributes of a WAL and its index never change.
fn entry(attributes: FileAttr) -> Entry {
    let is_directory = attributes.kind == FileType::Directory;
    let is_constant = matches!(
        Node::of(attributes.ino),
        Node::Replicated(_, Part::Wal | Part::Index)
    );
    Entry {
        attributes,
        lifetime: Duration::from_secs((is_directory || is_constant).into()),
        name_lifetime: Duration::from_secs(is_directory.into()),
    }
}

fn wait_for(node: Node) -> Wait {
    match node {
        Node::Local(_) => Wait::Nothing,
        Node::Replicated(..) => Wait::Cluster,
    }
}

/// Whether a local file is empty, and open in the way in which SQLite opens a database.
fn may_become_database(file: &fs::File, flags: i32) -> bool {
    may_be_sqlite(flags)
        && flags & libc::O_EXCL == 0
        && file.metadata().is_ok_and(|metadata| metadata.len() == 0)
}

fn lock_request(owner: LockOwner, start: u64, last: u64, kind: LockType) -> LockRequest {
    let lock = match kind {
        LockType::Read => Lock::Shared,
        LockType::Write => Lock::Exclusive,
        LockType::Unlock => Lock::None,
    };
    LockRequest {
        owner,
        start,
        last,
        lock,
    }
}
