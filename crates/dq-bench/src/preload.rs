//! Compiles the small C libraries that benchmarks preload into their subjects.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles a library into a directory, with `cc`, and returns its absolute path.
///
/// # Errors
/// There is no C compiler, or it fails.
pub(crate) fn build(dir: &Path, name: &str, code: &str) -> io::Result<PathBuf> {
    let source = dir.join(format!("{name}.c"));
    std::fs::write(&source, code)?;
    let library = source.with_extension("so");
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
