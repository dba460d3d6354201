//! Builds or locates the programs that tests run, and skips tests whose prerequisites are missing.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;

use crate::program::Run;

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
    /// `DQ_BINARY` overrides this workspace's `dq-server`, and `DQ_C_NODE` its `c-node`. Tests build the program, so only a
    /// benchmark can get `None`.
    pub fn program(self) -> Option<PathBuf> {
        let (name, variable) = match self {
            Kind::Dq => ("dq-server", "DQ_BINARY"),
            Kind::C => ("c-node", "DQ_C_NODE"),
        };
        if let Some(path) = env::var_os(variable) {
            return Some(path.into());
        }
        // Cargo has built the binaries of the test's own package.
        let own = env::var_os(format!("CARGO_BIN_EXE_{name}"));
        own.map(PathBuf::from)
            .or_else(|| built(name, &["--bin", name]))
    }

    /// Builds the program, and returns whether a test of this kind can run here; if not, reports that on stderr.
    ///
    /// # Panics
    /// If the build fails, or if `CI` is set and C dqlite is missing.
    pub fn available_or_skip(self) -> bool {
        if self == Kind::C {
            needs_system("C dqlite");
        }
        if self == Kind::C && !*HAS_C_DQLITE {
            skip("C dqlite is not installed; run scripts/setup or set DQLITE_LIB");
            return false;
        }
        assert!(self.program().is_some(), "no program for {self:?}");
        true
    }
}

/// A program that runs a node in place of [`Kind::program`].
#[derive(Debug, Clone)]
pub enum Substitute {
    /// Another build of the same program, such as that of an earlier release.
    Build(PathBuf),
    /// The example `notes`. Its embedded node chooses its own id, and takes no latency or busy timeout.
    Notes(PathBuf),
}

static HAS_C_DQLITE: LazyLock<bool> = LazyLock::new(|| {
    let libraries = Command::new("/sbin/ldconfig").arg("-p").output();
    env::var_os("DQLITE_LIB").is_some()
        || libraries
            .is_ok_and(|ran| String::from_utf8_lossy(&ran.stdout).contains("libdqlite.so.0"))
});

/// Builds `libdq_sqlite.so`, and returns its path.
///
/// # Panics
/// If the build fails.
pub fn sqlite_extension() -> PathBuf {
    built("libdq_sqlite.so", &["--lib"]).expect("libdq_sqlite.so is built")
}

/// Builds dq's `libdqlite.so`, and returns its path.
///
/// # Panics
/// If the build fails.
pub fn c_library() -> PathBuf {
    built("libdqlite.so", &["--lib"]).expect("libdqlite.so is built")
}

/// Builds the example `notes`, and returns its path.
///
/// # Panics
/// If the build fails.
pub fn notes_example() -> PathBuf {
    built("notes", &["--bin", "notes"]).expect("notes is built")
}

/// Declares that a test needs root or a system package. This keeps such a test out of the everyday run even if its
/// author's machine has them.
///
/// # Panics
/// If `DQ_SELF_CONTAINED` is set, as in the part `unit` of `scripts/test`.
pub fn needs_system(what: &str) {
    assert!(
        env::var_os("DQ_SELF_CONTAINED").is_none(),
        "mark this test with #[ignore = \"needs {what}\"], so that `scripts/test system` runs it"
    );
}

/// Reports on stderr that a test is skipped, and the reason.
///
/// # Panics
/// If `CI` is set.
pub fn skip(why: &str) {
    assert!(
        env::var_os("CI").is_none(),
        "may not be skipped in CI: {why}"
    );
    // The test harness would capture `eprintln!`, and discard it when the test passes.
    let test = thread::current();
    let line = format!("SKIPPED: {}: {why}\n", test.name().unwrap_or("a test"));
    io::stderr()
        .write_all(line.as_bytes())
        .expect("stderr is open");
}

/// Returns a file in the running program's build directory, `target/<profile>`.
///
/// Cargo does not update other packages' binaries for a test, so a test first builds `targets`, unless `DQ_BUILT` says
/// that its caller has done so.
fn built(file: &'static str, targets: &[&str]) -> Option<PathBuf> {
    static FRESH: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let this = env::current_exe().ok()?;
    let mut dir = this.parent()?;
    // Cargo puts a test into `build/PACKAGE/HASH/out`.
    if let Some(build) = dir
        .ancestors()
        .nth(3)
        .filter(|it| it.ends_with("build") && dir.ends_with("out"))
    {
        dir = build.parent()?;
        let mut fresh = FRESH.lock().unwrap_or_else(PoisonError::into_inner);
        if env::var_os("DQ_BUILT").is_none() && !fresh.contains(file) {
            cargo_build(dir)?.args(targets).succeeds();
            fresh.insert(file);
        }
    }
    Some(dir.join(file)).filter(|path| path.is_file())
}

/// Returns a command that builds into `dir`, reusing what `cargo test` has compiled.
fn cargo_build(dir: &Path) -> Option<Command> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    // Selecting any test enables the features of dev-dependencies. This one is small.
    cargo.args(["build", "--workspace", "--locked", "--test", "vectors"]);
    cargo.arg("--target-dir").arg(dir.parent()?);
    if env::var_os("DQ_OPTIMIZED").is_some() {
        cargo.args(["--config", "../../.cargo/optimized.toml"]);
    }
    if !dir.ends_with("debug") {
        cargo.arg("--profile").arg(dir.file_name()?);
    }
    // Cargo sets these variables for the running test. Passing them on would make build scripts rerun.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    Some(cargo)
}

/// Finds the program `name` along PATH.
pub fn find_in_path(name: impl AsRef<Path>) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path)
        .map(|dir| dir.join(name.as_ref()))
        .find(|file| file.is_file())
}

/// Finds the program `name` along PATH, or returns `None` after reporting that a test is skipped.
///
/// # Panics
/// If it is missing and `CI` is set.
pub fn find_in_path_or_skip(name: impl AsRef<OsStr>) -> Option<PathBuf> {
    let name = name.as_ref();
    needs_system(&name.to_string_lossy());
    let found = find_in_path(name);
    if found.is_none() {
        skip(&format!("no program {} in PATH", name.to_string_lossy()));
    }
    found
}
