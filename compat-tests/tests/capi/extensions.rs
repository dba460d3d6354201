//! The library's extensions to the C dqlite API, and its coexistence with the host application's SQLite.

use std::process::Command;

use dq_blackbox::or_return;
use dq_blackbox::program::Run;

use crate::interface::compile_shared;
use crate::{library, library_on_system_sqlite};

/// The program's files.
pub(crate) const SOURCES: [&str; 2] = ["extensions.c", "extension.c"];

/// Options for building it on the system's SQLite.
pub(crate) const SHARED: [&str; 3] = ["-DSHARED", "-Wl,--no-as-needed", "-lsqlite3"];

#[test]
fn node_accepts_weight_logger_and_sqlite_extension() {
    let scratch = tempfile::tempdir().expect("a directory");
    let program = or_return!(compile_shared(scratch.path(), &SOURCES, library(), &[]));
    let data = tempfile::tempdir().expect("a directory");
    Command::new(program).arg(data.path()).arg("own").succeeds();
}

#[test]
#[ignore = "needs another build, in the part `release`"]
fn system_sqlite_is_shared_in_both_threading_modes() {
    let scratch = tempfile::tempdir().expect("a directory");
    let library = library_on_system_sqlite();
    let program = or_return!(compile_shared(scratch.path(), &SOURCES, library, &SHARED));
    for mode in ["shared", "single"] {
        let data = tempfile::tempdir().expect("a directory");
        Command::new(&program).arg(data.path()).arg(mode).succeeds();
    }
}
