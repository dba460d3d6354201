//! Inode numbers. Every `stat` of a database creates a view, so the number alone says what an inode is.

use fuser::{Errno, INodeNo};

/// The start of the name of a view's directory.
pub(crate) const VIEW_PREFIX: &str = ".dq-";
const KIND_BITS: u32 = 3;
pub(crate) const DATABASE_BITS: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Node {
    /// A file of the directory underneath.
    Local(u64),
    Replicated(ViewId, Part),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ViewId {
    /// Zero for the link in the top directory.
    pub(crate) serial: u64,
    pub(crate) database: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Link = 2,
    Directory = 3,
    Database = 4,
    Wal = 5,
    Index = 6,
    Journal = 7,
}

impl Part {
    /// Splits a file name into that of its database and what its suffix stands for.
    pub(crate) fn of(name: &str) -> (&str, Part) {
        match name.rsplit_once('-') {
            Some((database, "wal")) => (database, Part::Wal),
            Some((database, "shm")) => (database, Part::Index),
            Some((database, "journal")) => (database, Part::Journal),
            _ => (name, Part::Database),
        }
    }
}

impl ViewId {
    pub(crate) const fn top(database: usize) -> ViewId {
        ViewId {
            serial: 0,
            database,
        }
    }

    pub(crate) fn directory_name(self) -> String {
        format!("{VIEW_PREFIX}{:x}", self.number())
    }

    pub(crate) fn from_directory_name(name: &str) -> Option<ViewId> {
        u64::from_str_radix(name.strip_prefix(VIEW_PREFIX)?, 16)
            .ok()
            .map(ViewId::from_number)
    }

    pub(crate) fn inode(self, part: Part) -> INodeNo {
        INodeNo(self.number() << KIND_BITS | part as u64)
    }

    fn number(self) -> u64 {
        self.serial << DATABASE_BITS | self.database as u64
    }

    fn from_number(number: u64) -> ViewId {
        ViewId {
            serial: number >> DATABASE_BITS,
            database: (number % (1 << DATABASE_BITS)) as usize,
        }
    }
}

impl Node {
    pub(crate) const ROOT: Node = Node::Local(0);

    pub(crate) fn of(INodeNo(inode): INodeNo) -> Node {
        let part = match inode % (1 << KIND_BITS) {
            2 => Part::Link,
            3 => Part::Directory,
            4 => Part::Database,
            5 => Part::Wal,
            6 => Part::Index,
            7 => Part::Journal,
            _ => return Node::Local(inode >> KIND_BITS),
        };
        Node::Replicated(ViewId::from_number(inode >> KIND_BITS), part)
    }

    /// The number of a local file, for the operations that only those support.
    pub(crate) fn local(self) -> Result<u64, Errno> {
        match self {
            Node::Local(number) => Ok(number),
            Node::Replicated(..) => Err(Errno::EPERM),
        }
    }

    pub(crate) fn inode(self) -> INodeNo {
        match self {
            Node::Local(number) => INodeNo(number << KIND_BITS | 1),
            Node::Replicated(view, part) => view.inode(part),
        }
    }
}
