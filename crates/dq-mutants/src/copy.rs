//! Copies the source tree with all mutants woven in, and builds the test binary and `dq-server` from the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::{env, fs, io};

use crate::{read, root, woven};

/// What cargo needs to build the workspace, apart from its members.
const SETTINGS: [&str; 3] = [".cargo", "Cargo.lock", "Cargo.toml"];

/// What the members' tests include from outside.
const INCLUDED: [&str; 2] = ["README.md", "docs"];

/// The subdirectory of the copy that holds the workspace members. Cargo derives artifact names from a package's path
/// within its workspace, so with the same paths the two workspaces would overwrite each other's artifacts.
const MOVED: &str = "mutants";

/// The manifest of `dq-server`, and its name in the copy. With the same name, it would replace the intact program in the
/// target directory.
const SERVER_MANIFEST: &str = "crates/dq-program/Cargo.toml";
const SERVER: &str = "dq-server-mutants";

/// Unifies features across the whole workspace, so that dependencies are shared with other workspace builds.
const WORKSPACE: &str = "--workspace";

/// Builds the `mutants` test binary with all mutants, using the calling test's target directory and profile, and
/// returns its path. `scratch` is `CARGO_TARGET_TMPDIR`.
pub fn build(scratch: &Path) -> Result<PathBuf, String> {
    build_test(scratch, "mutants")
}

/// Like [`build`], for another test binary.
pub fn build_test(scratch: &Path, name: &str) -> Result<PathBuf, String> {
    let targets = [WORKSPACE, "--test", name];
    build_target(scratch, copied(scratch)?, &targets, name)
}

/// Like [`build`], for the unit tests of a package.
pub fn build_unit_tests(scratch: &Path, package: &str) -> Result<PathBuf, String> {
    let (targets, name) = (["-p", package, "--tests"], package.replace('-', "_"));
    build_target(scratch, copied(scratch)?, &targets, &name)
}

/// Like [`build`], for `dq-server`.
pub fn build_server(scratch: &Path) -> Result<PathBuf, String> {
    // Selecting a test enables the features of dev-dependencies, so both builds share all their crates.
    let targets = [WORKSPACE, "--test", "mutants", "--bin", SERVER];
    build_target(scratch, copied(scratch)?, &targets, SERVER)
}

/// Builds a test binary of the intact workspace, and the programs of its package.
pub fn build_intact_test(scratch: &Path, name: &str) -> Result<PathBuf, String> {
    build_target(scratch, &root(), &[WORKSPACE, "--test", name], name)
}

/// Returns the directory of the copy, which the first call brings up to date.
fn copied(scratch: &Path) -> Result<&'static Path, String> {
    static COPY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let copy = COPY.get_or_init(|| copy_tree(scratch));
    copy.as_deref().map_err(String::clone)
}

fn copy_tree(scratch: &Path) -> Result<PathBuf, String> {
    let copy = scratch.join("mutants");
    let mut changed = woven(&read()?)?;
    let manifest = fs::read_to_string(root().join("Cargo.toml"));
    let manifest = manifest.map_err(|why| format!("Cargo.toml: {why}"))?;
    let members = members(&manifest);
    let moved = members.iter().fold(manifest.clone(), |text, part| {
        text.replace(&format!("\"{part}"), &format!("\"{MOVED}/{part}"))
    });
    changed.insert(PathBuf::from("Cargo.toml"), moved);
    let server = fs::read_to_string(root().join(SERVER_MANIFEST));
    let server = server.map_err(|why| format!("{SERVER_MANIFEST}: {why}"))?;
    let renamed = server.replace("= \"dq-server\"", &format!("= \"{SERVER}\""));
    changed.insert(PathBuf::from(SERVER_MANIFEST), renamed);
    let settings = SETTINGS.iter().map(|part| (part, copy.clone()));
    let members = members.iter().chain(&INCLUDED);
    let members = members.map(|part| (part, copy.join(MOVED)));
    for (part, to) in settings.chain(members) {
        mirror(&root(), &to, Path::new(part), &changed)
            .map_err(|why| format!("cannot copy {part} to {}: {why}", to.display()))?;
    }
    Ok(copy)
}

/// Builds these targets of a workspace, and returns the path of the one with this name.
fn build_target(
    scratch: &Path,
    workspace: &Path,
    targets: &[&str],
    name: &str,
) -> Result<PathBuf, String> {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.arg("build").args(targets);
    cargo.args(["--locked", "--message-format=json-render-diagnostics"]);
    cargo.args(["--config", ".cargo/optimized.toml"]);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    cargo.env("CARGO_TARGET_DIR", scratch.with_file_name(""));
    // Cargo sets these variables for the running test. Passing them on would make build scripts rerun.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let output = cargo
        .current_dir(workspace)
        .stderr(Stdio::inherit())
        .output();
    let output = output.map_err(|why| format!("cannot run cargo: {why}"))?;
    let messages = String::from_utf8_lossy(&output.stdout);
    let is_about_it = |line: &&str| line.contains(&format!("\"name\":\"{name}\""));
    let program = messages.lines().filter(is_about_it).find_map(|line| {
        let (_, rest) = line.split_once("\"executable\":\"")?;
        rest.split_once('"')
    });
    match program.filter(|_| output.status.success()) {
        Some((path, _)) => Ok(PathBuf::from(path)),
        None => Err(format!(
            "cannot build {name} in {}: see above",
            workspace.display()
        )),
    }
}

/// Returns the top-level directories that contain workspace members. The manifest must list one member per line.
fn members(manifest: &str) -> BTreeSet<&str> {
    let (_, list) = manifest.split_once("members = [").unwrap_or_default();
    let (list, _) = list.split_once("\n]").unwrap_or_default();
    let paths = list.lines().filter_map(|line| line.split('"').nth(1));
    paths.filter_map(|path| path.split('/').next()).collect()
}

/// Mirrors `from/path` to `to/path`, substituting the files in `changed`. Unchanged files keep their modification time,
/// so that cargo does not rebuild them.
fn mirror(
    from: &Path,
    to: &Path,
    path: &Path,
    changed: &BTreeMap<PathBuf, String>,
) -> io::Result<()> {
    let (source, target) = (from.join(path), to.join(path));
    if !source.is_dir() {
        let content = match changed.get(path) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(&source)?,
        };
        if fs::read(&target).is_ok_and(|present| present == content) {
            return Ok(());
        }
        fs::write(&target, content)?;
        return fs::set_permissions(&target, fs::metadata(&source)?.permissions());
    }
    fs::create_dir_all(&target)?;
    let names = |directory: &Path| -> io::Result<BTreeSet<OsString>> {
        let files = fs::read_dir(directory)?;
        files.map(|file| Ok(file?.file_name())).collect()
    };
    let wanted = names(&source)?;
    for name in names(&target)?.difference(&wanted) {
        let old = target.join(name);
        if old.is_dir() {
            fs::remove_dir_all(old)?
        } else {
            fs::remove_file(old)?
        }
    }
    for name in wanted {
        mirror(from, to, &path.join(name), changed)?;
    }
    Ok(())
}
