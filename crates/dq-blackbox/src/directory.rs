//! Helpers that save, restore and check whole data directories. They panic on failure.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::program::dq_server;
use crate::servers::Server;

/// The file that a node locks. Its presence means nothing.
const LOCK_FILE: &str = "dqlite-lock";

/// Files by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Returns the names in a directory, sorted.
pub fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("it is there");
    let names = entries.map(|entry| entry.expect("it can be listed").file_name());
    let mut names: Vec<String> = names.map(|name| name.to_string_lossy().into()).collect();
    names.sort();
    names
}

/// Returns the disk space of a data directory, including the unlinked files that its node has open, in bytes.
pub fn disk_bytes(dir: &Path, pid: u32) -> u64 {
    let files = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| fs::metadata(entry.path()).ok())
    };
    let unlinked = files(Path::new(&format!("/proc/{pid}/fd"))).filter(|it| it.nlink() == 0);
    // A file may be open twice.
    let blocks = files(dir).chain(unlinked).map(|it| (it.ino(), it.blocks()));
    BTreeMap::from_iter(blocks).values().sum::<u64>() * 512
}

/// Returns all files of a directory.
pub fn files(dir: &Path) -> Files {
    let read = |name: String| (name.clone(), fs::read(dir.join(name)).expect("it is read"));
    names(dir).into_iter().map(read).collect()
}

/// Replaces all files of a directory by these.
pub fn restore(dir: &Path, content: &Files) {
    for name in files(dir).keys() {
        fs::remove_file(dir.join(name)).expect("it can be removed");
    }
    for (name, bytes) in content {
        fs::write(dir.join(name), bytes).expect("it can be written");
    }
}

/// Returns whether `dq-server check` predicts a successful start (as node `as_node`, if given), and its output.
///
/// # Panics
/// If the check modifies the directory or gives no verdict.
pub fn check_as(dir: &Path, as_node: Option<(u64, &str)>) -> (bool, String) {
    let before = files(dir);
    let mut command = dq_server(["check"]);
    if let Some((id, address)) = as_node {
        command.args(["--id", &id.to_string(), "--address", address]);
    }
    let output = command.arg(dir).output().expect("it runs");
    assert!(files(dir) == before, "check changes nothing");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let refuses = text.contains("does not start: ");
    assert!(
        refuses || text.contains("starts: "),
        "it says one or the other: {text}"
    );
    if refuses {
        assert_eq!(output.status.code(), Some(1), "{text}");
    }
    (!refuses, text)
}

/// As [`check_as`], for a server's directory and that server.
pub fn check(server: &Server) -> (bool, String) {
    check_as(&server.data_dir(), None)
}

/// Asserts that the server refuses to start with an error that names `file`, that `check` predicted this, and that the
/// directory is unchanged. Returns the startup output.
///
/// # Panics
/// If any of these does not hold.
pub fn is_refused(server: &mut Server, file: &str) -> String {
    let (starts, text) = check(server);
    assert!(!starts, "{text}");
    assert!(text.contains(file), "it names {file}: {text}");
    let before = content(&server.data_dir());
    let refusal = server.start_again();
    let refusal = refusal.expect_err("it does not start").to_string();
    assert!(refusal.contains(file), "the log names {file}: {refusal}");
    let after = content(&server.data_dir());
    assert!(before == after, "nothing was changed");
    refusal
}

/// Returns the files without the lock, which even a refused start may create, and the mark, which even an idle node updates.
pub fn content(dir: &Path) -> Files {
    let mut files = files(dir);
    files.remove(LOCK_FILE);
    files.remove("dq-synced");
    files
}

/// Returns the names of the snapshots' data files, the oldest first.
pub fn snapshots(dir: &Path) -> Vec<String> {
    let mut names = names(dir);
    names.retain(|name| name.starts_with("snapshot-") && !name.ends_with(".meta"));
    names.sort_by_key(|name| name.split('-').nth(2)?.parse::<u64>().ok());
    names
}
