//! What the kernel's file handles stand for, in this mount and in that of `dq-volume`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use dq_os::lock;
use fuser::{Errno, FileHandle, FopenFlags, ReplyDirectory, ReplyEmpty, ReplyOpen};

use crate::Result;
use crate::local::Entries;

pub struct Handles<T>(Mutex<HashMap<FileHandle, T>>);

impl<T> Default for Handles<T> {
    fn default() -> Handles<T> {
        Handles(Mutex::default())
    }
}

impl<T: Clone> Handles<T> {
    pub fn insert(&self, value: T) -> FileHandle {
        let id = new_id();
        self.set(id, value);
        id
    }

    pub(crate) fn set(&self, id: FileHandle, value: T) {
        lock(&self.0).insert(id, value);
    }

    pub fn get(&self, id: FileHandle) -> Result<T> {
        lock(&self.0).get(&id).cloned().ok_or(Errno::EBADF)
    }

    pub fn remove(&self, id: FileHandle) -> Option<T> {
        lock(&self.0).remove(&id)
    }
}

/// The open directories. Offsets refer to a copy, so that a program can change a directory while it reads it.
#[derive(Default)]
pub struct Listings(Handles<Arc<Entries>>);

impl Listings {
    pub fn open(&self, reply: ReplyOpen) {
        reply.opened(new_id(), FopenFlags::empty());
    }

    /// Calls `list` for the first request, and after a rewind.
    pub fn read(
        &self,
        id: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
        list: impl FnOnce() -> Result<Entries>,
    ) {
        let begun = self.0.get(id).ok().filter(|_| offset > 0);
        let entries = match begun.map_or_else(|| list().map(Arc::new), Ok) {
            Ok(entries) => entries,
            Err(error) => return reply.error(error),
        };
        for (index, (name, inode, kind)) in entries.iter().enumerate().skip(offset as usize) {
            if reply.add(*inode, index as u64 + 1, *kind, name) {
                break;
            }
        }
        self.0.set(id, entries);
        reply.ok();
    }

    pub fn release(&self, id: FileHandle, reply: ReplyEmpty) {
        self.0.remove(id);
        reply.ok();
    }
}

/// All tables share the counter, so that a directory's handle never finds a file.
fn new_id() -> FileHandle {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    FileHandle(NEXT.fetch_add(1, Relaxed))
}
