//! Names and attributes, which are kept in memory.

use std::collections::{BTreeMap, HashMap};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use libc::{S_IFDIR, S_IFMT};
use nix::errno::Errno;

use crate::sqlite::Role;
use crate::{Error, Result};

pub(crate) const ROOT: u64 = 1;
pub(crate) const NAME_MAX: usize = 255;
/// What a name counts against the quota, which thereby limits the number of files too.
pub(crate) const NAME_BYTES: u64 = 1024;

pub(crate) type Name = Box<[u8]>;

/// How much a volume holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// What counts against the quota.
    pub bytes: u64,
    /// The number of names, without those of directories.
    pub files: u64,
}

/// The replicated part of an inode. Times are in nanoseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) size: u64,
    pub(crate) mtime: i64,
    pub(crate) ctime: i64,
}

impl Attributes {
    /// Returns those of an empty file that is otherwise like a real one.
    pub(crate) fn like(path: &Path, metadata: &Metadata) -> Attributes {
        Attributes {
            mode: crate::seal::unsealed(path, metadata.mode()),
            uid: metadata.uid(),
            gid: metadata.gid(),
            size: 0,
            mtime: metadata.modified().map_or(0, nanoseconds),
            ctime: now(),
        }
    }

    pub(crate) fn kind(&self) -> u32 {
        self.mode & S_IFMT
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind() == S_IFDIR
    }
}

/// An inode. A standby maintains only its attributes, and [`Tree::index`] derives the rest.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) attributes: Attributes,
    /// The number of its names.
    pub(crate) links: u32,
    pub(crate) subdirectories: u32,
    /// The directory of its latest name.
    pub(crate) parent: u64,
    pub(crate) role: Role,
    /// The kernel's references, which keep a deleted file alive.
    pub(crate) lookups: u64,
    /// Counts the changes of its content.
    pub(crate) version: u64,
    /// The number of the batch that carries its latest change.
    pub(crate) batch: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Tree {
    pub(crate) nodes: HashMap<u64, Node>,
    /// Without empty directories.
    entries: HashMap<u64, BTreeMap<Name, u64>>,
    /// The highest inode number so far.
    pub(crate) last: u64,
}

impl Tree {
    pub(crate) fn node(&self, ino: u64) -> io::Result<&Node> {
        self.nodes.get(&ino).ok_or(Errno::ENOENT.into())
    }

    pub(crate) fn node_mut(&mut self, ino: u64) -> io::Result<&mut Node> {
        self.nodes.get_mut(&ino).ok_or(Errno::ENOENT.into())
    }

    /// Returns 0 if there is no such inode.
    pub(crate) fn size(&self, ino: u64) -> u64 {
        self.node(ino).map_or(0, |node| node.attributes.size)
    }

    pub(crate) fn set(&mut self, ino: u64, attributes: Attributes) {
        self.last = self.last.max(ino);
        self.nodes.entry(ino).or_default().attributes = attributes;
    }

    pub(crate) fn child(&self, parent: u64, name: &[u8]) -> Option<u64> {
        self.entries.get(&parent)?.get(name).copied()
    }

    pub(crate) fn children(&self, parent: u64) -> impl Iterator<Item = (&Name, u64)> {
        let entries = self.entries.get(&parent).into_iter().flatten();
        entries.map(|(name, ino)| (name, *ino))
    }

    pub(crate) fn has_children(&self, parent: u64) -> bool {
        self.entries.contains_key(&parent)
    }

    /// Makes a name refer to an inode or to nothing, and returns what it referred to.
    pub(crate) fn bind(&mut self, parent: u64, name: &[u8], ino: Option<u64>) -> Option<u64> {
        let entries = self.entries.entry(parent).or_default();
        let old = match ino {
            Some(ino) => entries.insert(name.into(), ino),
            None => entries.remove(name),
        };
        if entries.is_empty() {
            self.entries.remove(&parent);
        }
        old
    }

    /// Returns the parent, name and inode of all entries of an indexed tree. A directory precedes its contents.
    pub(crate) fn walk(&self) -> Vec<(u64, Name, u64)> {
        let (mut found, mut pending) = (Vec::new(), vec![ROOT]);
        while let Some(parent) = pending.pop() {
            for (name, ino) in self.children(parent) {
                found.push((parent, name.clone(), ino));
                pending.push(ino);
            }
        }
        found
    }

    /// Checks that what was read from the database is a tree with harmless names, and counts its links.
    pub(crate) fn index(&mut self) -> Result<Usage> {
        match self.nodes.get_mut(&ROOT) {
            Some(root) if root.attributes.is_directory() => (root.links, root.parent) = (1, ROOT),
            _ => return Err(Error::corrupt("it has no root directory")),
        }
        let (mut usage, mut pending) = (Usage::default(), vec![ROOT]);
        while let Some(parent) = pending.pop() {
            let before = pending.len();
            for (name, &ino) in self.entries.get(&parent).into_iter().flatten() {
                let refuse =
                    |why| Err(Error::corrupt(format!("\"{}\" {why}", name.escape_ascii())));
                if !is_valid(name) {
                    return refuse("is not a file name");
                }
                let role = Role::of(self, parent, name);
                let Some(node) = self.nodes.get_mut(&ino) else {
                    return refuse("has no inode");
                };
                node.add_link(parent, role);
                if node.attributes.is_directory() {
                    if node.links > 1 {
                        return refuse("is a second name of a directory");
                    }
                    pending.push(ino);
                } else if self.entries.contains_key(&ino) {
                    return refuse("has entries, but is not a directory");
                } else {
                    usage.files += 1;
                }
                usage.bytes += node.bytes_of_link();
                if i64::try_from(usage.bytes).is_err() {
                    return refuse("is too large");
                }
            }
            self.node_mut(parent)?.subdirectories = (pending.len() - before) as u32;
        }
        if self
            .entries
            .keys()
            .any(|parent| !self.nodes.contains_key(parent))
        {
            return Err(Error::corrupt("a directory has no inode"));
        }
        Ok(usage)
    }
}

impl Node {
    pub(crate) fn add_link(&mut self, parent: u64, role: Role) {
        self.links += 1;
        self.parent = parent;
        // SQLite may still write a WAL or a journal that has got another name.
        if role != Role::Plain || self.role == Role::WalIndex {
            self.role = role;
        }
    }

    /// Returns how much of the quota the removal of one name would free.
    pub(crate) fn bytes_of_link(&self) -> u64 {
        NAME_BYTES
            + if self.links == 1 {
                self.attributes.size
            } else {
                0
            }
    }
}

fn is_valid(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && name.len() <= NAME_MAX
        && !name.contains(&b'/')
        && !name.contains(&0)
}

pub(crate) fn now() -> i64 {
    nanoseconds(SystemTime::now())
}

/// Saturates at the years 1677 and 2262.
pub(crate) fn nanoseconds(time: SystemTime) -> i64 {
    let count = |duration: Duration| duration.as_nanos().try_into().unwrap_or(i64::MAX);
    time.duration_since(UNIX_EPOCH)
        .map_or_else(|before| -count(before.duration()), count)
}

pub(crate) fn system_time(nanoseconds: i64) -> SystemTime {
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    if nanoseconds < 0 {
        UNIX_EPOCH - distance
    } else {
        UNIX_EPOCH + distance
    }
}
