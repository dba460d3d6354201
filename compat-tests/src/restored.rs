//! Whether backups can be restored: the databases of a node go through a backup, another cluster and a second backup, and
//! have to be the same in SQLite's own dump.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use dq_wire::disk::checksum::checksum;

use crate::kit;
use crate::program::{Run, dq_server};
use crate::servers::{Server, find_in_path};

/// The settings in a database's header that programs see.
const SETTINGS: &str = "SELECT * FROM pragma_user_version, pragma_application_id";

/// Header values that only a copy of the pages keeps.
const EXACT: &str = "SELECT * FROM pragma_encoding, pragma_auto_vacuum";

/// How a backup is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// As it is by default.
    Whole,
    /// With SQL, as for a cluster whose leader runs C dqlite.
    InParts,
}

/// Backs up all databases of a running server, which has to succeed.
#[track_caller]
pub fn back_up(server: &Server, to: &Path) {
    let mut backup = dq_server(["backup", "--server", server.address()]);
    backup.arg(to).succeeds();
}

/// Returns the files below a folder, by their path there.
pub fn files(folder: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let mut found = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(&next).expect("it is there") {
            let path = entry.expect("it can be listed").path();
            if path.is_dir() {
                folders.push(path)
            } else {
                let below = path.strip_prefix(folder).expect("it is below").to_owned();
                found.insert(below, path);
            }
        }
    }
    found
}

/// Returns the lines of SQLite's dump of a file, after its settings.
///
/// # Panics
/// If `sqlite3` fails.
#[track_caller]
fn dump(file: &Path, way: Way) -> Vec<String> {
    let exact = if way == Way::Whole { EXACT } else { "" };
    // SQLite opens no path of more than 512 bytes.
    let dir = tempfile::tempdir().expect("a directory");
    let copy = dir.path().join("copy");
    fs::copy(file, &copy).expect("copied");
    let commands = [SETTINGS, exact, ".dump --preserve-rowids"];
    let text = Command::new("sqlite3").arg(copy).args(commands).succeeds();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    if way == Way::InParts {
        // There is one table for each kind of statistics that the SQLite which wrote the file supports.
        lines.retain(|line| line != "ANALYZE sqlite_schema;");
    }
    // VACUUM moves virtual tables behind others, and leaves out an empty list of the highest row ids.
    lines.retain(|line| line != "DELETE FROM sqlite_sequence;");
    lines.sort();
    lines
}

/// Checks that all databases of a backup can be restored into a cluster.
///
/// # Panics
/// If a command fails, or a database is different then.
#[track_caller]
pub fn check(backup: &Path, target: &Server, way: Way) {
    let mut restore = dq_server(["restore", "--replace", "--server", target.address()]);
    let in_parts = (way == Way::InParts).then_some("--in-parts");
    restore.args(in_parts).arg(backup).succeeds();
    let dir = tempfile::tempdir().expect("a directory");
    let again = dir.path().join("again");
    back_up(target, &again);
    let restored = files(&again);
    for (name, file) in files(backup) {
        // SQLite has left these beside a file with a WAL.
        let text = name.to_string_lossy();
        let is_companion = text.ends_with("-shm") || text.ends_with("-wal");
        if is_companion && !restored.contains_key(&name) {
            continue;
        }
        let copy = restored.get(&name);
        let copy = copy.unwrap_or_else(|| panic!("{name:?} is missing: {restored:?}"));
        let (before, after) = (dump(&file, way), dump(copy, way));
        let pairs = before.iter().zip(&after);
        let same = pairs.take_while(|(before, after)| before == after).count();
        assert!(
            before == after,
            "{name:?}, restored {way:?}, differs in line {same}: {:?} was {:?}",
            after.get(same),
            before.get(same)
        );
    }
}

/// As [`check`], in both ways, into a new cluster.
#[track_caller]
pub fn check_both_ways(backup: &Path) {
    let target = kit::single(&[]);
    for way in [Way::Whole, Way::InParts] {
        check(backup, &target, way);
    }
}

/// Checks that the databases in a directory can be restored after a backup, if `DQ_CHECK_BACKUPS` is set.
///
/// # Panics
/// As [`check`], or if the backup of a sound directory fails.
#[track_caller]
pub fn check_directory(data: &Path) {
    thread_local! {
        static CHECKS: Cell<bool> = const { Cell::new(false) };
    }
    let is_wanted = std::env::var_os("DQ_CHECK_BACKUPS").is_some() && !std::thread::panicking();
    // The clusters that are restored into end here, too.
    if !is_wanted || find_in_path("sqlite3").is_none() || CHECKS.replace(true) {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let all = dir.path().join("all");
    let (succeeds, text) = dq_server(["backup", "--dir"]).args([data, &all]).outcome();
    if !succeeds {
        assert!(is_excused(data, &all, &text), "backup --dir: {text}");
    } else if is_new(&all) {
        check_both_ways(&all);
    }
    CHECKS.set(false);
}

/// Returns whether this process sees a backup with these files for the first time: members of a cluster have the same.
fn is_new(backup: &Path) -> bool {
    static SEEN: Mutex<BTreeSet<Vec<(PathBuf, u32)>>> = Mutex::new(BTreeSet::new());
    let summed = |(name, file)| (name, checksum(&fs::read(file).expect("it is there")));
    let sums = files(backup).into_iter().map(summed).collect();
    SEEN.lock().expect("no holder panics").insert(sums)
}

/// Returns whether the directory is the cause of a failed backup: some tests leave it empty, incomplete or damaged.
fn is_excused(data: &Path, backup: &Path, message: &str) -> bool {
    if message.contains("there are no databases") || message.contains("back up another node") {
        return true;
    }
    if message.contains("damaged, and written as found") {
        let is_damaged = |file: &PathBuf| {
            let mut sqlite = Command::new("sqlite3");
            sqlite.arg(file).arg("PRAGMA integrity_check").streams().1 != "ok\n"
        };
        return files(backup).values().any(is_damaged);
    }
    !dq_server(["check"]).arg(data).outcome().0
}

/// Backs up all databases of a running server, and checks that they can be restored.
///
/// # Panics
/// As [`check`].
#[track_caller]
pub fn check_all(server: &Server) {
    let databases = kit::cluster([server]).databases();
    if find_in_path("sqlite3").is_none() || databases.expect("it answers").is_empty() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let all = dir.path().join("all");
    back_up(server, &all);
    check_both_ways(&all);
}
