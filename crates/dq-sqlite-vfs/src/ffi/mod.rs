//! The boundary to SQLite. All unsafe code is here, and no panic leaves it.

mod abi;
mod connection;
pub(crate) mod drivers;
mod file;
mod rollback;
pub(crate) mod self_test;
mod stepping;
mod uri;
mod vfs;

use crate::names::{Directory, Names};
use crate::{Error, Provider, codes};
use abi::Api;
use dq_os::lock;
use std::ffi::{CString, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use vfs::Vfs;

/// Every VFS that was registered. They are never freed, since connections may be using them.
static REGISTERED: Mutex<Vec<&'static Vfs>> = Mutex::new(Vec::new());

/// Registers the VFS `name`, in which names without a slash are the databases of `provider`.
///
/// Registering a name again replaces its provider for new connections. Fails if SQLite is older than
/// 3.39, or fails the self-test. The self-test opens connections, which runs automatic extensions.
///
/// # Safety
///
/// `api` must be null or the `sqlite3_api_routines` that SQLite passes to an extension. That copy of
/// SQLite and its current default VFS must stay loaded.
pub unsafe fn register(
    api: *const c_void,
    name: &str,
    provider: Arc<dyn Provider>,
) -> Result<(), Error> {
    // SAFETY: the caller's promise.
    install(
        unsafe { Api::new(api) }?,
        name,
        |_| Ok(Names::Bare),
        provider,
    )
}

/// Like [`register`], but the databases are the files directly in `directory`, and the VFS becomes
/// the default one.
///
/// Opening a database creates a stub file there if possible, for programs that check that it exists.
/// An ordinary SQLite file of that name, or another database's stub, is refused with `SQLITE_CANTOPEN`.
///
/// # Safety
///
/// As for [`register`].
pub unsafe fn register_directory(
    api: *const c_void,
    name: &str,
    directory: &Path,
    provider: Arc<dyn Provider>,
) -> Result<(), Error> {
    let names = |base: vfs::Base| {
        let resolved = base.full_directory_path(directory)?;
        // The application may change its working directory.
        let path = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        Ok(Names::Directory(Directory::new(path, resolved)))
    };
    // SAFETY: the caller's promise.
    install(unsafe { Api::new(api) }?, name, names, provider)
}

/// Registers a default VFS that makes `file:NAME?vfs=dq` work where URIs are off. SQLite would otherwise create an
/// ordinary file of that very name.
///
/// # Safety
///
/// As for [`register`].
pub unsafe fn register_uris(
    api: *const c_void,
    name: &str,
    provider: Arc<dyn Provider>,
) -> Result<(), Error> {
    // SAFETY: the caller's promise.
    install(
        unsafe { Api::new(api) }?,
        name,
        |_| Ok(Names::Uris),
        provider,
    )
}

fn install(
    api: Api,
    name: &str,
    names: impl FnOnce(vfs::Base) -> Result<Names, Error>,
    provider: Arc<dyn Provider>,
) -> Result<(), Error> {
    let name = CString::new(name)
        .map_err(|_| Error::new(codes::MISUSE, "the name of the VFS contains a null byte"))?;
    let is_tested = lock(&REGISTERED).iter().any(|vfs| vfs.api.is_same(&api));
    if !is_tested {
        self_test::run(api)?;
    }
    let base = vfs::Base::default_of(&api)?;
    let names = names(base)?;
    let mut registered = lock(&REGISTERED);
    match registered
        .iter()
        .find(|vfs| vfs.api.is_same(&api) && vfs.name == name)
    {
        Some(vfs) if vfs.names == names => {
            let _previous = std::mem::replace(&mut *lock(&vfs.provider), provider);
        }
        Some(_) => {
            let message = format!("the VFS {name:?} is already registered for other paths");
            return Err(Error::new(codes::MISUSE, message));
        }
        None => registered.push(Vfs::register(api, base, name, names, provider)?),
    }
    Ok(())
}

/// Runs a callback, and turns a panic into an error with the given code.
fn catch<T>(code: c_int, callback: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(callback))
        .unwrap_or_else(|_| Err(Error::new(code, "internal error: dq's VFS panicked")))
}

/// Ends the process with status 1. No exit handler runs, since one could use a connection whose mutex this thread holds.
pub(crate) fn exit_at_once() -> ! {
    // SAFETY: it takes no pointer, and does not return.
    unsafe { nix::libc::_exit(1) }
}
