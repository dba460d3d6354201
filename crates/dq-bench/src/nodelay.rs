//! A library that is preloaded into nodes of C dqlite, which leave Nagle's algorithm on. With it
//! their sockets have TCP_NODELAY, so a comparison shows the differences apart from that.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use crate::preload;

const SOURCE: &str = include_str!("nodelay.c");

/// Compiles the library into a directory, with `cc`, and returns its absolute path.
///
/// # Errors
/// There is no C compiler, or it fails.
pub(crate) fn build(dir: &Path) -> io::Result<PathBuf> {
    preload::build(dir, "dq-nodelay", SOURCE)
}

/// Returns the environment variables that preload it.
pub(crate) fn environment(library: &Path) -> Vec<(OsString, OsString)> {
    vec![("LD_PRELOAD".into(), library.into())]
}
