//! Record locks on ordinary files. A file system that wants to see any such locks has to implement them all.
//!
//! Each owner gets a description of its own of the file underneath, so the kernel still decides what conflicts.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dq_os::lock;
use fuser::{Errno, LockOwner, LockType, ReplyEmpty, RequestId};
use nix::fcntl::{FcntlArg, fcntl};

use crate::Result;
use crate::connection::Lock;
use crate::local::{errno, options, path_of};
use crate::reply::Reply;
use crate::view::LockRequest;

/// A waiter polls, so that it can be interrupted.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const END_OF_FILE: u64 = i64::MAX as u64;

#[derive(Default)]
pub(crate) struct LocalLocks {
    /// By inode and owner.
    holders: Mutex<HashMap<(u64, u64), Holder>>,
    waiting: Mutex<HashSet<RequestId>>,
}

struct Holder {
    description: File,
    opened_as: Arc<File>,
}

impl LocalLocks {
    pub(crate) fn set(&self, number: u64, file: &Arc<File>, request: LockRequest) -> Result<()> {
        self.control(
            number,
            file,
            request.owner,
            FcntlArg::F_OFD_SETLK(&range(request)),
        )
    }

    /// Returns the first byte, the last byte and the type of a conflicting lock.
    pub(crate) fn test(
        &self,
        number: u64,
        file: &Arc<File>,
        request: LockRequest,
    ) -> Result<(u64, u64, LockType)> {
        let mut range = range(request);
        self.control(
            number,
            file,
            request.owner,
            FcntlArg::F_OFD_GETLK(&mut range),
        )?;
        let last = if range.l_len == 0 {
            END_OF_FILE
        } else {
            (range.l_start + (range.l_len - 1)) as u64
        };
        let kind = match range.l_type.into() {
            libc::F_RDLCK => LockType::Read,
            libc::F_WRLCK => LockType::Write,
            _ => LockType::Unlock,
        };
        Ok((range.l_start as u64, last, kind))
    }

    pub(crate) fn wait(
        self: Arc<Self>,
        id: RequestId,
        number: u64,
        file: Arc<File>,
        request: LockRequest,
        reply: ReplyEmpty,
    ) {
        lock(&self.waiting).insert(id);
        // Without a thread, the reply is dropped, which fails the call.
        let _ = thread::Builder::new().spawn(move || {
            let result = loop {
                match self.set(number, &file, request) {
                    Err(Errno::EAGAIN) if lock(&self.waiting).contains(&id) => {
                        thread::sleep(POLL_INTERVAL)
                    }
                    Err(Errno::EAGAIN) => break Err(Errno::EINTR),
                    result => break result,
                }
            };
            self.stop_waiting(id);
            reply.send(result);
        });
    }

    pub(crate) fn stop_waiting(&self, id: RequestId) {
        lock(&self.waiting).remove(&id);
    }

    /// Drops the locks of a process that has closed a descriptor of the file.
    pub(crate) fn close(&self, number: u64, owner: LockOwner) {
        lock(&self.holders).remove(&(number, owner.0));
    }

    /// Drops the locks that belong to an open file rather than to a process.
    pub(crate) fn release(&self, file: &Arc<File>) {
        lock(&self.holders).retain(|_, holder| !Arc::ptr_eq(&holder.opened_as, file));
    }

    fn control(
        &self,
        number: u64,
        file: &Arc<File>,
        owner: LockOwner,
        command: FcntlArg<'_>,
    ) -> Result<()> {
        let mut holders = lock(&self.holders);
        let holder = match holders.entry((number, owner.0)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let description = options(libc::O_RDWR)
                    .open(path_of(file))
                    .or_else(|_| file.try_clone())?;
                entry.insert(Holder {
                    description,
                    opened_as: file.clone(),
                })
            }
        };
        fcntl(&holder.description, command).map(drop).map_err(errno)
    }
}

fn range(
    LockRequest {
        start, last, lock, ..
    }: LockRequest,
) -> libc::flock {
    let kind = match lock {
        Lock::Shared => libc::F_RDLCK,
        Lock::Exclusive => libc::F_WRLCK,
        Lock::None => libc::F_UNLCK,
    };
    libc::flock {
        l_type: kind as _,
        l_whence: libc::SEEK_SET as _,
        l_start: start as _,
        l_len: if last == END_OF_FILE {
            0
        } else {
            (last - start + 1) as _
        },
        l_pid: 0,
    }
}
