//! What a program sees that archives the directory. It would save a database's link, whose target is in no listing.
//!
//! A few well-known tools see regular files instead of links. All others also find the directory `.dq-copy`, which has a
//! snapshot of each database, so their archive always has the data.
//!
//! The link in such an archive should lead to that snapshot. So once a thread has opened a snapshot, the next link of that
//! database that it reads does. That may be SQLite's doing after all, so for this thread the snapshot's name is then a
//! link to a view, until it lists `.dq-copy` again.

use std::collections::VecDeque;
use std::fs;

use crate::inode::{Node, Part, ViewId};

pub(crate) const COPIES: &str = ".dq-copy";

/// The directory of a view that does not exist otherwise.
pub(crate) const COPIES_NODE: Node = Node::Replicated(ViewId::top(0), Part::Directory);

const COPIERS: [&str; 8] = [
    "cp", "mv", "tar", "bsdtar", "cpio", "rsync", "restic", "borg",
];

/// The mount does not learn when a thread ends, so it forgets the oldest.
const VISITS_MAX: usize = 1 << 12;

pub(crate) fn is_copier(thread: u32) -> bool {
    fs::read_to_string(format!("/proc/{thread}/comm"))
        .is_ok_and(|name| COPIERS.contains(&name.trim_end()))
}

/// A thread, and the number of a database.
pub(crate) type Visit = (u32, usize);

/// The threads that have opened a snapshot in [`COPIES`], and whether each has since been given a link to it.
#[derive(Default)]
pub(crate) struct Archivers(VecDeque<(Visit, bool)>);

impl Archivers {
    pub(crate) fn note_listing(&mut self, thread: u32) {
        self.0.retain(|((other, _), _)| *other != thread);
    }

    pub(crate) fn note_open(&mut self, visit: Visit) {
        if self.0.len() == VISITS_MAX {
            self.0.pop_front();
        }
        // All threads outside this PID namespace have the id 0.
        if visit.0 != 0 {
            self.0.retain(|(other, _)| *other != visit);
            self.0.push_back((visit, false));
        }
    }

    /// Returns whether the link that a thread reads now leads to the snapshot.
    pub(crate) fn take_link(&mut self, visit: Visit) -> bool {
        let due = self.0.iter_mut().find(|it| **it == (visit, false));
        due.map(|(_, has_link)| *has_link = true).is_some()
    }

    pub(crate) fn has_link(&self, visit: Visit) -> bool {
        self.0.contains(&(visit, true))
    }
}
