//! Makes the databases use the pages that a checkpoint has stored, so that their copies in memory are freed.
//!
//! Otherwise the memory would stay full of whichever pages came first, whereas the kernel's cache keeps those in use. A
//! version that is missed here only keeps its pages until the next checkpoint.

use bytes::Bytes;
use dq_vfs::Version;

use super::apply::Databases;
use crate::node::{Output, Replica};

/// A version of a database, and the same content in the page file.
#[derive(Debug, Clone)]
pub struct Relocation {
    /// The database's name.
    pub name: Bytes,
    /// The version of which the checkpoint was taken.
    pub original: Version,
    /// The version in the checkpoint.
    pub stored: Version,
}

impl Relocation {
    /// Pairs the databases with their stored versions, leaving out those that had no page to store.
    pub fn between(databases: Databases, stored: Databases) -> Vec<Relocation> {
        let pairs = databases.into_iter().zip(stored);
        let all = pairs.map(|((name, original), (_, stored))| Relocation {
            name,
            original,
            stored,
        });
        all.filter(|it| !it.original.is_same(&it.stored)).collect()
    }
}

impl Replica {
    pub(crate) fn relocate(&mut self, relocations: Vec<Relocation>) {
        self.databases.snapshots.pages_stored();
        for Relocation {
            name,
            original,
            stored,
        } in relocations
        {
            let leader = self.leadership.leader.as_mut();
            if let Some(head) = leader.and_then(|leader| leader.heads.get_mut(&name)) {
                head.version.relocate(&original, &stored);
            }
            if let Some(database) = self.databases.by_name.get_mut(&name) {
                database.committed.relocate(&original, &stored);
                let committed = database.committed.clone();
                self.out.push_back(Output::Applied(name, committed));
            }
        }
    }
}
