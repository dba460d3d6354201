//! A library that is preloaded into nodes of C dqlite, which leave Nagle's algorithm on. With it
//! their sockets have TCP_NODELAY, so a comparison shows the differences apart from that.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = include_str!("nodelay.c");

/// Compiles the library into a directory, with `cc`, and returns its absolute path.
///
/// # Errors
/// There is no C compiler, or it fails.
pub(crate) fn build(dir: &Path) -> io::Result<PathBuf> {
    let source = dir.join("dq-nodelay.c");
    std::fs::write(&source, SOURCE)?;
    let library = dir.join("dq-nodelay.so");
    let status = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o"])
        .arg(&library)
        .arg(&source)
        .arg("-ldl")
        .status()?;
    if status.success() {
        library.canonicalize()
    } else {
        Err(io::Error::other(format!("cc ended with {status}")))
    }
}

/// Returns the environment variables that preload it.
pub(crate) fn environment(library: &Path) -> Vec<(OsString, OsString)> {
    vec![("LD_PRELOAD".into(), library.into())]
}
