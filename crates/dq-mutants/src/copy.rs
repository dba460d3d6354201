//! A copy of the source tree with all mutants, and the program that is built from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use crate::{read, root, woven};

/// All that cargo needs to build the workspace, without its members.
const SETTINGS: [&str; 3] = [".cargo", "Cargo.lock", "Cargo.toml"];

/// The directory for the members in the copy. Cargo names its outputs after the path of a package below its workspace:
/// with the same paths, the outputs of both workspaces would replace each other in the target directory.
const MOVED: &str = "mutants";

/// Builds the test program `mutants` with all mutants, in the target directory and the profile of the calling test, and
/// returns its path. `scratch` is cargo's directory for temporary files of tests, `CARGO_TARGET_TMPDIR`.
pub fn build(scratch: &Path) -> Result<PathBuf, String> {
    let copy = scratch.join("mutants");
    let mut changed = woven(&read()?)?;
    let manifest = fs::read_to_string(root().join("Cargo.toml"));
    let manifest = manifest.map_err(|why| format!("Cargo.toml: {why}"))?;
    let members = members(&manifest);
    let moved = members.iter().fold(manifest.clone(), |text, part| {
        text.replace(&format!("\"{part}"), &format!("\"{MOVED}/{part}"))
    });
    changed.insert(PathBuf::from("Cargo.toml"), moved);
    let settings = SETTINGS.iter().map(|part| (part, copy.clone()));
    let members = members.iter().map(|part| (part, copy.join(MOVED)));
    for (part, to) in settings.chain(members) {
        mirror(&root(), &to, Path::new(part), &changed)
            .map_err(|why| format!("cannot copy {part} to {}: {why}", to.display()))?;
    }
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // The whole workspace decides the features of dependencies, so that other builds of it share them.
    cargo.args(["test", "--workspace", "--test", "mutants", "--no-run"]);
    cargo.args(["--locked", "--message-format=json-render-diagnostics"]);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    cargo.env("CARGO_TARGET_DIR", scratch.with_file_name(""));
    // Cargo tells a test about its package. Build scripts would run again if these variables were theirs.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let output = cargo.current_dir(&copy).stderr(Stdio::inherit()).output();
    let output = output.map_err(|why| format!("cannot run cargo: {why}"))?;
    let messages = String::from_utf8_lossy(&output.stdout);
    let program = messages
        .split_once("\"executable\":\"")
        .and_then(|(_, rest)| rest.split_once('"'));
    match program.filter(|_| output.status.success()) {
        Some((path, _)) => Ok(PathBuf::from(path)),
        None => Err(format!("cannot build {}: see above", copy.display())),
    }
}

/// Returns the directories of the root that have members of the workspace, of which the manifest names one per line.
fn members(manifest: &str) -> BTreeSet<&str> {
    let (_, list) = manifest.split_once("members = [").unwrap_or_default();
    let (list, _) = list.split_once("\n]").unwrap_or_default();
    let paths = list.lines().filter_map(|line| line.split('"').nth(1));
    paths.filter_map(|path| path.split('/').next()).collect()
}

/// Makes `to/path` like `from/path`, except for the files in `changed`. Files that are the same keep their time, by
/// which cargo decides what to build.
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
