//! For `LD_PRELOAD`: refuses the file operations in `DQ_SQLITE_DIR` that would succeed without their effect.
//!
//! A stub has no data, so a copy of it is no backup, and deleting it deletes nothing. And SQLite creates a journal or a
//! WAL before it stores anything in an ordinary file, whereas dq's VFS never does.
//!
//! Every `open` of every process comes through here, even from an allocator or a signal handler. So nothing allocates or
//! opens a file unless the name, the size or the flags already suggest a refusal.

mod wrappers;

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use dq_sqlite_vfs::stubs;

use crate::{settings, stderr};

const UNREAD: &str = "refused to read";

/// The settings from before `main`. PHP-FPM and others clear the environment of their workers.
static GUARDED: OnceLock<Guarded> = OnceLock::new();

struct Guarded {
    directory: PathBuf,
    prefix_length: usize,
}

pub(crate) fn start() {
    if let Some(Ok(directory)) = settings::directory().map(std::path::absolute) {
        let prefix_length = settings::prefix().len();
        GUARDED.get_or_init(|| Guarded {
            directory,
            prefix_length,
        });
    }
}

/// A path that is relative to a directory's descriptor.
#[derive(Clone, Copy)]
struct Name<'a> {
    at: c_int,
    path: &'a CStr,
}

impl Name<'_> {
    /// # Safety
    ///
    /// `path` must be null or terminated, for as long as the result is used.
    unsafe fn new<'a>(at: c_int, path: *const c_char) -> Option<Name<'a>> {
        // SAFETY: the caller's promise.
        let path = (!path.is_null()).then(|| unsafe { CStr::from_ptr(path) })?;
        Some(Name { at, path })
    }

    fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(self.path.to_bytes()))
    }

    /// Returns the file's type and size.
    fn stat(self, flags: c_int) -> Option<(libc::mode_t, usize)> {
        // SAFETY: zeros are a valid `stat64`, and the path is terminated.
        unsafe {
            let mut file = std::mem::zeroed();
            (libc::fstatat64(self.at, self.path.as_ptr(), &mut file, flags) == 0)
                .then_some((file.st_mode & libc::S_IFMT, file.st_size as usize))
        }
    }

    /// Returns a path that works without the descriptor.
    fn detached(self) -> PathBuf {
        match self.at {
            libc::AT_FDCWD => self.as_path().to_owned(),
            at => Path::new(&format!("/proc/self/fd/{at}")).join(self.as_path()),
        }
    }
}

impl Guarded {
    /// Returns the stub in the directory that a name stands for. Copies elsewhere are ordinary files.
    fn stub(&self, name: Name<'_>, follows_links: bool) -> Option<PathBuf> {
        let size_for = |length| stubs::size(self.prefix_length + length);
        let path = match name.stat(libc::AT_SYMLINK_NOFOLLOW)? {
            (libc::S_IFREG, size) if size == size_for(name.as_path().file_name()?.len()) => {
                name.detached()
            }
            (libc::S_IFLNK, _) if follows_links => {
                let (_, size) = name.stat(0)?;
                let is_possible = (size_for(1)..=size_for(255)).contains(&size);
                is_possible.then(|| name.detached().canonicalize().ok())??
            }
            _ => return None,
        };
        let stub = self.directory.join(path.file_name()?);
        let identity = |file: Metadata| (file.dev(), file.ino());
        let is_same = identity(path.metadata().ok()?) == identity(stub.metadata().ok()?);
        (is_same && stubs::is_stub(&stub)).then_some(stub)
    }

    /// Returns the ordinary database, in the directory or below it, whose journal or WAL has this name.
    fn database_of(&self, name: Name<'_>) -> Option<PathBuf> {
        let bytes = name.path.to_bytes();
        let database = (bytes.strip_suffix(b"-journal")).or(bytes.strip_suffix(b"-wal"))?;
        let database = name
            .detached()
            .with_file_name(Path::new(OsStr::from_bytes(database)).file_name()?)
            .canonicalize()
            .ok()?;
        let file = database.metadata().ok()?;
        let is_inside = database.starts_with(self.directory.canonicalize().ok()?);
        (is_inside && file.is_file() && file.len().is_multiple_of(512)).then_some(database)
    }
}

/// Returns why a file must not be opened with these flags.
fn check_open(name: Name<'_>, flags: c_int) -> Option<String> {
    let (guarded, access) = (GUARDED.get()?, flags & libc::O_ACCMODE);
    let follows_links = flags & libc::O_NOFOLLOW == 0;
    if flags & libc::O_TRUNC != 0 {
        return check_change(name, follows_links);
    }
    if access == libc::O_RDWR && flags & libc::O_CREAT != 0 {
        let database = guarded.database_of(name)?;
        if name.path.to_bytes().ends_with(b"-wal") {
            // Readers need a WAL too. SQLite goes on to open it for reading only, if it exists.
            // SAFETY: the path is terminated.
            unsafe { libc::mknodat(name.at, name.path.as_ptr(), libc::S_IFREG | 0o644, 0) };
        }
        return Some(format!(
            "refused write access to {}, which would not be replicated. --preload needs a program that links SQLite \
             dynamically, uses its default VFS, keeps its environment, and has its databases directly in {}. Otherwise, \
             use --mount or --volume",
            database.display(),
            guarded.directory.display()
        ));
    }
    if access != libc::O_RDONLY || flags & (libc::O_DIRECTORY | libc::O_PATH | stubs::OWN_READ) != 0
    {
        return None;
    }
    check_copy(name, follows_links)
}

/// Returns why a file must not be read or linked.
fn check_copy(name: Name<'_>, follows_links: bool) -> Option<String> {
    Some(format!(
        "{UNREAD} {}, which holds no data, because the database is replicated: use `dq-server backup`, or run the \
         program with --mount or --volume",
        GUARDED.get()?.stub(name, follows_links)?.display()
    ))
}

/// Returns why a file must not be deleted, renamed or replaced.
fn check_change(name: Name<'_>, follows_links: bool) -> Option<String> {
    Some(format!(
        "{} is a replicated database, which cannot be deleted, renamed or replaced as a file: use `dq-server restore`, or \
         `PRAGMA delete_database` in `dq-server sql`. With --volume, databases are ordinary files. Django's tests need --keepdb",
        GUARDED.get()?.stub(name, follows_links)?.display()
    ))
}

/// Runs a check, and returns whether it has refused the call. If so, it says why and sets `errno`.
fn refuses(check: impl FnOnce() -> Option<String>) -> bool {
    // SAFETY: the pointer is valid for the life of this thread.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: as above.
    let before = unsafe { *errno };
    let refusal = check();
    // The shell looks at the header of each database that it opens, and does without.
    let is_shell = || std::env::current_exe().is_ok_and(|it| it.ends_with("sqlite3"));
    if let Some(why) = refusal
        .as_ref()
        .filter(|it| !it.starts_with(UNREAD) || !is_shell())
    {
        stderr::report(why);
    }
    // SAFETY: as above.
    unsafe { *errno = refusal.as_ref().map_or(before, |_| libc::EPERM) };
    refusal.is_some()
}
