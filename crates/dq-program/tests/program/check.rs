//! `dq-server check` on directories that C dqlite has left, and on corrupt ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use tempfile::TempDir;

/// Returns the output of a check, which has to end with this status.
#[track_caller]
fn check(arguments: &[&str], dir: &Path, status: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dq-server"));
    command.arg("check").args(arguments).arg(dir);
    let output = command.output().expect("it runs");
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

fn copy_of(name: &str) -> TempDir {
    let copy = tempfile::tempdir().expect("a directory can be made");
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dq-raft/tests/golden");
    for entry in fs::read_dir(golden.join(name)).expect("it is there") {
        let entry = entry.expect("it can be listed");
        fs::copy(entry.path(), copy.path().join(entry.file_name())).expect("it can be copied");
    }
    copy
}

/// Returns contents and modification times of all files, and the directory's modification time.
fn state(dir: &Path) -> (SystemTime, BTreeMap<PathBuf, (SystemTime, Vec<u8>)>) {
    let changed = |path: &Path| {
        let metadata = fs::metadata(path).expect("it is there");
        metadata.modified().expect("it has a time")
    };
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("it is there") {
        let path = entry.expect("it can be listed").path();
        let content = fs::read(&path).expect("it can be read");
        files.insert(path.clone(), (changed(&path), content));
    }
    (changed(dir), files)
}

#[test]
fn intact_directory_exits_0_unchanged() {
    for name in ["killed", "stopped", "snapshots-killed", "snapshots-stopped"] {
        let copy = copy_of(name);
        let before = state(copy.path());
        let shown = check(&[], copy.path(), 0);
        assert!(shown.contains("starts: term 1"), "{name}: {shown}");
        assert!(shown.contains("C dqlite: can take over"), "{name}: {shown}");
        let shown = check(&["--json"], copy.path(), 0);
        assert!(
            shown.contains("\"c_dqlite_obstacle\":null"),
            "{name}: {shown}"
        );
        assert!(shown.starts_with("{\"sound\":true,"), "{name}: {shown}");
        assert!(shown.contains("\"starts\":true"), "{name}: {shown}");
        assert_eq!(state(copy.path()), before, "{name}");
    }
}

#[test]
fn corrupt_directory_exits_1_unchanged() {
    let copy = copy_of("stopped");
    let segment = "0000000000000001-0000000000000001";
    let path = copy.path().join(segment);
    let mut content = fs::read(&path).expect("it can be read");
    let last = content.len() - 1;
    content[last] ^= 1;
    fs::write(&path, content).expect("it can be written");
    let before = state(copy.path());
    let shown = check(&[], copy.path(), 1);
    let corrupt = |line: &str| line.starts_with(segment) && line.contains("CORRUPT");
    assert!(shown.lines().any(corrupt), "{shown}");
    assert!(shown.contains("does not start: "), "{shown}");
    let shown = check(&["--json"], copy.path(), 1);
    assert!(shown.starts_with("{\"sound\":false,"), "{shown}");
    assert!(shown.contains("\"starts\":false"), "{shown}");
    assert_eq!(state(copy.path()), before);
}

#[test]
fn missing_directory_exits_2() {
    let parent = tempfile::tempdir().expect("a directory can be made");
    let dir = parent.path().join("none");
    assert_eq!(check(&["--json"], &dir, 2), "");
    assert!(!dir.exists());
}

#[test]
fn unused_directory_gets_no_verdict() {
    let parent = tempfile::tempdir().expect("a directory can be made");
    fs::create_dir(parent.path().join("global")).expect("created");
    let unused = "the directory has never been used by a node";
    let shown = check(&[], parent.path(), 0);
    assert!(shown.contains(unused), "{shown}");
    assert!(
        !shown.contains("take over") && !shown.contains("Intact"),
        "{shown}"
    );
    let shown = check(&["--json"], parent.path(), 0);
    assert!(
        shown.contains(&format!("\"c_dqlite_obstacle\":\"{unused}")),
        "{shown}"
    );
}
