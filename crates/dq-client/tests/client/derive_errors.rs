//! Checks where the compiler reports a misused `#[derive(FromRow)]`.
//!
//! This calls `rustc` with the library that Cargo has already built. `trybuild` would build all dependencies again.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The lines with a comment must have an error that contains it, and the others must have none.
const PROGRAM: &str = r#"
// As in a program that depends only on dq-server.
use renamed::{self as dq_client, FromRow};

struct Opaque;

#[derive(FromRow)]
struct Types {
    id: i64,
    opaque: Opaque, // FromValue
    #[dq(default)]
    time: std::time::SystemTime, // Default
}
#[derive(FromRow)]
struct Misspelt {
    #[dq(renam = "a")] // expected `rename = "column"` or `default`
    id: i64,
}
#[derive(FromRow)]
struct DefaultFunction {
    #[dq(default = "one")] // expected `rename = "column"` or `default`
    id: i64,
}
#[derive(FromRow)]
struct Unquoted {
    #[dq(rename = a)] // expected string literal
    id: i64,
}
#[derive(FromRow)]
struct Repeated {
    #[dq(rename = "a")]
    #[dq(rename = "b")] // given twice
    id: i64,
}
#[derive(FromRow)]
#[dq(rename = "a")] // belongs on a field
struct Renamed(i64);

#[derive(FromRow)]
#[dq(default)] // Default
struct WithoutDefault(i64);

#[derive(FromRow)]
enum Choice { One } // a struct with fields
"#;

/// Returns what is in a directory.
fn children(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Returns the metadata of the latest build of this crate. There may be several, with different features.
fn library(outputs: &[PathBuf]) -> PathBuf {
    let builds = outputs.iter().flat_map(children).filter(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("libdq_client-") && name.ends_with(".rlib")
    });
    let latest = builds.max_by_key(|file| file.metadata().and_then(|it| it.modified()).ok());
    latest
        .expect("this test was linked with one")
        .with_extension("rmeta")
}

#[test]
fn misuse_is_reported_where_it_is_written() {
    let scratch = tempfile::tempdir().expect("a directory");
    fs::write(scratch.path().join("misuse.rs"), PROGRAM).expect("written");
    let test = env::current_exe().expect("it is known");
    // Cargo puts each result into `build/PACKAGE/HASH/out`.
    let builds = children(test.ancestors().nth(4).expect("Cargo has built it")).flat_map(children);
    let outputs = Vec::from_iter(builds.map(|it| it.join("out")));
    let output = Command::new(env::var_os("RUSTC").unwrap_or("rustc".into()))
        .current_dir(scratch.path())
        .args(["misuse.rs", "--edition=2024", "--crate-type=lib"])
        .args(["--emit=metadata", "--error-format=short", "-Awarnings"])
        .args(
            outputs
                .iter()
                .map(|it| format!("-Ldependency={}", it.display())),
        )
        .arg(format!("--extern=renamed={}", library(&outputs).display()))
        .output();
    let errors = String::from_utf8(output.expect("rustc runs").stderr).expect("text");
    for (line, number) in PROGRAM.lines().zip(1..) {
        let place = format!("misuse.rs:{number}:");
        let error = errors.lines().find(|error| error.starts_with(&place));
        let is_right = match line.split_once(" // ") {
            Some((_, expected)) => error.is_some_and(|error| error.contains(expected)),
            None => error.is_none(),
        };
        assert!(is_right, "line {number}: {line}\n{errors}");
    }
}
