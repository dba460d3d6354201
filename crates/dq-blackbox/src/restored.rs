//! The backup round-trip check: a node's databases are backed up, restored into another cluster and backed up again.
//! SQLite's `.dump` of both backups must match.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::program::{Run, dq_server};
use crate::servers::{Server, find_in_path_or_skip};
use crate::testutil;

/// The name of a backup's manifest.
pub const MANIFEST: &str = ".manifest-journal";

/// The settings in a database's header that programs see.
const SETTINGS: &str = "SELECT * FROM pragma_user_version, pragma_application_id";

/// Header values that only a copy of the pages keeps.
const EXACT: &str = "SELECT * FROM pragma_encoding, pragma_auto_vacuum";

/// Backs up all databases of a running server, which has to succeed.
#[track_caller]
pub fn back_up(server: &Server, to: &Path) {
    let mut backup = dq_server(["backup", "--server", server.address()]);
    backup.arg(to).succeeds();
}

/// Returns all files under a directory, keyed by relative path, except for a backup's manifest.
pub fn files(directory: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let mut found = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(next) = directories.pop() {
        for entry in fs::read_dir(&next).expect("it is there") {
            let path = entry.expect("it can be listed").path();
            if path.is_dir() {
                directories.push(path)
            } else if !path.ends_with(MANIFEST) {
                let below = path
                    .strip_prefix(directory)
                    .expect("it is below")
                    .to_owned();
                found.insert(below, path);
            }
        }
    }
    found
}

/// SQLite's dump of a file.
struct Dump {
    /// The row of [`EXACT`].
    exact: String,
    /// The settings and the statements, sorted.
    lines: Vec<String>,
}

impl Dump {
    /// Runs `sqlite3`, which has to succeed.
    #[track_caller]
    fn of(file: &Path) -> Dump {
        // SQLite opens no path of more than 512 bytes.
        let dir = tempfile::tempdir().expect("a directory");
        let copy = dir.path().join("copy");
        fs::copy(file, &copy).expect("copied");
        let commands = [EXACT, SETTINGS, ".dump --preserve-rowids"];
        let text = Command::new("sqlite3").arg(copy).args(commands).succeeds();
        let mut lines = text.lines().map(str::to_owned);
        let exact = lines.next().expect("a row");
        // VACUUM moves virtual tables after the others, and omits an empty `sqlite_sequence`.
        let lines = lines.filter(|line| line != "DELETE FROM sqlite_sequence;");
        let mut lines: Vec<String> = lines.collect();
        lines.sort();
        Dump { exact, lines }
    }

    /// Drops the ANALYZE lines, whose number depends on the kinds of statistics that the file's writer supports.
    fn without_statistics(mut self) -> Dump {
        self.lines.retain(|line| line != "ANALYZE sqlite_schema;");
        self
    }

    #[track_caller]
    fn assert_same_lines(&self, copy: &Dump, what: &str) {
        let (before, after) = (&self.lines, &copy.lines);
        let pairs = before.iter().zip(after);
        let same = pairs.take_while(|(before, after)| before == after).count();
        assert!(
            before == after,
            "{what} differs in line {same}: {:?} was {:?}",
            after.get(same),
            before.get(same)
        );
    }
}

/// Restores a backup into a cluster, backs that cluster up into the directory `to`, and returns its files.
#[track_caller]
fn copy(backup: &Path, target: &Server, options: &[&str], to: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let mut restore = dq_server(["restore", "--replace", "--server", target.address()]);
    restore.args(options).arg(backup).succeeds();
    back_up(target, to);
    files(to)
}

/// Checks that all databases of a backup can be restored into a new cluster: whole, and with SQL, as for a leader that
/// runs C dqlite. After a crash of that cluster, a backup of its data directory must have them too.
///
/// # Panics
/// If a command fails, or a database is different then.
#[track_caller]
pub fn check_both_ways(backup: &Path) {
    let mut target = testutil::single(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    let whole = copy(backup, &target, &[], &dir.path().join("whole"));
    let in_parts = copy(backup, &target, &["--in-parts"], &dir.path().join("parts"));
    target.kill().expect("it can be killed");
    let offline = dir.path().join("offline");
    dq_server(["backup", "--dir"])
        .arg(target.data_dir())
        .arg(&offline)
        .succeeds();
    for (name, file) in files(backup) {
        // SQLite has left these next to a file with a WAL.
        let text = name.to_string_lossy();
        let is_companion = text.ends_with("-shm") || text.ends_with("-wal");
        let (copy, made) = match (whole.get(&name), in_parts.get(&name)) {
            (Some(copy), Some(made)) => (copy, made),
            (None, None) if is_companion => continue,
            _ => panic!("{name:?} is missing: {whole:?}, {in_parts:?}"),
        };
        let before = Dump::of(&file);
        // The same bytes have the same dump.
        if fs::read(&file).expect("it is there") != fs::read(copy).expect("it is there") {
            let after = Dump::of(copy);
            assert_eq!(after.exact, before.exact, "{name:?}, restored whole,");
            before.assert_same_lines(&after, &format!("{name:?}, restored whole,"));
        }
        let after = Dump::of(made);
        let what = format!("{name:?}, backed up from the data directory,");
        after.assert_same_lines(&Dump::of(&offline.join(&name)), &what);
        let after = after.without_statistics();
        let what = format!("{name:?}, restored in parts,");
        before.without_statistics().assert_same_lines(&after, &what);
    }
}

/// Backs up all databases of a running server, and checks that they can be restored.
///
/// # Panics
/// As [`check_both_ways`].
#[track_caller]
pub fn check_all(server: &Server) {
    let databases = testutil::cluster([server]).databases();
    if find_in_path_or_skip("sqlite3").is_none() || databases.expect("it answers").is_empty() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let all = dir.path().join("all");
    back_up(server, &all);
    check_both_ways(&all);
}
