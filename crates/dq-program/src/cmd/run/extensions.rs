//! `--extension`: loadable SQLite extensions for all of the node's connections.
//!
//! Each file is loaded once, at start-up, and never unloaded. `sqlite3_load_extension` is not used, because it would open
//! the file again for each connection, through a VFS that has no files.

use std::ffi::{CStr, CString, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dq_vfs::{Db, Extension, ExtensionInit, TempStore, Version, Vfs};
use nix::libc;

use crate::Result;

/// Loads the files, and returns their extensions in the same order.
///
/// # Errors
/// A file cannot be loaded, is not an SQLite extension, or fails to initialise a connection.
pub(super) fn load(files: &[PathBuf]) -> Result<Vec<Extension>> {
    let mut loaded = Vec::new();
    // An empty DQ_EXTENSION names no file.
    for file in files.iter().filter(|file| !file.as_os_str().is_empty()) {
        let named = |error| format!("--extension {}: {error}", file.display());
        let init = entry_point(file).map_err(named)?;
        // SAFETY: the operator vouches for the library, which stays loaded.
        loaded.push(unsafe { Extension::new(init) });
        // Otherwise the node would start, and then reject every client.
        try_out(&loaded).map_err(named)?;
    }
    Ok(loaded)
}

/// Opens a connection with the extensions.
fn try_out(extensions: &[Extension]) -> Result<()> {
    let vfs = Vfs::register_extended(extensions.iter().copied(), TempStore::unbounded())?;
    match Db::open(&vfs, b"extension", Version::empty(1)) {
        Ok(_) => Ok(()),
        Err(error) => bail!("{error}: fix the cause, or start without this extension"),
    }
}

/// Loads a library and finds its entry point, by the rules of <https://sqlite.org/loadext.html>.
fn entry_point(file: &Path) -> Result<ExtensionInit> {
    let mut suffixed = file.as_os_str().to_owned();
    suffixed.push(std::env::consts::DLL_SUFFIX);
    let path = [file, Path::new(&suffixed)]
        .into_iter()
        .find(|path| path.is_file());
    // Given a bare name, `dlopen` would search the system's directories instead.
    let path = CString::new(
        std::path::absolute(path.unwrap_or(file))?
            .as_os_str()
            .as_bytes(),
    )?;
    // SAFETY: the path is NUL-terminated. The operator vouches for the library's code.
    let library = unsafe { libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    if library.is_null() {
        // SAFETY: after a failure, `dlerror` returns a string that is valid until this thread calls it again.
        let why = unsafe { CStr::from_ptr(libc::dlerror()) }.to_string_lossy();
        bail!("{why}: give the path of a shared library that was built for this machine");
    }
    let names = entry_point_names(file);
    for name in &names {
        let name = CString::new(name.as_str())?;
        // SAFETY: the library is loaded, and the name is NUL-terminated.
        let symbol = unsafe { libc::dlsym(library, name.as_ptr()) };
        if !symbol.is_null() {
            // SAFETY: SQLite prescribes this signature for a function of this name.
            return Ok(unsafe { std::mem::transmute::<*mut c_void, ExtensionInit>(symbol) });
        }
    }
    bail!(
        "the library has no function {}: give an SQLite extension, under its original file name",
        names.join(" or ")
    )
}

/// Returns the possible names of a file's entry point.
fn entry_point_names(file: &Path) -> Vec<String> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.to_ascii_lowercase();
    let stem = name.strip_prefix("lib").unwrap_or(&name).split('.').next();
    let with = |is_kept: fn(&char) -> bool| {
        let kept: String = stem.unwrap_or_default().chars().filter(is_kept).collect();
        format!("sqlite3_{kept}_init")
    };
    let mut names = vec![
        "sqlite3_extension_init".to_owned(),
        with(char::is_ascii_alphabetic),
        with(char::is_ascii_alphanumeric),
    ];
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_point_is_named_after_the_file() {
        for (file, names) in [
            (
                "/usr/lib/libMath-Func.4.8.so",
                &["sqlite3_mathfunc_init"][..],
            ),
            ("a.b/vec0", &["sqlite3_vec_init", "sqlite3_vec0_init"]),
        ] {
            assert_eq!(entry_point_names(Path::new(file))[1..], *names);
        }
    }
}
