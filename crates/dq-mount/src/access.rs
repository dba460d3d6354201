//! Who may open a database on this machine.
//!
//! The cluster stores no owners or modes. A database has the directory's owner, and only those who may write to the directory
//! have access, because it may have been a private file in a readable directory. `chmod` and `chown` can only narrow that.
//! Each of their changes adds a line to a file underneath the mount.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use dq_os::task::Status;
use fuser::FileAttr;

use crate::local::path_of;

/// The name of that file, which the mount hides.
pub const RECORD: &str = ".dq-access";

/// The thread that opens a file.
#[derive(Clone, Copy, Default)]
pub(crate) struct Opener {
    pub(crate) thread: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The mode, the owner and the group that a call sets, if it does.
pub(crate) type Wanted = (Option<u32>, Option<u32>, Option<u32>);

/// What `chmod` and `chown` have set.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Changed {
    mode: Option<u32>,
    uid: Option<Id>,
    gid: Option<Id>,
}

/// An owner or a group. It holds only while the directory keeps its own, since a `chown -R` without the mount reaches no database.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Id {
    own: u32,
    of_directory: u32,
}

impl Id {
    fn within(id: Option<Id>, of_directory: u32) -> u32 {
        id.filter(|it| it.of_directory == of_directory)
            .map_or(of_directory, |it| it.own)
    }

    fn parse(text: &str) -> Option<Id> {
        let (own, of_directory) = text.split_once('/')?;
        let (own, of_directory) = (own.parse().ok()?, of_directory.parse().ok()?);
        Some(Id { own, of_directory })
    }
}

impl Changed {
    /// Returns the mode, the owner and the group.
    fn within(self, directory: &FileAttr) -> (u16, u32, u32) {
        let writers = directory.perm & 0o022;
        let mode = self.mode.unwrap_or(0o666) as u16 & (0o600 | writers | writers << 1);
        (
            mode,
            Id::within(self.uid, directory.uid),
            Id::within(self.gid, directory.gid),
        )
    }
}

pub(crate) struct Access {
    path: PathBuf,
    changed: HashMap<String, Changed>,
}

/// Returns the name as it is in the record, where it must not end the line.
fn key(name: &str) -> String {
    name.replace('\n', "/")
}

impl Access {
    /// Reads the record. `directory` has to stay open.
    pub(crate) fn load(directory: &File) -> io::Result<Access> {
        let (path, mut bytes) = (path_of(directory).join(RECORD), Vec::new());
        // Whoever may write to the directory could have put a link or a FIFO there.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = File::options().read(true).custom_flags(flags).open(&path);
        match file.and_then(|mut it| it.read_to_end(&mut bytes)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io::Error::other(format!("cannot read {RECORD}: {error}")));
            }
            _ => {}
        }
        let parse = |line: &str| {
            let mut fields = line.splitn(4, ' ');
            let mode = u32::from_str_radix(fields.next()?, 8).ok();
            let (uid, gid) = (Id::parse(fields.next()?), Id::parse(fields.next()?));
            Some((fields.next()?.to_owned(), Changed { mode, uid, gid }))
        };
        let changed = String::from_utf8_lossy(&bytes)
            .split('\n')
            .filter_map(parse)
            .collect();
        Ok(Access { path, changed })
    }

    fn of(&self, name: &str) -> Changed {
        self.changed.get(&key(name)).copied().unwrap_or_default()
    }

    /// Returns a database's mode, owner and group.
    pub(crate) fn describe(&self, name: &str, directory: &FileAttr) -> (u16, u32, u32) {
        self.of(name).within(directory)
    }

    /// Returns whether a thread that the kernel has let through may open a database. After `chown`, it need not be one of the directory's writers.
    pub(crate) fn admits(&self, name: &str, directory: &FileAttr, opener: Opener) -> bool {
        let (_, uid, gid) = self.describe(name, directory);
        if (uid, gid) == (directory.uid, directory.gid) || [0, directory.uid].contains(&opener.uid)
        {
            return true;
        }
        let status = Status::of(opener.thread).unwrap_or_default();
        let mut groups = status.field("Groups").unwrap_or_default().split(' ');
        let is_in_group =
            opener.gid == directory.gid || groups.any(|it| it.parse() == Ok(directory.gid));
        directory.perm & if is_in_group { 0o020 } else { 0o002 } != 0
    }

    /// Records a `chmod` or `chown`, which the kernel has allowed.
    pub(crate) fn change(
        &mut self,
        name: &str,
        directory: &FileAttr,
        (mode, uid, gid): Wanted,
    ) -> io::Result<()> {
        let old = self.of(name);
        let id = |own: Option<u32>, of_directory| own.map(|own| Id { own, of_directory });
        let new = Changed {
            mode: mode.or(old.mode),
            uid: id(uid, directory.uid).or(old.uid),
            gid: id(gid, directory.gid).or(old.gid),
        };
        if new != old {
            match self.append(name, new) {
                Ok(()) => drop(self.changed.insert(key(name), new)),
                // Programs give up if they cannot set a mode, even the one that the file has.
                Err(_) if new.within(directory) == old.within(directory) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Drops the owners and groups that were set under another of the directory's, so that they do not return with that one.
    pub(crate) fn follow(&mut self, directory: &FileAttr) -> io::Result<()> {
        for (name, old) in self.changed.clone() {
            let uid = old.uid.filter(|it| it.of_directory == directory.uid);
            let gid = old.gid.filter(|it| it.of_directory == directory.gid);
            let new = Changed { uid, gid, ..old };
            if new != old {
                self.append(&name, new)?;
                self.changed.insert(name, new);
            }
        }
        Ok(())
    }

    fn append(&self, name: &str, Changed { mode, uid, gid }: Changed) -> io::Result<()> {
        let mut options = File::options();
        options.append(true).create(true).mode(0o644);
        let mut file = options
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(&self.path)?;
        // Root must not write to another file that has been linked here.
        if file.metadata()?.nlink() != 1 {
            return Err(io::Error::from_raw_os_error(libc::EPERM));
        }
        let mode = mode.map_or("-".to_owned(), |it| format!("{it:o}"));
        let [uid, gid] = [uid, gid].map(|id| {
            id.map_or("-".to_owned(), |it| {
                format!("{}/{}", it.own, it.of_directory)
            })
        });
        // A crash may have cut the last line short.
        file.write_all(format!("\n{mode} {uid} {gid} {}", key(name)).as_bytes())?;
        file.sync_all()
    }
}
