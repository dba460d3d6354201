//! Access to ordinary database files.

use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::Arc;

use libsqlite3_sys as sqlite;

use super::authorizer::confine;
use super::db::Db;
use super::handle::Handle;
use crate::connection::shared::Shared;
use crate::ffi::process;
use crate::functions::stubs;
use crate::{Error, PAGE_SIZE, Vfs};

impl Db {
    /// Opens a database file read-only, with SQLite's default VFS: it uses file locks and the file's WAL or
    /// journal, and supports any page size. The connection needs no grant, and returns no write sets.
    ///
    /// `vfs` ensures that SQLite is configured. The file is not opened with it.
    ///
    /// # Errors
    /// SQLite's error. If the file is not a database, the first statement fails.
    pub fn open_file(vfs: &Arc<Vfs>, path: &Path) -> Result<Db, Error> {
        Db::open_file_with(vfs, path, sqlite::SQLITE_OPEN_READONLY, |_| {})
    }

    /// Rolls back the transaction that a crash has left in a file's journal, which a read-only connection cannot do.
    ///
    /// # Errors
    /// SQLite's error.
    pub fn recover_file(vfs: &Arc<Vfs>, path: &Path) -> Result<(), Error> {
        let db = Db::open_file_with(vfs, path, sqlite::SQLITE_OPEN_READWRITE, |_| {})?;
        db.execute(c"PRAGMA schema_version")
    }

    /// Opens an empty file in which untrusted SQL may build a database of up to `bytes_max`. As in the `sqlite3` shell,
    /// foreign keys are off and the schema can be made writable. The SQL cannot reach other files, and nothing is synced.
    ///
    /// # Errors
    /// SQLite's error.
    pub fn open_scratch_file(vfs: &Arc<Vfs>, path: &Path, bytes_max: u64) -> Result<Db, Error> {
        let mut db = Db::open_file_with(vfs, path, sqlite::SQLITE_OPEN_READWRITE, |_| {})?;
        let settings = format!(
            "PRAGMA page_size={PAGE_SIZE}; PRAGMA max_page_count={}; PRAGMA cache_size=-16384; PRAGMA synchronous=OFF; \
             PRAGMA locking_mode=EXCLUSIVE; PRAGMA foreign_keys=OFF; PRAGMA trusted_schema=ON",
            bytes_max / PAGE_SIZE as u64
        );
        db.execute(&CString::new(settings).expect("it has no NUL"))?;
        db.set_budget(None);
        let entered = db.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it; the callback uses no data.
        let rc = unsafe { sqlite::sqlite3_set_authorizer(entered.db(), Some(confine), null_mut()) };
        entered.check(rc)?;
        drop(entered);
        Ok(db)
    }

    /// Like [`Db::open_file`], but without virtual table modules, so only their shadow tables can be read.
    ///
    /// # Errors
    /// As for [`Db::open_file`].
    pub fn open_file_without_modules(vfs: &Arc<Vfs>, path: &Path) -> Result<Db, Error> {
        Db::open_file_with(vfs, path, sqlite::SQLITE_OPEN_READONLY, |db| {
            // SAFETY: the connection is open, and no other thread has it; null is the empty list of modules to keep.
            unsafe { sqlite::sqlite3_drop_modules(db, null_mut()) };
        })
    }

    /// Defines every missing collation as one under which all texts are equal. Statements that never compare by it can
    /// then be prepared. Others give wrong results, so this is only for inspecting a [file](Db::open_file).
    ///
    /// # Errors
    /// SQLite's error.
    pub fn stub_collations(&mut self) -> Result<(), Error> {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        entered.check(unsafe { stubs::add_collations(entered.db()) })
    }

    /// Defines a function that takes any arguments and returns NULL, for the same purpose as [`Db::stub_collations`].
    ///
    /// # Errors
    /// SQLite's error.
    pub fn stub_function(&mut self, name: &CStr) -> Result<(), Error> {
        let entered = self.handle.enter();
        // SAFETY: the connection is open, and this thread has entered it.
        entered.check(unsafe { stubs::add_function(entered.db(), name) })
    }

    /// Copies a [file](Db::open_file) page by page to a new one at this absolute path, including the transactions in its
    /// WAL. Unlike `VACUUM INTO`, this needs none of the schema's collations and functions. The copy is not synced.
    ///
    /// # Errors
    /// SQLite's error.
    pub fn copy_to_file(&mut self, path: &Path) -> Result<(), Error> {
        let name = CString::new(path.as_os_str().as_bytes());
        let name = name.map_err(|_| Error::from_code(sqlite::SQLITE_CANTOPEN))?;
        let flags = sqlite::SQLITE_OPEN_READWRITE
            | sqlite::SQLITE_OPEN_CREATE
            | sqlite::SQLITE_OPEN_PRIVATECACHE
            | sqlite::SQLITE_OPEN_EXRESCODE;
        let (entered, main) = (self.handle.enter(), c"main".as_ptr());
        let mut copy = null_mut();
        // SAFETY: the source is open, and this thread has entered it. Even after an error, `copy` is null or a
        // connection that has to be closed, and the backup is finished before that.
        unsafe {
            let mut rc = sqlite::sqlite3_open_v2(name.as_ptr(), &mut copy, flags, null());
            if rc == sqlite::SQLITE_OK {
                let no_syncs = c"PRAGMA synchronous=OFF".as_ptr();
                rc = sqlite::sqlite3_exec(copy, no_syncs, None, null_mut(), null_mut());
            }
            if rc == sqlite::SQLITE_OK {
                let backup = sqlite::sqlite3_backup_init(copy, main, entered.db(), main);
                rc = if backup.is_null() {
                    sqlite::sqlite3_extended_errcode(copy)
                } else {
                    let stepped = sqlite::sqlite3_backup_step(backup, -1);
                    let finished = sqlite::sqlite3_backup_finish(backup);
                    // A busy source fails the step, but not the finish.
                    if stepped == sqlite::SQLITE_DONE {
                        finished
                    } else {
                        stepped
                    }
                };
            }
            sqlite::sqlite3_close(copy);
            match rc {
                sqlite::SQLITE_OK => Ok(()),
                code => Err(Error::from_code(code)),
            }
        }
    }

    /// Opens a file, and passes the new connection to `adjust`.
    fn open_file_with(
        vfs: &Arc<Vfs>,
        path: &Path,
        mode: std::ffi::c_int,
        adjust: impl FnOnce(*mut sqlite::sqlite3),
    ) -> Result<Db, Error> {
        let cannot_open = || Error::from_code(sqlite::SQLITE_CANTOPEN);
        // SQLite never treats an absolute path as a URI or a special name.
        let path = path.canonicalize().map_err(|_| cannot_open())?;
        let name = CString::new(path.as_os_str().as_bytes()).map_err(|_| cannot_open())?;
        let shared = Box::new(Shared::new(false, vfs.temp.clone()));
        let mut db = null_mut();
        let flags = mode
            | sqlite::SQLITE_OPEN_NOMUTEX
            | sqlite::SQLITE_OPEN_PRIVATECACHE
            | sqlite::SQLITE_OPEN_EXRESCODE;
        let serial = process::serial();
        // SAFETY: all pointers are valid, and the name is copied. A null VFS is the process's default.
        let rc = unsafe { sqlite::sqlite3_open_v2(name.as_ptr(), &mut db, flags, null()) };
        if rc != sqlite::SQLITE_OK {
            // SAFETY: SQLite may return a connection together with an error, to be closed.
            unsafe {
                let error = Error::last(db, rc);
                sqlite::sqlite3_close(db);
                return Err(error);
            }
        }
        adjust(db);
        drop(serial);
        let db = Db::of(Handle::new(db, shared));
        // With memory mapping, truncating the file could crash the process. The schema is untrusted because the file
        // may come from anywhere.
        for pragma in [c"PRAGMA mmap_size=0", c"PRAGMA trusted_schema=OFF"] {
            db.execute(pragma)?;
        }
        Ok(db)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ColumnRef, Step, Version};

    /// Creates a database file with one table.
    fn file(dir: &Path) -> std::path::PathBuf {
        use crate::{Access, Write};

        let vfs = Vfs::register().unwrap();
        let head = Version::empty(1);
        let mut db = Db::open(&vfs, b"made", head.clone()).unwrap();
        db.grant(Access {
            pin: head.clone(),
            write: Write::Slot { head: 1 },
        });
        let prepared = db.prepare(b"CREATE TABLE t AS SELECT 'x' AS a").unwrap();
        prepared.stmt.unwrap().step().unwrap();
        let write_sets = db.take_captures();
        let made = head.successor(2, &write_sets[0].pages, write_sets[0].page_count);
        let bytes: Vec<u8> = made.pages().flat_map(|page| *page.bytes()).collect();
        let path = dir.join("file: a?name");
        std::fs::write(&path, bytes).unwrap();
        path
    }

    #[test]
    fn file_opens_read_only() {
        let dir = std::env::temp_dir().join(format!("dq-vfs-file-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let path = file(&dir);
        let vfs = Vfs::register().unwrap();
        let mut db = Db::open_file(&vfs, &path).unwrap();
        let mut stmt = db.prepare(b"SELECT a FROM t").unwrap().stmt.unwrap();
        assert_eq!(stmt.step(), Ok(Step::Row));
        assert_eq!(stmt.column(0), ColumnRef::Text(b"x"));
        let mut stmt = db.prepare(b"DELETE FROM t").unwrap().stmt.unwrap();
        assert_eq!(stmt.step().unwrap_err().code, sqlite::SQLITE_READONLY);
        drop((stmt, db));
        let missing = Db::open_file(&vfs, &dir.join("missing"));
        assert_eq!(missing.unwrap_err().code, sqlite::SQLITE_CANTOPEN);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
