//! `libdq_sqlite.so`: lets a program in any language run its own SQLite on dq's replicated databases.
//!
//! It needs SQLite 3.39 or newer. The Debian package installs it in `/usr/lib/dq`. The crate
//! `dq-sqlite-vfs` describes names, locks, errors and what is not supported.
//!
//! # Loading
//!
//! Load it as an extension on any connection, and then open a URI:
//!
//! ```text
//! $ DQ_SERVER=10.0.0.1:9000 sqlite3
//! sqlite> .load /usr/lib/dq/libdq_sqlite
//! sqlite> .open file:notes?vfs=dq
//! ```
//!
//! Or preload it into an unmodified program that links SQLite dynamically:
//!
//! ```text
//! $ export DQ_SERVER=10.0.0.1:9000 DQ_SQLITE_DIR=/srv/dq
//! $ LD_PRELOAD=/usr/lib/dq/libdq_sqlite.so sqlite3 /srv/dq/notes
//! ```
//!
//! The cluster's databases get their stubs before the program starts. The program cannot read, delete or rename a stub.
//! A SQLite that bypasses the library, such as a static one, cannot create a journal in the directory, and needs
//! `dq-server exec --mount`. The reason for a refusal goes to standard error.
//!
//! # Environment
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `DQ_SERVER` | Comma-separated nodes. Reads go to the one on this machine, to the first that responds, or to another member. Writes go to the leader, which must be reachable at its advertised address. | required |
//! | `DQ_SECRET_FILE`, `DQ_SECRET` | The cluster's secret, or a file that was issued from it. | no TLS |
//! | `DQ_TLS_CERT`, `DQ_TLS_KEY`, `DQ_TLS_CA` | The PEM files for mutual TLS: all or none. | no TLS |
//! | `DQ_SQLITE_DIR` | The files directly in this directory are the replicated databases of the same names. All other paths are ordinary files. | none |
//! | `DQ_SQLITE_PREFIX` | What precedes the name of such a file in the name of its database. | none |
//! | `DQ_SQLITE_CACHE_MIB` | The page cache that all connections of the process share, in addition to SQLite's own. | 64 |
//! | `DQ_SQLITE_TIMEOUT_MS` | How long a statement waits for the cluster. | 30000 |
//! | `DQ_SQLITE_IMMEDIATE` | `1` makes every `BEGIN` take the write lock at its first read. | `0` |
//!
//! `DQ_SQLITE_DIR` is read when the library is loaded into SQLite, `DQ_SQLITE_IMMEDIATE` at each open,
//! and the others at the first transaction. If one of those is invalid, statements fail with 14
//! (`SQLITE_CANTOPEN`), and `PRAGMA dq_error` names it.
//!
//! # Resources
//!
//! A connection uses one socket for reads and one for writes. The sockets of the last eight
//! closed connections are kept for reuse. While a write lock is held, one thread sends keepalives: a
//! process that is stopped, or whose machine goes silent, loses its locks after three seconds.
//!
//! After `fork()`, the child can use inherited connections and open new ones. A transaction that was
//! open during the fork belongs to the parent, and fails in the child.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod deep_bind;
mod directory;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod files;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod preload;
mod process;
mod remote;
mod settings;
mod stderr;

use dq_sqlite_vfs::Error;
use dq_wire::codes::{ERROR, OK_LOAD_PERMANENTLY};
use std::ffi::{CString, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::sync::Arc;

/// The position of `sqlite3_mprintf` in `sqlite3_api_routines`.
const MPRINTF: usize = 69;

/// The entry point, which SQLite derives from the name of the file.
///
/// # Safety
///
/// Only SQLite may call it, as it calls any extension.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_dqsqlite_init(
    _db: *mut c_void,
    message: *mut *mut c_char,
    api: *const c_void,
) -> c_int {
    type Mprintf = unsafe extern "C" fn(*const c_char, ...) -> *mut c_char;
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    preload::keep_loaded(api);
    // SAFETY: SQLite passes its routines.
    let Err(error) = (unsafe { register(api) }) else {
        return OK_LOAD_PERMANENTLY;
    };
    if !api.is_null() && !message.is_null() {
        let text = CString::new(error.message).unwrap_or_default();
        // SAFETY: every version of SQLite has this routine, and frees the message.
        unsafe {
            *message = api.cast::<Mprintf>().add(MPRINTF).read()(c"%s".as_ptr(), text.as_ptr())
        };
    }
    ERROR
}

/// Registers the VFS `dq`, and a default VFS for the directory if there is one.
///
/// # Safety
///
/// As for [`dq_sqlite_vfs::register`].
unsafe fn register(api: *const c_void) -> Result<(), Error> {
    // SAFETY: the caller's promise.
    let result = catch_unwind(|| unsafe {
        directory::prepare();
        dq_sqlite_vfs::register_uris(api, "dq-uri", Arc::new(remote::Cluster))?;
        // Before `dq`, so that it passes paths on to this one, as for ATTACH.
        if let Some(directory) = settings::directory() {
            dq_sqlite_vfs::register_directory(
                api,
                "dq-dir",
                &directory,
                Arc::new(directory::Databases {
                    prefix: settings::prefix(),
                }),
            )?;
        }
        dq_sqlite_vfs::register(api, "dq", Arc::new(remote::Cluster))
    });
    result.unwrap_or_else(|_| Err(Error::new(ERROR, "internal error: dq panicked")))
}
