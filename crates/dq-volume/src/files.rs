//! The holder's operations. Each changes the local copy, marks what it has changed, and says what its caller waits for.
//!
//! Permissions, locks, and the types of the files in a call are checked by the kernel.

use std::collections::BTreeMap;
use std::io::Result;

use libc::{S_IFDIR, S_IFIFO, S_IFLNK, S_IFMT, S_IFREG, S_IFSOCK, S_ISGID};
use nix::errno::Errno;

use crate::change::{Change, SIZE_MAX};
use crate::follower::Replica;
use crate::marks::Marks;
use crate::sqlite::{self, JOURNAL_HEADER_SIZE, Role};
use crate::tree::{Attributes, NAME_BYTES, NAME_MAX, Node, Usage, now};

/// A directory, and a name in it.
pub(crate) type Place<'a> = (u64, &'a [u8]);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Wait {
    #[default]
    Nothing,
    /// For room in the queue, after a change to this inode.
    Room(u64),
    /// Until the cluster has all changes so far.
    Barrier,
}

/// Where a write comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    Thread(u32),
    Mapping,
}

/// An open transaction of SQLite in a rollback mode. Its syncs only order writes, which batches do anyway.
struct Transaction {
    database: Option<u64>,
    /// The directory that SQLite is going to sync, and its thread.
    directory_sync: Option<(u64, Writer)>,
}

pub(crate) struct Files {
    pub(crate) replica: Replica,
    pub(crate) usage: Usage,
    pub(crate) quota: u64,
    /// The changes since the last batch was sealed.
    pub(crate) marks: Marks,
    /// How many batches have been sealed, and how many of them the cluster has.
    pub(crate) sealed: u64,
    pub(crate) stored: u64,
    pub(crate) wants_merge: bool,
    pub(crate) is_importing: bool,
    /// What the current operation has to wait for.
    pub(crate) wait: Wait,
    /// How many handles are open for writing.
    pub(crate) writers: usize,
    /// By the inode of the journal.
    transactions: BTreeMap<u64, Transaction>,
}

impl Files {
    pub(crate) fn new(mut replica: Replica, quota: u64) -> crate::Result<Files> {
        Ok(Files {
            usage: replica.tree.index()?,
            replica,
            quota,
            marks: Marks::default(),
            sealed: 0,
            stored: 0,
            wants_merge: false,
            is_importing: false,
            wait: Wait::Nothing,
            writers: 0,
            transactions: BTreeMap::new(),
        })
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.marks.weight() > 0 || self.wants_merge
    }

    pub(crate) fn node(&self, ino: u64) -> Result<&Node> {
        self.replica.tree.node(ino)
    }

    pub(crate) fn find(&self, (parent, name): Place<'_>) -> Result<Option<u64>> {
        if name.len() > NAME_MAX {
            return Err(Errno::ENAMETOOLONG.into());
        }
        Ok(self.replica.tree.child(parent, name))
    }

    /// Creates a file of any type. `target` is that of a symbolic link, and otherwise empty.
    pub(crate) fn create(
        &mut self,
        place: Place<'_>,
        mut mode: u32,
        (uid, mut gid): (u32, u32),
        target: &[u8],
    ) -> Result<u64> {
        if !matches!(
            mode & S_IFMT,
            S_IFREG | S_IFDIR | S_IFLNK | S_IFIFO | S_IFSOCK
        ) {
            return Err(Errno::EPERM.into());
        }
        let (ino, size, time) = (self.replica.tree.last + 1, target.len() as u64, now());
        self.check_vacant(place)?;
        self.check_quota(NAME_BYTES + size)?;
        let parent = self.node(place.0)?.attributes;
        if parent.mode & S_ISGID != 0 {
            gid = parent.gid;
            if mode & S_IFMT == S_IFDIR {
                mode |= S_ISGID;
            }
        }
        // The number is used up even if the write fails halfway.
        self.replica.tree.last = ino;
        if size > 0 {
            self.replica.contents.write(ino, 0, target)?;
            self.marks.write(ino, 0..size);
        }
        self.replica.tree.set(
            ino,
            Attributes {
                mode,
                uid,
                gid,
                size,
                mtime: time,
                ctime: time,
            },
        );
        self.replica.tree.node_mut(ino)?.version = 1;
        self.bind(&[(place, Some(ino))])?;
        Ok(ino)
    }

    pub(crate) fn link(&mut self, ino: u64, place: Place<'_>) -> Result<()> {
        self.check_vacant(place)?;
        self.check_quota(NAME_BYTES)?;
        if self.node(ino)?.links == 0 {
            return Err(Errno::ENOENT.into());
        }
        self.bind(&[(place, Some(ino))])?;
        self.wait = Wait::Barrier;
        Ok(())
    }

    pub(crate) fn remove(&mut self, place: Place<'_>) -> Result<()> {
        let ino = self.find(place)?.ok_or(Errno::ENOENT)?;
        self.check_empty(ino)?;
        let is_scratch = is_scratch(self.node(ino)?);
        self.bind(&[(place, None)])?;
        self.barrier_unless(is_scratch);
        Ok(())
    }

    pub(crate) fn rename(
        &mut self,
        from: Place<'_>,
        to: Place<'_>,
        is_exchange: bool,
    ) -> Result<()> {
        let (moved, replaced) = (self.find(from)?.ok_or(Errno::ENOENT)?, self.find(to)?);
        if replaced != Some(moved) {
            if let Some(replaced) = replaced.filter(|_| !is_exchange) {
                self.check_empty(replaced)?;
            }
            self.bind(&[(to, Some(moved)), (from, replaced.filter(|_| is_exchange))])?;
        }
        self.wait = Wait::Barrier;
        Ok(())
    }

    /// Changes attributes other than the type and the size.
    pub(crate) fn update(&mut self, ino: u64, change: impl FnOnce(&mut Attributes)) -> Result<()> {
        let attributes = &mut self.replica.tree.node_mut(ino)?.attributes;
        let before = *attributes;
        change(attributes);
        // Under root, SQLite sets the owner of its files whenever it opens them.
        if *attributes != before {
            self.touch(ino)?;
        }
        Ok(())
    }

    pub(crate) fn resize(&mut self, ino: u64, size: u64, writer: Writer) -> Result<()> {
        self.check_size(ino, size)?;
        if size < self.replica.tree.size(ino) {
            self.replica.contents.truncate(ino, size)?;
            if self.node(ino)?.links > 0 {
                self.marks.truncate(ino, size);
            }
        }
        self.modify(ino, size)?;
        self.watch_journal(ino, writer)
    }

    /// Reserves room in the quota and on the local disk, and extends the file.
    pub(crate) fn allocate(&mut self, ino: u64, offset: u64, length: u64) -> Result<()> {
        let size = offset
            .saturating_add(length)
            .max(self.replica.tree.size(ino));
        self.check_size(ino, size)?;
        self.replica.contents.allocate(ino, offset, length)?;
        self.modify(ino, size)
    }

    /// Writes without regard to SQLite. The count is short if the local disk fills up.
    pub(crate) fn put(&mut self, ino: u64, offset: u64, data: &[u8]) -> Result<usize> {
        self.check_size(ino, offset.saturating_add(data.len() as u64))?;
        let count = self.replica.contents.write_some(ino, offset, data)?;
        let end = offset + count as u64;
        if self.node(ino)?.links > 0 {
            self.marks.write(ino, offset..end);
        }
        self.modify(ino, end.max(self.replica.tree.size(ino)))?;
        Ok(count)
    }

    pub(crate) fn write(
        &mut self,
        ino: u64,
        offset: u64,
        data: &[u8],
        writer: Writer,
    ) -> Result<usize> {
        let role = self.node(ino)?.role;
        if (role, writer) == (Role::WalIndex, Writer::Mapping) {
            self.replica.contents.write(ino, offset, data)?;
            return Ok(data.len());
        }
        let count = self.put(ino, offset, data)?;
        // The kernel ignores the count when it writes a mapping back.
        if count < data.len() && writer == Writer::Mapping {
            return Err(Errno::ENOSPC.into());
        }
        if role == Role::Wal {
            // SQLite shows a commit to other connections only after this write has returned.
            let Replica { tree, contents } = &mut self.replica;
            let read = |offset, length| contents.read(ino, offset, length);
            if sqlite::ends_in_commit(offset + count as u64, tree.size(ino), read)? {
                self.wait = Wait::Barrier;
            }
        } else if offset < JOURNAL_HEADER_SIZE {
            self.watch_journal(ino, writer)?;
        }
        Ok(count)
    }

    /// Syncs a file or a directory.
    pub(crate) fn sync(&mut self, ino: u64, writer: Writer) {
        let only_orders = self.transactions.iter_mut().any(|(journal, open)| {
            *journal == ino
                || open.database == Some(ino)
                || open
                    .directory_sync
                    .take_if(|it| *it == (ino, writer))
                    .is_some()
        });
        self.barrier_unless(only_orders);
    }

    /// Closes a writable descriptor, which was opened at this version. Any write since then counts, because the kernel
    /// writes a mapping back through a descriptor of its choice. A child process closes all that it inherits, so a file
    /// whose changes are replicated must not wait for those of others.
    pub(crate) fn close(&mut self, ino: u64, version: u64) -> Result<()> {
        let node = self.node(ino)?;
        self.barrier_unless(
            node.version == version
                || node.batch <= self.stored
                || is_scratch(node)
                || self.transactions.contains_key(&ino),
        );
        Ok(())
    }

    /// Notes that the last copy of a writable descriptor is gone, perhaps because its process was killed.
    pub(crate) fn release(&mut self, ino: u64) {
        self.transactions.remove(&ino);
        self.writers = self.writers.saturating_sub(1);
    }

    /// Drops references of the kernel, and the inode if nothing refers to it any more.
    pub(crate) fn forget(&mut self, ino: u64, lookups: u64) {
        if let Ok(node) = self.replica.tree.node_mut(ino) {
            node.lookups = node.lookups.saturating_sub(lookups);
            if node.lookups == 0 && node.links == 0 {
                // The next start deletes a file that is left over.
                let _ = self.replica.apply(&Change::Remove { ino });
            }
        }
    }

    /// Notices the start and the end of a transaction, if this is a journal.
    fn watch_journal(&mut self, ino: u64, writer: Writer) -> Result<()> {
        let &Node {
            role: Role::Journal { database },
            parent,
            ..
        } = self.node(ino)?
        else {
            return Ok(());
        };
        if sqlite::is_open_journal(&self.replica.contents.read(ino, 0, JOURNAL_HEADER_SIZE)?) {
            let directory_sync = Some((parent, writer));
            self.transactions.entry(ino).or_insert(Transaction {
                database,
                directory_sync,
            });
        } else {
            self.transactions.remove(&ino);
            self.wait = Wait::Barrier;
        }
        Ok(())
    }

    /// Makes each name refer to an inode or to nothing. Links are added first, so that a moved file always has one.
    fn bind(&mut self, bindings: &[(Place<'_>, Option<u64>)]) -> Result<()> {
        for &((parent, name), new) in bindings {
            let Some(ino) = new else { continue };
            let tree = &mut self.replica.tree;
            let role = Role::of(tree, parent, name);
            let node = tree.node_mut(ino)?;
            node.add_link(parent, role);
            self.usage.bytes += node.bytes_of_link();
            if node.attributes.is_directory() {
                tree.node_mut(parent)?.subdirectories += 1;
            } else {
                self.usage.files += 1;
            }
            self.touch(ino)?;
        }
        for &((parent, name), new) in bindings {
            if let Some(old) = self.replica.tree.bind(parent, name, new) {
                self.drop_link(parent, old)?;
            }
            self.marks.entry(parent, name);
            self.modify(parent, 0)?;
        }
        Ok(())
    }

    fn drop_link(&mut self, parent: u64, ino: u64) -> Result<()> {
        self.touch(ino)?;
        let node = self.replica.tree.node_mut(ino)?;
        self.usage.bytes -= node.bytes_of_link();
        node.links -= 1;
        if node.links == 0 {
            self.marks.truncate(ino, 0);
            self.transactions.remove(&ino);
        }
        if node.attributes.is_directory() {
            self.replica.tree.node_mut(parent)?.subdirectories -= 1;
        } else {
            self.usage.files -= 1;
        }
        self.forget(ino, 0);
        Ok(())
    }

    /// Records a change of the content, which now has this size.
    fn modify(&mut self, ino: u64, size: u64) -> Result<()> {
        self.touch(ino)?;
        let node = self.replica.tree.node_mut(ino)?;
        if node.links > 0 {
            self.usage.bytes = self.usage.bytes - node.attributes.size + size;
        }
        node.attributes.size = size;
        node.attributes.mtime = node.attributes.ctime;
        node.version += 1;
        Ok(())
    }

    /// Records a change of the inode. A file without a name is not replicated, since it would not survive a crash.
    fn touch(&mut self, ino: u64) -> Result<()> {
        let node = self.replica.tree.node_mut(ino)?;
        node.attributes.ctime = now();
        if node.links > 0 {
            self.marks.inode(ino);
            node.batch = self.sealed + 1;
            if self.wait == Wait::Nothing {
                self.wait = Wait::Room(ino);
            }
        }
        Ok(())
    }

    fn barrier_unless(&mut self, is_needless: bool) {
        if !is_needless {
            self.wait = Wait::Barrier;
        }
    }

    fn check_vacant(&self, place: Place<'_>) -> Result<()> {
        require(self.find(place)?.is_none(), Errno::EEXIST)
    }

    fn check_empty(&self, ino: u64) -> Result<()> {
        require(!self.replica.tree.has_children(ino), Errno::ENOTEMPTY)
    }

    fn check_size(&self, ino: u64, size: u64) -> Result<()> {
        self.check_quota(size.saturating_sub(self.node(ino)?.attributes.size))?;
        require(size <= SIZE_MAX, Errno::EFBIG)
    }

    fn check_quota(&self, more: u64) -> Result<()> {
        require(
            more <= self.quota.saturating_sub(self.usage.bytes),
            Errno::ENOSPC,
        )
    }
}

/// Returns whether a successor has no use for a file. Even a connection that only reads creates and deletes an empty WAL
/// and its index, and must not wait for the cluster.
fn is_scratch(node: &Node) -> bool {
    node.links == 0
        || node.role == Role::WalIndex
        || node.role == Role::Wal && node.attributes.size == 0
}

fn require(condition: bool, otherwise: Errno) -> Result<()> {
    condition.then_some(()).ok_or(otherwise.into())
}
