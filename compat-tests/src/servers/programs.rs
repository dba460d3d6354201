//! Locates the programs that tests run, and skips tests whose program is missing.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// The implementation that a server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A C library: Debian's `libdqlite.so.0`, or the one that `DQLITE_LIB` names.
    C,
    /// dq: the program `dq-server`, found by [`Kind::program`].
    Dq,
}

impl Kind {
    /// Returns the program that runs a node of this kind.
    ///
    /// `c-node` is built with this package. `dq-server` is the one that `DQ_SERVER` names, else the one in the build
    /// directory of the running test: its own profile first, then release, then debug. `None` if there is none.
    pub fn program(self) -> Option<PathBuf> {
        match self {
            Kind::C => built_program("c-node"),
            Kind::Dq => match std::env::var_os("DQ_SERVER") {
                Some(path) => Some(PathBuf::from(path)),
                None => built_program("dq-server"),
            },
        }
    }

    /// Returns whether a test of this kind can run here; if not, reports that on stderr.
    ///
    /// # Panics
    /// If `CI` is set and the program is missing: nothing may be skipped silently there.
    pub fn available_or_skip(self) -> bool {
        if self.program().is_some() {
            return true;
        }
        skip(&format!(
            "no program for servers of kind {self:?}; build dq-server or set DQ_SERVER"
        ));
        false
    }
}

/// Reports on stderr that a test is skipped, and the reason.
///
/// # Panics
/// If `CI` is set.
pub fn skip(why: &str) {
    assert!(
        std::env::var_os("CI").is_none(),
        "may not be skipped in CI: {why}"
    );
    eprintln!("SKIPPED: {why}");
}

/// Looks for a binary of this build: `target/<profile>/deps/test-…` or `target/<profile>/tool`.
fn built_program(name: &str) -> Option<PathBuf> {
    let exe = std::env::current_exe().ok()?;
    let dir = exe.parent()?;
    let profile_dir = if dir.ends_with("deps") {
        dir.parent()?
    } else {
        dir
    };
    let target = profile_dir.parent()?;
    [
        profile_dir.join(name),
        target.join("release").join(name),
        target.join("debug").join(name),
    ]
    .into_iter()
    .find(|path| path.is_file())
}

/// Finds the program `name` along PATH.
pub fn find_in_path(name: impl AsRef<Path>) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|dir| dir.join(name.as_ref()))
        .find(|file| file.is_file())
}

/// Finds the program `name` along PATH, or returns `None` after reporting that a test is skipped.
///
/// # Panics
/// If it is missing and `CI` is set.
pub fn find_in_path_or_skip(name: impl AsRef<OsStr>) -> Option<PathBuf> {
    let name = name.as_ref();
    let found = find_in_path(name);
    if found.is_none() {
        skip(&format!("no program {} in PATH", name.to_string_lossy()));
    }
    found
}
