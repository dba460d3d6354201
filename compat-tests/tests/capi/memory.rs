//! The library under C programs in valgrind: no invalid reads or writes, and no leaks.
//!
//! The same with AddressSanitizer, by hand:
//!
//! ```text
//! export CARGO_TARGET_DIR=target/asan RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=address
//! export CFLAGS_x86_64_unknown_linux_gnu='-fsanitize=address -fno-omit-frame-pointer'
//! cargo build --locked --target x86_64-unknown-linux-gnu -p dq-capi
//! for program in capi clients hosts servers; do
//!     gcc -std=gnu23 -g -fsanitize=address -Icrates/dq-capi/include compat-tests/c/$program.c \
//!         target/asan/x86_64-unknown-linux-gnu/debug/libdqlite.a -lpthread -ldl -lm -o target/asan/$program
//!     ASAN_OPTIONS=handle_segv=0:handle_sigbus=0:handle_sigfpe=0 target/asan/$program "$(mktemp -d)" || break
//! done
//! ```

use std::path::Path;
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::{needs, or_return};

use crate::extensions::{SHARED, SOURCES};
use crate::interface::compile_shared;
use crate::{library, library_on_system_sqlite};

/// The optimiser may compare the payload of an `Option` before its tag, which valgrind reports as a branch on an
/// uninitialised value. These crates forbid unsafe code, so no such report about their own instructions is real.
const SAFE_RUST: &str = "{
    dq-raft
    Memcheck:Cond
    fun:*dq_raft*
}
{
    dq-server
    Memcheck:Cond
    fun:*dq_server*
}
";

/// Compiles a program for a library and runs it under valgrind, with a directory and an argument.
fn check(sources: &[&str], library: &Path, options: &[&str], argument: &str) {
    needs!("valgrind");
    let scratch = tempfile::tempdir().expect("a directory");
    let program = or_return!(compile_shared(scratch.path(), sources, library, options));
    let data = tempfile::tempdir().expect("a directory");
    let suppressions = scratch.path().join("suppressions");
    std::fs::write(&suppressions, SAFE_RUST).expect("the file can be written");
    Command::new("valgrind")
        .arg(format!("--suppressions={}", suppressions.display()))
        // valgrind runs one thread at a time, and by default a busy thread can starve the others for minutes.
        .arg("--fair-sched=yes")
        .args(["--quiet", "--error-exitcode=9", "--leak-check=full"])
        .arg("--show-leak-kinds=definite")
        .arg("--errors-for-leak-kinds=definite")
        .arg(program)
        .arg(data.path())
        .arg(argument)
        .succeeds();
}

#[test]
fn every_function_and_its_misuse_pass_valgrind() {
    check(&["capi.c"], library(), &[], "");
    check(&["servers.c"], library(), &[], "");
    check(&["hosts.c"], library(), &[], "3");
}

#[test]
fn node_lifecycle_passes_valgrind() {
    check(&["clients.c"], library(), &[], "3");
}

#[test]
fn extensions_and_log_functions_pass_valgrind() {
    check(&SOURCES, library(), &[], "own");
}

#[test]
#[ignore = "needs another build, in the part `release`"]
fn system_sqlite_build_passes_valgrind() {
    let library = library_on_system_sqlite();
    check(&SOURCES, library, &SHARED, "shared");
    check(&["clients.c"], library, &[], "3");
}
