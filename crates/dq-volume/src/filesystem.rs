//! The kernel's requests: passes each on to the replicated files or to the local ones.
//!
//! Every change goes through this mount, so the kernel may cache names, attributes and pages. It also does all locking.

mod reply;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use dq_mount::handles::{Handles, Listings};
use dq_mount::local::{self, Entries, Local, NewFile};
use dq_mount::reply::{Entry, Reply};
use dq_os::lock;
use fuser::{
    Errno, FileHandle, FileType, Filesystem, INodeNo, InitFlags, KernelConfig, LockOwner, Mode,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, TimeOrNow,
    WriteFlags,
};

use self::reply::{Inode, READ_ONLY, Result, absent, attributes, entry, kind, localized, opened};
use crate::contents::Reading;
use crate::files::{Files, Place, Writer};
use crate::queue::Queue;
use crate::tree::{Attributes, NAME_BYTES, NAME_MAX, nanoseconds, now};

/// The handle of a replicated file is its version when it was opened, or [`READ_ONLY`]. Other handles are keys of maps.
pub(crate) struct Requests {
    /// It is empty on a standby.
    served: Arc<OnceLock<Served>>,
    local: Arc<Mutex<Local>>,
    local_files: Handles<Arc<File>>,
    listings: Listings,
    /// Is told which thread opens a file.
    opened: Box<dyn Fn(u32) + Send + Sync>,
}

/// The holder's files.
pub(crate) struct Served {
    pub(crate) queue: Arc<Queue>,
    /// The replicated directories in whose place a local one is shown.
    pub(crate) covered: HashMap<u64, u64>,
    /// Those directories and their ancestors. `--local` names a path, so they must not move.
    pub(crate) pinned: HashSet<u64>,
}

impl Requests {
    pub(crate) fn new(
        local: Arc<Mutex<Local>>,
        served: Arc<OnceLock<Served>>,
        opened: Box<dyn Fn(u32) + Send + Sync>,
    ) -> Requests {
        Requests {
            served,
            local,
            local_files: Handles::default(),
            listings: Listings::default(),
            opened,
        }
    }

    fn served(&self) -> io::Result<&Served> {
        self.served.get().ok_or(nix::Error::EREMOTE.into())
    }

    /// Runs an operation whose caller waits for nothing.
    fn with_files<T>(&self, operation: impl FnOnce(&mut Files) -> T) -> io::Result<T> {
        Ok(self.served()?.queue.with(operation))
    }

    /// Returns the replicated directory in whose place this local one is shown.
    fn covered_by(&self, number: u64) -> Option<u64> {
        let mut covered = self.served.get()?.covered.iter();
        covered.find_map(|(ino, top)| (*top == number).then_some(*ino))
    }

    fn on_files<R: Reply>(
        &self,
        reply: R,
        operation: impl FnOnce(&mut Files) -> io::Result<R::Value>,
    ) {
        match self.served() {
            Ok(Served { queue, .. }) => {
                queue.call(operation, |result| reply.send(result.map_err(Errno::from)))
            }
            Err(error) => reply.send(Err(error.into())),
        }
    }

    fn on_local<R: Reply>(&self, reply: R, operation: impl FnOnce(&mut Local) -> Result<R::Value>) {
        let result = operation(&mut lock(&self.local));
        reply.send(result);
    }

    fn on_local_file<R: Reply>(
        &self,
        handle: FileHandle,
        reply: R,
        operation: impl FnOnce(&File) -> io::Result<R::Value>,
    ) {
        let file = self.local_files.get(handle);
        reply.send(file.and_then(|file| Ok(operation(&file)?)));
    }

    fn make(
        &self,
        parent: INodeNo,
        name: &OsStr,
        owner: Owner,
        new: NewFile<'_>,
        reply: ReplyEntry,
    ) {
        match Inode::of(parent) {
            Inode::Replicated(parent) => self.on_files(reply, |files| {
                let ino = files.create(
                    (parent, name.as_bytes()),
                    new.mode,
                    (owner.uid, owner.gid),
                    new.target.as_os_str().as_bytes(),
                )?;
                entry(files, ino)
            }),
            Inode::Local(parent) => self.on_local(reply, |local| {
                localized(local.make(parent, name, owner, new)?)
            }),
        }
    }

    fn remove(
        &self,
        parent: INodeNo,
        name: &OsStr,
        remove: fn(PathBuf) -> io::Result<()>,
        reply: ReplyEmpty,
    ) {
        match Inode::of(parent) {
            Inode::Replicated(parent) => self.on_files(reply, |files| {
                files.remove(self.movable(files, parent, name)?)
            }),
            Inode::Local(parent) => {
                self.on_local(reply, |local| local.remove(parent, name, remove))
            }
        }
    }

    /// Fails for the top of a local directory, as for a mount point, and for its ancestors.
    fn movable<'a>(&self, files: &Files, parent: u64, name: &'a OsStr) -> io::Result<Place<'a>> {
        let place = (parent, name.as_bytes());
        match files.find(place)? {
            Some(ino) if self.served()?.pinned.contains(&ino) => Err(nix::Error::EBUSY.into()),
            _ => Ok(place),
        }
    }

    fn look_up(&self, parent: u64, name: &OsStr) -> Result<Entry> {
        let Served { queue, covered, .. } = self.served()?;
        queue.with(|files| match files.find((parent, name.as_bytes()))? {
            Some(ino) => match covered.get(&ino) {
                Some(number) => localized(lock(&self.local).attributes(*number)?),
                None => Ok(entry(files, ino)?),
            },
            None => Ok(absent()),
        })
    }

    fn list(&self, inode: INodeNo) -> Result<Entries> {
        let mut entries =
            Vec::from([".", ".."].map(|name| (name.into(), inode, FileType::Directory)));
        match Inode::of(inode) {
            Inode::Replicated(parent) => self.served()?.queue.with(|files| {
                entries[1].1 = INodeNo(files.node(parent)?.parent);
                for (name, ino) in files.replica.tree.children(parent) {
                    entries.push((
                        OsStr::from_bytes(name).into(),
                        INodeNo(ino),
                        kind(files.node(ino)?),
                    ));
                }
                io::Result::Ok(())
            })?,
            Inode::Local(number) => entries.extend(lock(&self.local).list(number)?),
        }
        Ok(entries)
    }

    /// Reads without the lock, since the disk may be slow.
    fn read_replicated(&self, ino: u64, offset: u64, length: u32, reply: ReplyData) {
        let available = |files: &Files| {
            files
                .replica
                .tree
                .size(ino)
                .saturating_sub(offset)
                .min(length.into())
        };
        let reading = self.with_files(|files| {
            let length = available(files);
            files.replica.contents.begin_read(ino, offset, length)
        });
        match reading.flatten().and_then(Reading::run) {
            Ok(data) => reply.data(&data),
            // Only a read under the lock can tell damage from a write in between.
            Err(_) => self.on_files(reply, |files| {
                let length = available(files);
                files.replica.contents.read(ino, offset, length)
            }),
        }
    }

    fn sync(&self, request: &Request, ino: u64, reply: ReplyEmpty) {
        self.on_files(reply, |files| {
            files.sync(ino, Writer::Thread(request.pid()));
            Ok(())
        });
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // A batch exceeds its limit by one write of each writer. The defaults work too.
        let _ = config.set_max_write(128 << 10);
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        let _ = config.add_capabilities(InitFlags::FUSE_CACHE_SYMLINKS);
        // The parts of a large direct write have to arrive in order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match Inode::of(parent) {
            Inode::Replicated(parent) => reply.send(self.look_up(parent, name)),
            Inode::Local(parent) => {
                self.on_local(reply, |local| localized(local.look_up(parent, name)?))
            }
        }
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => _ = self.with_files(|files| files.forget(ino, lookups)),
            Inode::Local(number) if self.covered_by(number).is_some() => {}
            Inode::Local(number) => lock(&self.local).forget(number, lookups),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => {
                self.on_files(reply, |files| Ok(attributes(ino, files.node(ino)?)))
            }
            Inode::Local(number) => {
                self.on_local(reply, |local| localized(local.attributes(number)?))
            }
        }
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let set_access = |it: &mut Attributes| {
            it.mode = (changes.mode).map_or(it.mode, |mode| it.kind() | u32::from(mode.bits()));
            it.uid = changes.uid.unwrap_or(it.uid);
            it.gid = changes.gid.unwrap_or(it.gid);
        };
        match Inode::of(inode) {
            Inode::Replicated(ino) => self.on_files(reply, |files| {
                if let Some(size) = changes.size {
                    files.resize(ino, size, Writer::Thread(request.pid()))?;
                }
                files.update(ino, |it| {
                    set_access(it);
                    it.mtime = match changes.mtime {
                        Some(TimeOrNow::SpecificTime(time)) => nanoseconds(time),
                        Some(TimeOrNow::Now) => now(),
                        None => it.mtime,
                    };
                })?;
                Ok(attributes(ino, files.node(ino)?))
            }),
            Inode::Local(number) => {
                let file = handle.and_then(|handle| self.local_files.get(handle).ok());
                let changed = lock(&self.local).change(number, file.as_deref(), &changes);
                let found = changed.and_then(|()| localized(lock(&self.local).attributes(number)?));
                match (found, self.covered_by(number)) {
                    // A successor creates its own directory like the covered one.
                    (Ok(found), Some(ino)) => {
                        self.on_files(reply, |files| files.update(ino, set_access).map(|()| found))
                    }
                    (found, _) => reply.send(found),
                }
            }
        }
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => self.read_replicated(ino, 0, libc::PATH_MAX as u32, reply),
            Inode::Local(number) => self.on_local(reply, |local| {
                Ok(local.read_link(number)?.into_os_string().into_vec())
            }),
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
        if device != 0 {
            return reply.error(Errno::EPERM);
        }
        self.make(parent, name, owner, NewFile::node(kind, mode, 0), reply);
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
        self.make(parent, name, owner, NewFile::directory(mode), reply);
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
        self.make(parent, name, owner, NewFile::symlink(target), reply);
    }

    fn link(&self, _: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match (Inode::of(inode), Inode::of(parent)) {
            (Inode::Replicated(ino), Inode::Replicated(parent)) => self.on_files(reply, |files| {
                files.link(ino, (parent, name.as_bytes()))?;
                entry(files, ino)
            }),
            (Inode::Local(number), Inode::Local(parent)) => {
                self.on_local(reply, |local| localized(local.link(number, parent, name)?))
            }
            _ => reply.error(Errno::EXDEV),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(parent, name, fs::remove_file, reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(parent, name, fs::remove_dir, reply);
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
        // The kernel has checked RENAME_NOREPLACE.
        let is_plain = RenameFlags::RENAME_NOREPLACE.contains(flags);
        let is_exchange = flags == RenameFlags::RENAME_EXCHANGE;
        match (Inode::of(parent), Inode::of(new_parent)) {
            (Inode::Replicated(from), Inode::Replicated(to)) if is_plain || is_exchange => self
                .on_files(reply, |files| {
                    files.rename(
                        self.movable(files, from, name)?,
                        self.movable(files, to, new_name)?,
                        is_exchange,
                    )
                }),
            _ if !is_plain => reply.error(Errno::EINVAL),
            (Inode::Local(from), Inode::Local(to)) => {
                self.on_local(reply, |local| local.rename((from, name), (to, new_name)))
            }
            _ => reply.error(Errno::EXDEV),
        }
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        (self.opened)(request.pid());
        let mode = libc::S_IFREG | u32::from(mode.bits());
        match Inode::of(parent) {
            Inode::Replicated(parent) => self.on_files(reply, |files| {
                let ino =
                    files.create((parent, name.as_bytes()), mode, (owner.uid, owner.gid), b"")?;
                let entry = entry(files, ino)?;
                files.writers += 1;
                // A new file has version 1, so it counts as written.
                Ok((entry, opened(FileHandle(0))))
            }),
            Inode::Local(parent) => self.on_local(reply, |local| {
                let (found, file) =
                    local.create(parent, name, owner, mode, libc::O_RDWR | libc::O_EXCL)?;
                Ok((localized(found)?, opened(self.local_files.insert(file))))
            }),
        }
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        OpenFlags(flags): OpenFlags,
        _: bool,
        reply: ReplyOpen,
    ) {
        (self.opened)(request.pid());
        match Inode::of(inode) {
            Inode::Replicated(_) if flags & libc::O_ACCMODE == libc::O_RDONLY => {
                reply.send(Ok(opened(READ_ONLY)))
            }
            Inode::Replicated(ino) => self.on_files(reply, |files| {
                let version = files.node(ino)?.version;
                files.writers += 1;
                Ok(opened(FileHandle(version)))
            }),
            Inode::Local(number) => self.on_local(reply, |local| {
                Ok(opened(self.local_files.insert(local.open(number, flags)?)))
            }),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => self.read_replicated(ino, offset, length, reply),
            Inode::Local(_) => self.on_local_file(handle, reply, |file| {
                local::read(file, offset, length as usize)
            }),
        }
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let writer = if flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            Writer::Mapping
        } else {
            Writer::Thread(request.pid())
        };
        match Inode::of(inode) {
            Inode::Replicated(ino) => {
                self.on_files(reply, |files| files.write(ino, offset, data, writer))
            }
            Inode::Local(_) => self.on_local_file(handle, reply, |file| {
                file.write_all_at(data, offset).map(|()| data.len())
            }),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        match Inode::of(inode) {
            _ if !mode.is_empty() => reply.error(Errno::EOPNOTSUPP),
            Inode::Replicated(ino) => {
                self.on_files(reply, |files| files.allocate(ino, offset, length))
            }
            Inode::Local(_) => self.on_local_file(handle, reply, |file| {
                Ok(nix::fcntl::posix_fallocate(file, offset as _, length as _)?)
            }),
        }
    }

    fn fsync(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: bool,
        reply: ReplyEmpty,
    ) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => self.sync(request, ino, reply),
            Inode::Local(_) => self.on_local_file(handle, reply, File::sync_all),
        }
    }

    // `close` waits for this request, but not for `release`.
    fn flush(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        reply: ReplyEmpty,
    ) {
        match Inode::of(inode) {
            Inode::Replicated(ino) if handle != READ_ONLY => {
                self.on_files(reply, |files| files.close(ino, handle.0))
            }
            _ => reply.ok(),
        }
    }

    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        match Inode::of(inode) {
            Inode::Replicated(_) if handle == READ_ONLY => {}
            Inode::Replicated(ino) => _ = self.with_files(|files| files.release(ino)),
            Inode::Local(_) => _ = self.local_files.remove(handle),
        }
        reply.ok();
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.listings.open(reply);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        self.listings
            .read(handle, offset, reply, || self.list(inode));
    }

    fn fsyncdir(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        _: bool,
        reply: ReplyEmpty,
    ) {
        match Inode::of(inode) {
            Inode::Replicated(ino) => self.sync(request, ino, reply),
            Inode::Local(number) => {
                let directory = lock(&self.local).open(number, libc::O_RDONLY);
                reply.send(directory.and_then(|it| Ok(it.sync_all()?)));
            }
        }
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.release(handle, reply);
    }

    #[allow(clippy::unnecessary_cast, reason = "the types depend on the platform")]
    fn statfs(&self, _: &Request, inode: INodeNo, reply: ReplyStatfs) {
        const UNIT: u64 = 4096;
        let disk = match nix::sys::statvfs::fstatvfs(&lock(&self.local).root) {
            Ok(disk) => disk,
            Err(error) => return reply.error(local::errno(error)),
        };
        let bytes = |blocks| blocks as u64 * disk.fragment_size() as u64;
        let (total, free) = match Inode::of(inode) {
            Inode::Replicated(_) => self
                .with_files(|files| (files.quota, files.quota.saturating_sub(files.usage.bytes)))
                .unwrap_or_default(),
            Inode::Local(_) => (bytes(disk.blocks()), bytes(disk.blocks_free())),
        };
        let available = free.min(bytes(disk.blocks_available()));
        reply.statfs(
            total / UNIT,
            free / UNIT,
            available / UNIT,
            total / NAME_BYTES,
            free / NAME_BYTES,
            UNIT as u32,
            NAME_MAX as u32,
            UNIT as u32,
        );
    }
}
