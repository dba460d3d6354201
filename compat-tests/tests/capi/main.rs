//! dq's C libraries under C programs, and under programs that were built for C dqlite.
//!
//! `scripts/build-capi` installs the library into a directory, as a package would, in the profile
//! of these tests; once with an SQLite of its own, and once on the system's.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use dq_blackbox::servers::{Kind, Options};

mod backup;
mod cowsql;
mod demo;
mod extensions;
mod failover;
mod interface;
mod member;
mod memory;
mod monitoring;
mod package;
mod recovery;
mod scenario;
mod silent_leader;
mod sql;
mod stock;
mod transaction_settings;

/// Returns the root of the repository.
fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("compat-tests lies in the repository")
}

/// Returns the directory of the library, which the first test builds.
fn library() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("build-capi", &[], "capi"))
}

/// As [`library`], on the system's SQLite.
fn library_on_system_sqlite() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build("build-capi", &["--system-sqlite"], "capi-system"))
}

/// Returns the settings with which a server of [`Kind::C`] loads one of these libraries instead of C dqlite.
fn on_library(dir: &Path) -> Options {
    Options {
        environment: vec![("DQLITE_LIB".into(), dir.join("lib/libdqlite.so.1").into())],
        ..Options::default()
    }
}

/// Runs a build script and returns its output directory.
fn build(script: &str, options: &[&str], name: &str) -> PathBuf {
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let mut command = Command::new(repository().join("scripts").join(script));
    if cfg!(debug_assertions) {
        command.arg("--dev");
    }
    if let Some(program) = Kind::Dq.program() {
        command.env("DQ_BINARY", program);
    }
    let status = command.args(options).arg(&out).status();
    let status = status.expect("bash runs");
    assert!(status.success(), "scripts/{script}: {status}");
    out
}
