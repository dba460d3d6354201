//! The ordinary files, which live in the directory underneath the mount. `dq-volume` uses this for its local directories.
//!
//! A file is identified by its device and inode, so its hard links share their locks and their cached pages. It is
//! reached by a path, because a descriptor for each one that the kernel remembers would be too many.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{
    DirEntryExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::UNIX_EPOCH;

pub use dq_sqlite_vfs::originals::is_in_use;
use fuser::{Errno, FileAttr, FileType, INodeNo, Owner, SetAttr, TimeOrNow};
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use crate::Result;
use crate::inode::Node;

pub type Entries = Vec<(OsString, INodeNo, FileType)>;

/// The device and the inode number of a file underneath.
type Identity = (u64, u64);

pub struct Local {
    /// Opened before the mount covered it.
    pub root: Arc<File>,
    inodes: HashMap<u64, Inode>,
    by_path: BTreeMap<PathBuf, u64>,
    /// Without deleted files, whose identity a new file may get while the kernel still remembers them.
    by_identity: HashMap<Identity, u64>,
    last_number: u64,
}

#[derive(Default)]
struct Inode {
    identity: Identity,
    /// The links that have been looked up and still exist, relative to the root. The most recent is last.
    paths: Vec<PathBuf>,
    lookups: u64,
    files: Vec<Weak<File>>,
    /// Keeps a file that has lost its last path, for the calls that have already looked it up.
    removed: Option<Arc<File>>,
}

/// What `mknod`, `mkdir` or `symlink` asks for.
#[derive(Clone, Copy)]
pub struct NewFile<'a> {
    /// The type and the permissions.
    pub mode: u32,
    device: u32,
    /// Empty, except for a symbolic link.
    pub target: &'a Path,
}

impl NewFile<'_> {
    pub fn node(kind: FileType, mode: fuser::Mode, device: u32) -> Self {
        NewFile {
            mode: type_bits(kind) | u32::from(mode.bits()),
            device,
            target: Path::new(""),
        }
    }

    pub fn directory(mode: fuser::Mode) -> Self {
        NewFile::node(FileType::Directory, mode, 0)
    }

    pub fn symlink(target: &Path) -> NewFile<'_> {
        NewFile {
            mode: libc::S_IFLNK | 0o777,
            device: 0,
            target,
        }
    }
}

/// Returns the bits of a mode that state this type.
fn type_bits(kind: FileType) -> u32 {
    match kind {
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
        FileType::Directory => libc::S_IFDIR,
        FileType::RegularFile => libc::S_IFREG,
        FileType::Symlink => libc::S_IFLNK,
        FileType::Socket => libc::S_IFSOCK,
    }
}

impl Local {
    pub fn new(directory: &Path) -> io::Result<Local> {
        let root = Arc::new(options(libc::O_DIRECTORY).open(directory)?);
        let inode = Inode {
            identity: identity(&root.metadata()?),
            paths: vec![PathBuf::new()],
            lookups: u64::MAX,
            files: vec![Arc::downgrade(&root)],
            removed: None,
        };
        Ok(Local {
            root,
            inodes: HashMap::from([(0, inode)]),
            by_path: BTreeMap::new(),
            by_identity: HashMap::new(),
            last_number: 0,
        })
    }

    pub(crate) fn relative(&self, number: u64) -> Result<&Path> {
        self.inodes
            .get(&number)
            .and_then(|inode| inode.paths.last())
            .map(PathBuf::as_path)
            .ok_or(Errno::ENOENT)
    }

    fn path(&self, number: u64) -> Result<PathBuf> {
        Ok(path_of(&self.root).join(self.relative(number)?))
    }

    pub(crate) fn metadata(&self, parent: u64, name: &OsStr) -> Result<Metadata> {
        Ok(self.path(parent)?.join(name).symlink_metadata()?)
    }

    pub fn look_up(&mut self, parent: u64, name: &OsStr) -> Result<FileAttr> {
        let metadata = self.metadata(parent, name)?;
        let path = self.relative(parent)?.join(name);
        let number = *self
            .by_identity
            .entry(identity(&metadata))
            .or_insert_with(|| {
                self.last_number += 1;
                self.last_number
            });
        let inode = self.inodes.entry(number).or_default();
        inode.identity = identity(&metadata);
        inode.lookups += 1;
        self.attach(path, number);
        Ok(attributes(number, &metadata))
    }

    pub fn forget(&mut self, number: u64, lookups: u64) {
        let Some(inode) = self.inodes.get_mut(&number) else {
            return;
        };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        if inode.lookups == 0
            && let Some(inode) = self.inodes.remove(&number)
        {
            for path in &inode.paths {
                self.by_path.remove(path);
            }
            if self.by_identity.get(&inode.identity) == Some(&number) {
                self.by_identity.remove(&inode.identity);
            }
        }
    }

    /// A descriptor of the inode itself, even if that is a symbolic link, or deleted but open.
    fn descriptor(&self, number: u64) -> Result<Arc<File>> {
        let inode = self.inodes.get(&number).ok_or(Errno::ENOENT)?;
        let open = inode.files.iter().find_map(Weak::upgrade);
        match open.or_else(|| inode.removed.clone()) {
            Some(file) => Ok(file),
            None => {
                let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let opened = openat(&self.root, self.relative(number)?, flags, Mode::empty());
                Ok(Arc::new(opened.map_err(errno)?.into()))
            }
        }
    }

    pub fn attributes(&self, number: u64) -> Result<FileAttr> {
        Ok(attributes(number, &self.descriptor(number)?.metadata()?))
    }

    pub fn change(&self, number: u64, file: Option<&File>, changes: &SetAttr) -> Result<()> {
        let descriptor = self.descriptor(number)?;
        let path = path_of(&descriptor);
        if changes.uid.or(changes.gid).is_some() {
            chown(&path, changes.uid, changes.gid)?;
        }
        if let Some(mode) = changes.mode {
            fs::set_permissions(&path, Permissions::from_mode(mode.bits().into()))?;
        }
        match (changes.size, file) {
            (Some(size), Some(file)) => file.set_len(size)?,
            (Some(size), None) => options(libc::O_WRONLY).open(&path)?.set_len(size)?,
            (None, _) => {}
        }
        let [accessed, modified] = [changes.atime, changes.mtime].map(|time| match time {
            None => TimeSpec::UTIME_OMIT,
            Some(TimeOrNow::Now) => TimeSpec::UTIME_NOW,
            Some(TimeOrNow::SpecificTime(at)) => at
                .duration_since(UNIX_EPOCH)
                .map_or_else(|before| -TimeSpec::from(before.duration()), TimeSpec::from),
        });
        utimensat(
            AT_FDCWD,
            &path,
            &accessed,
            &modified,
            UtimensatFlags::FollowSymlink,
        )
        .map_err(errno)
    }

    pub fn open(&mut self, number: u64, flags: i32) -> Result<Arc<File>> {
        // The kernel itself appends, truncates and syncs.
        let file = options(flags & libc::O_ACCMODE).open(path_of(&*self.descriptor(number)?))?;
        Ok(self.remember(number, file))
    }

    fn remember(&mut self, number: u64, file: File) -> Arc<File> {
        let file = Arc::new(file);
        if let Some(inode) = self.inodes.get_mut(&number) {
            inode.files.retain(|file| file.strong_count() > 0);
            inode.files.push(Arc::downgrade(&file));
        }
        file
    }

    pub fn read_link(&self, number: u64) -> Result<PathBuf> {
        Ok(self.path(number)?.read_link()?)
    }

    pub fn link(&mut self, number: u64, parent: u64, name: &OsStr) -> Result<FileAttr> {
        fs::hard_link(self.path(number)?, self.path(parent)?.join(name))?;
        self.look_up(parent, name)
    }

    pub fn make(
        &mut self,
        parent: u64,
        name: &OsStr,
        owner: Owner,
        new: NewFile<'_>,
    ) -> Result<FileAttr> {
        let make = |path: &Path| match SFlag::from_bits_truncate(new.mode) {
            SFlag::S_IFDIR => fs::create_dir(path),
            SFlag::S_IFLNK => symlink(new.target, path),
            kind => Ok(mknod(path, kind, Mode::empty(), new.device.into())?),
        };
        Ok(self.add(parent, name, owner, new.mode, make)?.0)
    }

    /// Creates a regular file, and opens it with the access mode and the `O_EXCL` of `flags`.
    pub fn create(
        &mut self,
        parent: u64,
        name: &OsStr,
        owner: Owner,
        mode: u32,
        flags: i32,
    ) -> Result<(FileAttr, Arc<File>)> {
        let flags = flags & (libc::O_ACCMODE | libc::O_EXCL) | libc::O_CREAT | libc::O_NOFOLLOW;
        let (found, file) =
            self.add(parent, name, owner, mode, |path| options(flags).open(path))?;
        Ok((found, self.remember(number(found.ino)?, file)))
    }

    /// Creates an entry with `make`, and gives it the caller's owner and mode rather than this process's.
    fn add<T>(
        &mut self,
        parent: u64,
        name: &OsStr,
        owner: Owner,
        mode: u32,
        make: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<(FileAttr, T)> {
        let directory = self.path(parent)?;
        let path = directory.join(name);
        let made = make(&path)?;
        if nix::unistd::geteuid().is_root() {
            let inherits_group = directory.metadata()?.mode() & libc::S_ISGID != 0;
            lchown(
                &path,
                Some(owner.uid),
                (!inherits_group).then_some(owner.gid),
            )?;
        }
        let metadata = path.symlink_metadata()?;
        if !metadata.is_symlink() {
            fs::set_permissions(
                &path,
                Permissions::from_mode(mode | metadata.mode() & libc::S_ISGID),
            )?;
        }
        Ok((self.look_up(parent, name)?, made))
    }

    /// Takes a name from its file with `remove`, which deletes or replaces the entry.
    pub fn remove(
        &mut self,
        parent: u64,
        name: &OsStr,
        remove: impl FnOnce(PathBuf) -> io::Result<()>,
    ) -> Result<()> {
        let before = self.metadata(parent, name);
        let path = self.relative(parent)?.join(name);
        let number = self.by_path.get(&path).copied();
        let descriptor = number.and_then(|number| self.descriptor(number).ok());
        remove(self.path(parent)?.join(name))?;
        if let Ok(before) = before
            && (before.is_dir() || before.nlink() <= 1)
        {
            self.by_identity.remove(&identity(&before));
        }
        self.detach(&path);
        if let Some(inode) = number.and_then(|number| self.inodes.get_mut(&number))
            && inode.paths.is_empty()
        {
            inode.removed = descriptor;
        }
        Ok(())
    }

    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<()> {
        let (source, target) = (self.path(from.0)?.join(from.1), to);
        let from = self.relative(from.0)?.join(from.1);
        let to = self.relative(to.0)?.join(to.1);
        self.remove(target.0, target.1, |path| fs::rename(source, path))?;
        for (path, number) in self.detach(&from) {
            let path: PathBuf = to
                .iter()
                .chain(path.iter().skip(from.iter().count()))
                .collect();
            self.attach(path, number);
        }
        Ok(())
    }

    fn attach(&mut self, path: PathBuf, number: u64) {
        self.forget_path(&path);
        self.by_path.insert(path.clone(), number);
        self.inodes.entry(number).or_default().paths.push(path);
    }

    fn forget_path(&mut self, path: &Path) {
        if let Some(number) = self.by_path.remove(path)
            && let Some(inode) = self.inodes.get_mut(&number)
        {
            inode.paths.retain(|it| it != path);
        }
    }

    /// Takes their paths from the inodes at and below `top`.
    fn detach(&mut self, top: &Path) -> Vec<(PathBuf, u64)> {
        let below = self
            .by_path
            .range(top.to_owned()..)
            .take_while(|(path, _)| path.starts_with(top));
        let detached: Vec<_> = below
            .map(|(path, number)| (path.clone(), *number))
            .collect();
        for (path, _) in &detached {
            self.forget_path(path);
        }
        detached
    }

    pub fn list(&self, number: u64) -> Result<Entries> {
        let entries = fs::read_dir(self.path(number)?)?.map(|entry| {
            let entry = entry?;
            Ok((
                entry.file_name(),
                INodeNo(entry.ino()),
                kind(entry.file_type()?),
            ))
        });
        entries.collect()
    }
}

/// Returns the number of the file whose attributes have this inode.
pub fn number(inode: INodeNo) -> Result<u64> {
    Node::of(inode).local()
}

/// Returns fewer than `length` bytes only at the end of the file, which is how the kernel takes a short reply.
pub fn read(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let (mut data, mut filled) = (vec![0; length], 0);
    while filled < data.len() {
        match file.read_at(&mut data[filled..], offset + filled as u64)? {
            0 => data.truncate(filled),
            count => filled += count,
        }
    }
    Ok(data)
}

pub fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

pub fn options(flags: i32) -> fs::OpenOptions {
    let access = flags & (libc::O_WRONLY | libc::O_RDWR);
    let mut options = File::options();
    options
        .read(access != libc::O_WRONLY)
        .write(access != libc::O_RDONLY)
        .custom_flags(flags)
        .mode(0o600);
    options
}

pub fn errno(error: nix::Error) -> Errno {
    Errno::from_i32(error as i32)
}

fn identity(metadata: &Metadata) -> Identity {
    (metadata.dev(), metadata.ino())
}

fn kind(file_type: fs::FileType) -> FileType {
    FileType::from_std(file_type).unwrap_or(FileType::RegularFile)
}

fn attributes(number: u64, metadata: &Metadata) -> FileAttr {
    let changed =
        std::time::Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
    FileAttr {
        ino: Node::Local(number).inode(),
        size: metadata.len(),
        blocks: metadata.blocks(),
        atime: metadata.accessed().unwrap_or(UNIX_EPOCH),
        mtime: metadata.modified().unwrap_or(UNIX_EPOCH),
        ctime: UNIX_EPOCH + changed,
        crtime: UNIX_EPOCH,
        kind: kind(metadata.file_type()),
        perm: (metadata.mode() & 0o7777) as u16,
        nlink: metadata.nlink() as u32,
        uid: metadata.uid(),
        gid: metadata.gid(),
        rdev: metadata.rdev() as u32,
        blksize: metadata.blksize() as u32,
        flags: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(local: &mut Local, parent: u64, name: &str) -> u64 {
        let found = local.look_up(parent, name.as_ref()).unwrap();
        Node::of(found.ino).local().unwrap()
    }

    #[test]
    fn file_is_reached_through_whichever_link_is_left() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::create_dir(path("sub")).unwrap();
        fs::write(path("a"), "text").unwrap();
        fs::hard_link(path("a"), path("sub/b")).unwrap();
        let local = &mut Local::new(directory.path()).unwrap();
        let sub = number(local, 0, "sub");
        let file = number(local, sub, "b");
        assert_eq!(number(local, 0, "a"), file);

        local.remove(0, "a".as_ref(), fs::remove_file).unwrap();
        local
            .rename((0, "sub".as_ref()), (0, "moved".as_ref()))
            .unwrap();
        assert_eq!(fs::read(local.path(file).unwrap()).unwrap(), b"text");
        assert_eq!(number(local, sub, "b"), file);

        local.forget(file, 3);
        local.forget(sub, 1);
        assert!(local.by_path.is_empty() && local.by_identity.is_empty());
    }

    #[test]
    fn file_that_is_removed_after_its_lookup_can_still_be_opened() {
        let directory = tempfile::tempdir().unwrap();
        let local = &mut Local::new(directory.path()).unwrap();
        for name in ["old", "newer"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        let old = number(local, 0, "old");
        local
            .rename((0, "newer".as_ref()), (0, "old".as_ref()))
            .unwrap();
        assert_eq!(local.attributes(old).unwrap().size, 3);
        let file = local.open(old, libc::O_RDONLY).unwrap();
        assert_eq!(io::read_to_string(&*file).unwrap(), "old");

        let newer = number(local, 0, "old");
        local.remove(0, "old".as_ref(), fs::remove_file).unwrap();
        let file = local.open(newer, libc::O_RDWR).unwrap();
        assert_eq!(io::read_to_string(&*file).unwrap(), "newer");
    }

    #[test]
    fn deleted_and_replaced_files_give_up_their_identity() {
        let directory = tempfile::tempdir().unwrap();
        let local = &mut Local::new(directory.path()).unwrap();
        let [deleted, replaced, moved] = ["a", "b", "c"].map(|name| {
            fs::write(directory.path().join(name), name).unwrap();
            number(local, 0, name)
        });
        local.remove(0, "a".as_ref(), fs::remove_file).unwrap();
        local.rename((0, "c".as_ref()), (0, "b".as_ref())).unwrap();
        assert!(local.path(deleted).is_err() && local.path(replaced).is_err());
        assert_eq!(Vec::from_iter(local.by_identity.values()), [&moved]);
    }
}
