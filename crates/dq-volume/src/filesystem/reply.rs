//! Inode numbers, attributes and handles, as the kernel sees and caches them.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use dq_mount::reply::{Entry, Opened};
use fuser::{FileAttr, FileHandle, FileType, FopenFlags, INodeNo};
use nix::unistd::{getegid, geteuid};

use crate::files::Files;
use crate::tree::{Node, system_time};

pub(super) type Result<T> = std::result::Result<T, fuser::Errno>;

/// The handle of a replicated file that is not open for writing.
pub(super) const READ_ONLY: FileHandle = FileHandle(u64::MAX);

const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// A local directory may be a share, where others delete and replace files.
const LOCAL_LIFETIME: Duration = Duration::from_secs(1);

/// The bit that is set in the inode numbers of local files. Numbers stay exact in JavaScript.
const LOCAL: u64 = 1 << 52;

static USER: LazyLock<(u32, u32)> = LazyLock::new(|| (geteuid().as_raw(), getegid().as_raw()));

pub(super) enum Inode {
    Replicated(u64),
    Local(u64),
}

impl Inode {
    pub(super) fn of(INodeNo(number): INodeNo) -> Inode {
        match number & LOCAL {
            0 => Inode::Replicated(number),
            _ => Inode::Local(number & !LOCAL),
        }
    }
}

/// Gives a local file its inode number in this mount.
pub(super) fn localized(found: FileAttr) -> Result<Entry> {
    let ino = INodeNo(LOCAL | dq_mount::local::number(found.ino)?);
    Ok(Entry::new(FileAttr { ino, ..found }, LOCAL_LIFETIME))
}

/// Returns the attributes for a reply that gives the kernel a reference.
pub(super) fn entry(files: &mut Files, ino: u64) -> io::Result<Entry> {
    let node = files.replica.tree.node_mut(ino)?;
    node.lookups += 1;
    Ok(attributes(ino, node))
}

/// Unlike ENOENT, this is cached. SQLite looks for a journal in every transaction.
pub(super) fn absent() -> Entry {
    attributes(0, &Node::default())
}

pub(super) fn attributes(ino: u64, node: &Node) -> Entry {
    let stored = &node.attributes;
    // Without root, the mount has a single user, whose id may be another on each machine.
    let (uid, gid) = if USER.0 == 0 || USER.0 == stored.uid {
        (stored.uid, stored.gid)
    } else {
        *USER
    };
    let dots = if stored.is_directory() {
        node.links + node.subdirectories
    } else {
        0
    };
    let attributes = FileAttr {
        ino: INodeNo(ino),
        size: stored.size,
        blocks: stored.size.div_ceil(512),
        atime: system_time(stored.mtime),
        mtime: system_time(stored.mtime),
        ctime: system_time(stored.ctime),
        crtime: UNIX_EPOCH,
        kind: kind(node),
        perm: (stored.mode & 0o7777) as u16,
        nlink: node.links + dots,
        uid,
        gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    };
    Entry::new(attributes, LIFETIME)
}

pub(super) fn kind(node: &Node) -> FileType {
    match node.attributes.kind() {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFSOCK => FileType::Socket,
        _ => FileType::RegularFile,
    }
}

pub(super) fn opened(handle: FileHandle) -> Opened {
    let mut flags = FopenFlags::FOPEN_KEEP_CACHE;
    flags.set(FopenFlags::FOPEN_NOFLUSH, handle == READ_ONLY);
    (handle, flags)
}
