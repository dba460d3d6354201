//! A safe wrapper around an open VFS file.

use super::*;

/// An open file, in memory of the size that SQLite would allocate.
pub(super) struct OpenFile {
    pub(super) file: Box<File>,
    /// Declared after the file, which points to it.
    pub(super) shared: Option<Box<Shared>>,
}

impl OpenFile {
    pub(super) fn main(pin: Version, write: Write) -> OpenFile {
        let vfs = Vfs::register().unwrap();
        let shared = Box::new(Shared::new(true, Arc::new(TempStore::unbounded())));
        shared.connection.borrow_mut().grant(Access { pin, write });
        let mut open = OpenFile::blank();
        let rc = opening(&shared, || {
            open.x_open(&vfs, Some(c"name"), SQLITE_OPEN_MAIN_DB)
        });
        assert_eq!(rc, SQLITE_OK);
        open.shared = Some(shared);
        open
    }

    /// Returns a main file that holds a read lock.
    pub(super) fn reading(pin: Version, write: Write) -> OpenFile {
        let mut open = OpenFile::main(pin, write);
        open.shm_map(0, false);
        assert_eq!(open.shm_lock(READ_0, SHARED_LOCK), SQLITE_OK);
        open
    }

    pub(super) fn grant(&self, pin: Version, write: Write) {
        self.connection().grant(Access { pin, write });
    }

    /// Returns the WAL of the same connection.
    pub(super) fn wal(&self) -> OpenFile {
        let mut open = OpenFile::blank();
        open.file.base.pMethods = &wal_file::METHODS;
        open.file.state = self.file.state;
        open
    }

    pub(super) fn temporary() -> OpenFile {
        let vfs = Vfs::register().unwrap();
        let mut open = OpenFile::blank();
        let flags = SQLITE_OPEN_TEMP_DB | SQLITE_OPEN_DELETEONCLOSE;
        assert_eq!(open.x_open(&vfs, None, flags), SQLITE_OK);
        open
    }

    pub(super) fn blank() -> OpenFile {
        let base = sqlite3_file {
            pMethods: std::ptr::dangling(),
        };
        OpenFile {
            file: Box::new(File {
                base,
                state: null_mut(),
            }),
            shared: None,
        }
    }

    pub(super) fn x_open(&mut self, vfs: &Arc<Vfs>, name: Option<&CStr>, flags: c_int) -> c_int {
        let vfs = table(vfs);
        let name = name.map_or(null(), CStr::as_ptr);
        let mut out = 0;
        // SAFETY: all pointers are valid, and the file is as large as the VFS asks for.
        unsafe { (*vfs).xOpen.unwrap()(vfs, name, self.as_ptr(), flags, &mut out) }
    }

    pub(super) fn as_ptr(&mut self) -> *mut sqlite3_file {
        std::ptr::from_mut(&mut *self.file).cast()
    }

    pub(super) fn methods(&self) -> &'static sqlite3_io_methods {
        // SAFETY: set by xOpen to a static table.
        unsafe { &*self.file.base.pMethods }
    }

    pub(super) fn connection(&self) -> std::cell::RefMut<'_, crate::connection::Connection> {
        self.shared.as_ref().unwrap().connection.borrow_mut()
    }

    pub(super) fn read(&mut self, amount: usize, offset: i64) -> (c_int, Vec<u8>) {
        let mut buffer = vec![0xee; amount];
        // SAFETY: the buffer is valid for `amount` bytes.
        let rc = unsafe {
            let into = buffer.as_mut_ptr().cast();
            self.methods().xRead.unwrap()(self.as_ptr(), into, amount as c_int, offset)
        };
        (rc, buffer)
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: i64) -> c_int {
        // SAFETY: the bytes are valid.
        unsafe {
            let from = bytes.as_ptr().cast();
            self.methods().xWrite.unwrap()(self.as_ptr(), from, bytes.len() as c_int, offset)
        }
    }

    pub(super) fn size(&mut self) -> i64 {
        let mut size = -1;
        // SAFETY: the size is valid for a write.
        let rc = unsafe { self.methods().xFileSize.unwrap()(self.as_ptr(), &mut size) };
        assert_eq!(rc, SQLITE_OK);
        size
    }

    pub(super) fn shm_map(&mut self, region: c_int, extend: bool) -> (c_int, *mut u8) {
        let mut address = std::ptr::dangling_mut::<c_void>();
        // SAFETY: the address is valid for a write.
        let rc = unsafe {
            let (size, extend) = (REGION_SIZE as c_int, c_int::from(extend));
            self.methods().xShmMap.unwrap()(self.as_ptr(), region, size, extend, &mut address)
        };
        (rc, address.cast())
    }

    pub(super) fn shm_lock(&mut self, slot: c_int, flags: c_int) -> c_int {
        // SAFETY: the file is open.
        unsafe { self.methods().xShmLock.unwrap()(self.as_ptr(), slot, 1, flags) }
    }

    pub(super) fn fetch(&mut self, page_no: u32) -> *mut u8 {
        let mut address = std::ptr::dangling_mut::<c_void>();
        let offset = i64::from(page_no - 1) * PAGE;
        // SAFETY: the address is valid for a write.
        let rc = unsafe {
            let amount = PAGE_SIZE as c_int;
            self.methods().xFetch.unwrap()(self.as_ptr(), offset, amount, &mut address)
        };
        assert_eq!(rc, SQLITE_OK);
        address.cast()
    }

    pub(super) fn pragma(
        &mut self,
        name: &CStr,
        argument: Option<&CStr>,
    ) -> (c_int, Option<CString>) {
        let argument = argument.map_or(null(), CStr::as_ptr).cast_mut();
        let mut args: [*mut c_char; 4] =
            [null_mut(), name.as_ptr().cast_mut(), argument, null_mut()];
        // SAFETY: the arguments are those of the operation; the result is SQLite's to free.
        unsafe {
            let op = SQLITE_FCNTL_PRAGMA;
            let rc =
                self.methods().xFileControl.unwrap()(self.as_ptr(), op, args.as_mut_ptr().cast());
            let message = (!args[0].is_null()).then(|| CStr::from_ptr(args[0]).to_owned());
            sqlite3_free(args[0].cast());
            (rc, message)
        }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if !self.file.base.pMethods.is_null() {
            // SAFETY: the file is open, and this is the last call.
            unsafe { self.methods().xClose.unwrap()(self.as_ptr()) };
        }
    }
}
