//! The VFS object: opens replicated databases, and passes everything else to the base VFS.
//!
//! SQLite calls each method with a VFS that this module registered, and with pointers that are valid
//! as `sqlite3_vfs` documents.

use dq_os::lock;

use super::abi::{self, Api, RawFile, RawVfs, Text};
use super::{catch, connection, file, uri};
use crate::codes::{self, OK};
use crate::database::{Database, Locking};
use crate::names::Names;
use crate::{Error, Provider};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The VFS for ordinary files.
#[derive(Clone, Copy)]
pub(super) struct Base(*mut RawVfs);

// SAFETY: a VFS is shared by all threads, and the fields that are read here never change.
unsafe impl Send for Base {}
// SAFETY: as above.
unsafe impl Sync for Base {}

impl Base {
    pub(super) fn default_of(api: &Api) -> Result<Base, Error> {
        // SAFETY: null asks for the default VFS.
        let base = unsafe { (api.vfs_find)(ptr::null()) };
        // SAFETY: a VFS that SQLite returns is valid.
        if base.is_null() || unsafe { (*base).version } < 2 {
            return Err(Error::new(codes::ERROR, "SQLite has no usable default VFS"));
        }
        Ok(Base(base))
    }

    /// Resolves a directory as SQLite will resolve the paths of its files, and appends a slash.
    pub(super) fn full_directory_path(self, directory: &Path) -> Result<Vec<u8>, Error> {
        let invalid = || Error::new(codes::CANTOPEN, format!("invalid directory {directory:?}"));
        // SQLite resolves files. This one does not exist, so only the directory's links are followed.
        let file =
            CString::new(directory.join(".dq").as_os_str().as_bytes()).map_err(|_| invalid())?;
        // SAFETY: the buffer has the size that the VFS asks for.
        let (code, buffer) = unsafe {
            let size = (*self.0).max_path + 1;
            let mut buffer = vec![0u8; size as usize];
            let output = buffer.as_mut_ptr().cast();
            (
                ((*self.0).full_pathname)(self.0, file.as_ptr(), size, output),
                buffer,
            )
        };
        let path = CStr::from_bytes_until_nul(&buffer)
            .ok()
            .filter(|_| code & 0xff == OK);
        path.and_then(|path| path.to_bytes().strip_suffix(b".dq"))
            .map(Vec::from)
            .ok_or_else(invalid)
    }
}

pub(super) struct Vfs {
    pub(super) api: Api,
    base: Base,
    pub(super) name: CString,
    pub(super) names: Names,
    pub(super) provider: Mutex<Arc<dyn Provider>>,
}

/// A method that calls the same method of the base VFS, if it has one.
macro_rules! forward {
    ($base:expr, $method:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?) => {{
        unsafe extern "C" fn method(raw: *mut RawVfs, $($argument: $type),*) $(-> $result)? {
            // SAFETY: see the module.
            unsafe {
                let base = vfs(raw).base.0;
                (*base).$method.map(|method| method(base, $($argument),*)).unwrap_or_default()
            }
        }
        // SAFETY: the base VFS is valid.
        unsafe { (*$base.0).$method }.and(Some(method))
    }};
}

impl Vfs {
    pub(super) fn register(
        api: Api,
        base: Base,
        name: CString,
        names: Names,
        provider: Arc<dyn Provider>,
    ) -> Result<&'static Vfs, Error> {
        let vfs: &Vfs = Box::leak(Box::new(Vfs {
            api,
            base,
            name,
            names,
            provider: Mutex::new(provider),
        }));
        // SAFETY: the base VFS is valid.
        let (file_size, max_path) = unsafe { ((*base.0).file_size, (*base.0).max_path) };
        let raw = Box::into_raw(Box::new(RawVfs {
            version: 2,
            file_size: file_size.max(size_of::<file::File>() as c_int),
            max_path,
            next: ptr::null_mut(),
            name: vfs.name.as_ptr(),
            data: ptr::from_ref(vfs).cast(),
            open,
            delete: Some(delete),
            access,
            full_pathname,
            dl_open: forward!(base, dl_open(path: Text) -> *mut c_void),
            dl_error: forward!(base, dl_error(size: c_int, message: *mut c_char)),
            dl_sym: forward!(
                base,
                dl_sym(library: *mut c_void, name: Text) -> *mut c_void
            ),
            dl_close: forward!(base, dl_close(library: *mut c_void)),
            randomness: forward!(base, randomness(size: c_int, bytes: *mut c_char) -> c_int),
            sleep,
            current_time: forward!(base, current_time(days: *mut f64) -> c_int),
            last_error: forward!(base, last_error(size: c_int, message: *mut c_char) -> c_int),
            current_time_ms: forward!(base, current_time_ms(time: *mut i64) -> c_int),
        }));
        // SAFETY: the VFS and all that it points to are never freed.
        match unsafe { (api.vfs_register)(raw, (vfs.names != Names::Bare).into()) } {
            OK => Ok(vfs),
            code => Err(Error::new(code, "SQLite refused to register the VFS")),
        }
    }

    /// Opens a file if it belongs to a replicated database, and returns whether it does.
    ///
    /// # Safety
    ///
    /// The arguments must be those of `xOpen`, and `path` must not be null.
    unsafe fn open(
        &'static self,
        path: Text,
        file: *mut RawFile,
        flags: c_int,
    ) -> Result<bool, Error> {
        // SAFETY: the caller's promise.
        let bytes = unsafe { CStr::from_ptr(path) }.to_bytes();
        let refuse = |reason: &str| {
            Err(Error::new(
                codes::CANTOPEN,
                format!("{}: {reason}", String::from_utf8_lossy(bytes)),
            ))
        };
        let is_database = flags & abi::OPEN_MAIN_DB != 0;
        if let (true, Names::Directory(directory)) = (is_database, &self.names)
            && let Ok(resolved) = self.base.full_directory_path(directory.path())
        {
            directory.add(resolved);
        }
        let Some(name) = self.names.file_name(bytes) else {
            // SAFETY: the path of a database carries its URI parameters.
            let asks_for_replication = is_database
                && self.names == Names::Bare
                && unsafe {
                    let vfs = (self.api.uri_parameter)(path, c"vfs".as_ptr());
                    !vfs.is_null() && CStr::from_ptr(vfs) == self.name.as_c_str()
                };
            if asks_for_replication {
                return refuse(
                    "the name of a replicated database has no slash. If a framework has turned it into a path, pass that a connection instead",
                );
            }
            return Ok(false);
        };
        if flags & abi::OPEN_WAL != 0 {
            // SAFETY: the caller's promise.
            return unsafe { file::open_wal(&self.api, path, file) }.map(|()| true);
        }
        // A super-journal is named after the main database, but protects attached ordinary files. They
        // must be able to find it after a crash.
        if flags & abi::OPEN_SUPER_JOURNAL != 0 && self.names.is_directory() {
            return Ok(false);
        }
        if !is_database {
            return refuse("a replicated database has no rollback journal");
        }
        // SAFETY: the path of a database carries its URI parameters.
        let is_set =
            |parameter: &CStr| unsafe { (self.api.uri_boolean)(path, parameter.as_ptr(), 0) != 0 };
        if is_set(c"immutable") || is_set(c"nolock") {
            return refuse("a replicated database cannot be opened with immutable or nolock");
        }
        if self.names.needs_uri_support(bytes) {
            return refuse("URIs are off in this program, so only file:NAME?vfs=dq itself works");
        }
        let Ok(name) = str::from_utf8(name) else {
            return refuse("the name is not UTF-8");
        };
        let provider = lock(&self.provider).clone();
        let name = &format!("{}{name}", provider.prefix());
        // SAFETY: the path is that of a database.
        let parameters = match unsafe { uri::parameters(&self.api, path, &*provider) } {
            Ok(parameters) => parameters,
            Err(why) => return refuse(&why),
        };
        let locking = if flags & abi::OPEN_READWRITE == 0 {
            Locking::Never
        } else if parameters.is_immediate.unwrap_or(provider.is_immediate()) {
            Locking::AtFirstRead
        } else {
            Locking::AtFirstWrite
        };
        let database = Database::new(provider.open(name, parameters)?, locking);
        self.names.prepare_stub(bytes, name)?;
        // SAFETY: the caller's promise, and the VFS asks for files of the necessary size.
        unsafe { file::open_database(&self.api, path, file, database) };
        Ok(true)
    }
}

/// # Safety
///
/// `raw` must have been registered by this module.
unsafe fn vfs(raw: *mut RawVfs) -> &'static Vfs {
    // SAFETY: the caller's promise.
    unsafe { &*(*raw).data.cast() }
}

unsafe extern "C" fn open(
    raw: *mut RawVfs,
    path: Text,
    file: *mut RawFile,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: see the module. Temporary files have no path, and `out_flags` is optional.
    unsafe {
        let vfs = vfs(raw);
        (*file).methods = ptr::null();
        match catch(codes::CANTOPEN, || {
            Ok(!path.is_null() && vfs.open(path, file, flags)?)
        }) {
            Ok(true) => {
                if !out_flags.is_null() {
                    out_flags.write(flags);
                }
                OK
            }
            Ok(false) => ((*vfs.base.0).open)(vfs.base.0, path, file, flags, out_flags),
            Err(error) => {
                vfs.api.report(&error);
                lock(&vfs.provider).refused(&error);
                error.code
            }
        }
    }
}

unsafe extern "C" fn delete(raw: *mut RawVfs, path: Text, sync: c_int) -> c_int {
    // SAFETY: see the module.
    unsafe {
        let Vfs { base, names, .. } = vfs(raw);
        match (
            names.companion_exists(CStr::from_ptr(path).to_bytes()),
            (*base.0).delete,
        ) {
            (None, Some(delete)) => delete(base.0, path, sync),
            _ => OK,
        }
    }
}

unsafe extern "C" fn access(
    raw: *mut RawVfs,
    path: Text,
    flags: c_int,
    result: *mut c_int,
) -> c_int {
    // SAFETY: see the module.
    unsafe {
        let Vfs { base, names, .. } = vfs(raw);
        let Some(exists) = names.companion_exists(CStr::from_ptr(path).to_bytes()) else {
            return ((*base.0).access)(base.0, path, flags, result);
        };
        result.write(exists.into());
        OK
    }
}

unsafe extern "C" fn full_pathname(
    raw: *mut RawVfs,
    path: Text,
    size: c_int,
    output: *mut c_char,
) -> c_int {
    // SAFETY: see the module. The length is checked before the copy.
    unsafe {
        let Vfs { base, names, .. } = vfs(raw);
        let name = CStr::from_ptr(path).to_bytes();
        if names.is_directory() || names.file_name(name).is_none() {
            return ((*base.0).full_pathname)(base.0, path, size, output);
        }
        if name.len() >= size as usize {
            return codes::CANTOPEN;
        }
        ptr::copy(path, output, name.len() + 1);
        OK
    }
}

unsafe extern "C" fn sleep(raw: *mut RawVfs, microseconds: c_int) -> c_int {
    if connection::defer_sleep(Duration::from_micros(microseconds.max(0) as u64)) {
        return microseconds;
    }
    // SAFETY: see the module.
    unsafe {
        let base = vfs(raw).base.0;
        ((*base).sleep)(base, microseconds)
    }
}
