//! Copies the source tree with all mutants woven in, and builds the test binary from the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use crate::{read, root, woven};

/// What cargo needs to build the workspace, apart from its members.
const SETTINGS: [&str; 3] = [".cargo", "Cargo.lock", "Cargo.toml"];

/// The subdirectory of the copy that holds the workspace members. Cargo derives artifact names from a package's path
/// within its workspace, so with the same paths the two workspaces would overwrite each other's artifacts.
const MOVED: &str = "mutants";

/// Builds the `mutants` test binary with all mutants, using the calling test's target directory and profile, and
/// returns its path. `scratch` is `CARGO_TARGET_TMPDIR`.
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
    // Unify features across the whole workspace, so that dependencies are shared with other workspace builds.
    cargo.args(["test", "--workspace", "--test", "mutants", "--no-run"]);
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
