//! Data directories and backups of earlier releases open intact: `dq-server check` finds no corruption, and every row
//! matches.
//!
//! `releases/COMMIT-stop.tar.gz` has the directory `data` of a single node that was stopped, and `COMMIT-kill.tar.gz` of
//! one that was killed. `releases/backups/COMMIT.tar.gz` has the directory `backup`. All hold the same two databases,
//! whose `sqlite3` dump is `dump.sql.gz`, and later ones hold more: see [`Release`].
//!
//! To add a release, restore the previous one's backup into its node, with continuous backups on, and insert the next
//! number into `scratch`. Pack the directories, and add a line to [`RELEASES`].

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, lead_again, pool, single};
use dq_blackbox::{assert_contains, directory};

/// The databases of each directory, in the order of the dump.
const DATABASES: [&str; 2] = ["shop", "other"];

struct Release {
    commit: &'static str,
    /// The minor version. From 0.2 on, the backup is continuous, and from 0.3 on, there is the volume `files`. From 0.4
    /// on, the table `t` of the database `scratch` has the numbers from 1 to this one minus 1. From 0.8 on, the
    /// snapshot is a checkpoint.
    minor: u32,
    /// The term and index of the last entry, after the stop and after the kill.
    last_entries: [(u64, u64); 2],
}

#[rustfmt::skip]
const RELEASES: [Release; 14] = [
    Release { commit: "7f27db9", minor: 1, last_entries: [(2, 132), (2, 132)] },
    Release { commit: "67be88e", minor: 1, last_entries: [(2, 132), (2, 132)] },
    Release { commit: "07b7c4b", minor: 1, last_entries: [(2, 46), (2, 46)] },
    Release { commit: "e56f6730", minor: 1, last_entries: [(2730000000002, 5), (7001000000002, 5)] },
    Release { commit: "1b9a00c7", minor: 2, last_entries: [(7615000000002, 11), (9617000000002, 11)] },
    Release { commit: "3c464238", minor: 3, last_entries: [(9338000000002, 28), (608000000002, 28)] },
    Release { commit: "4caf5ad4", minor: 4, last_entries: [(2550000000002, 24), (2062000000002, 25)] },
    Release { commit: "e8d1fe58", minor: 5, last_entries: [(7427000000002, 11), (561000000002, 11)] },
    Release { commit: "4ae2b197", minor: 6, last_entries: [(7427000000003, 13), (7427000000003, 13)] },
    Release { commit: "5247c0ba", minor: 7, last_entries: [(2393000000004, 17), (2393000000003, 16)] },
    Release { commit: "79016bae", minor: 8, last_entries: [(3704000000006, 50), (3704000000005, 49)] },
    Release { commit: "a7c74309", minor: 9, last_entries: [(2932000000005, 55), (2932000000004, 54)] },
    Release { commit: "3c42df06", minor: 10, last_entries: [(1795000000003, 319), (4037000000003, 319)] },
    Release { commit: "1aa30f8e", minor: 11, last_entries: [(7021000000003, 312), (5695000000003, 312)] },
];

/// The data of the later releases was loaded from the dump, so their tables are in a different order.
const WITH_ORIGINAL_ORDER: [&str; 2] = ["7f27db9", "67be88e"];

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

fn expected_dump() -> String {
    let packed = releases().join("dump.sql.gz");
    Command::new("gunzip").arg("-c").arg(packed).succeeds()
}

fn unpack(archive: &str, dir: &Path) {
    let archive = releases().join(format!("{archive}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).current_dir(dir).succeeds();
}

/// Stops a server, and gives it the directory in an archive. Returns where the archive was unpacked.
fn replace_directory(server: &mut Server, archive: &str) -> PathBuf {
    server.stop().expect("stopped");
    fs::remove_dir_all(server.data_dir()).expect("removed");
    let parent = server.data_dir().parent().expect("a directory").to_owned();
    unpack(archive, &parent);
    parent
}

impl Release {
    /// Checks the SQLite files in a directory, one for each database.
    fn check_databases(&self, dir: &Path, expected: &str) {
        let dump = DATABASES.map(|name| sqlite3(&dir.join(name), ".dump"));
        let dump = dump.concat();
        let [mut found, mut expected] = [&*dump, expected].map(|it| Vec::from_iter(it.lines()));
        if !WITH_ORIGINAL_ORDER.contains(&self.commit) {
            found.sort_unstable();
            expected.sort_unstable();
        }
        assert_eq!(found, expected);
        if self.minor >= 4 {
            let numbers = sqlite3(&dir.join("scratch"), "SELECT n FROM t");
            assert_eq!(numbers, lines_up_to(self.minor - 1));
        }
    }

    fn check_server(&self, server: &Server, expected: &str) {
        let dir = tempfile::tempdir().expect("created");
        let files = dir.path().join("files");
        let mut backup = dq_server(["backup", "--server", server.address()]);
        backup.arg(&files).succeeds();
        self.check_databases(&files, expected);
    }

    /// Checks the volume, which `source` tells `volume export` where to find.
    fn check_volume(&self, source: &[&str]) {
        if self.minor < 3 {
            return;
        }
        let dir = tempfile::tempdir().expect("created");
        let mut export = dq_server(["volume", "export", "files"]);
        export.arg(dir.path()).args(source).succeeds();
        let numbers = fs::read_to_string(dir.path().join("sub/numbers"));
        assert_eq!(numbers.expect("a file"), lines_up_to(20_000));
        let link = fs::read_link(dir.path().join("link"));
        assert_eq!(link.expect("a link"), Path::new("sub/numbers"));
        assert_eq!(
            sqlite3(&dir.path().join("app.db"), "SELECT * FROM t"),
            "42\n"
        );
    }
}

fn lines_up_to(last: u32) -> String {
    Vec::from_iter((1..=last).map(|number| format!("{number}\n"))).concat()
}

/// Opens each release's directory with this version, writes, and opens it once more.
fn open_directories(ending: &str, last_entry: impl Fn(&Release) -> (u64, u64)) {
    let names = directory::names(&releases());
    let archives = names.iter().filter(|name| name.contains(ending));
    assert_eq!(archives.count(), RELEASES.len(), "{names:?}");
    let expected = expected_dump();
    let mut server = single(&[]);
    for release in &RELEASES {
        println!("{}", release.commit);
        replace_directory(&mut server, &format!("{}-{ending}", release.commit));
        let checked = dq_server(["check"]).arg(server.data_dir()).succeeds();
        let (term, index) = last_entry(release);
        assert_contains!(
            checked,
            &format!("last entry: term {term}, index {index}\n")
        );

        lead_again(&mut server);
        release.check_server(&server, &expected);
        release.check_volume(&["--server", server.address()]);

        pool([&server], "other").run("INSERT INTO t VALUES (3, 'new')");
        server.kill().expect("killed");
        lead_again(&mut server);
        let other = pool([&server], "other");
        assert_eq!(other.run("DELETE FROM t WHERE b = 'new'").rows_affected, 1);
        other.check_integrity();
        release.check_server(&server, &expected);
    }
}

#[test]
fn directories_of_stopped_nodes_open_intact() {
    open_directories("stop", |release| release.last_entries[0]);
}

#[test]
fn directories_of_killed_nodes_open_intact() {
    open_directories("kill", |release| release.last_entries[1]);
}

#[test]
fn single_backup_restores_intact() {
    let dir = tempfile::tempdir().expect("created");
    let release = &RELEASES[3];
    unpack(&format!("backups/{}", release.commit), dir.path());
    let server = single(&[]);
    let mut restore = dq_server(["restore", "--server", server.address()]);
    restore.arg(dir.path().join("backup")).succeeds();
    release.check_server(&server, &expected_dump());
}

#[test]
fn continuous_backups_restore_intact() {
    let expected = expected_dump();
    for release in RELEASES.iter().filter(|release| release.minor >= 2) {
        println!("{}", release.commit);
        let dir = tempfile::tempdir().expect("created");
        unpack(&format!("backups/{}", release.commit), dir.path());
        let location = Location::directory(&dir.path().join("backup"));
        location.command(&["list-backups", "--verify"]).succeeds();
        let files = dir.path().join("files");
        let mut restore = location.command(&["restore", "--latest"]);
        restore.arg("--to").arg(&files).succeeds();
        release.check_databases(&files, &expected);
        release.check_volume(&["--latest", "--from", &location.path]);
    }
}

/// The archive has the directory and the store of a node of 0.2.0. Row 1 of its table is in the full backup, and rows 2
/// and 3 are in ticks.
#[test]
fn upgraded_node_continues_in_its_old_store() {
    let mut server = single(&[]);
    let parent = replace_directory(&mut server, "backups/1b9a00c7-continuous");
    let location = Location::directory(&parent.join("store"));
    let rows = |at| location.restore(at).expect("restored").0["app"].len();
    let (start, end) = location.periods("restorable")[0];
    assert_eq!([Some(start), Some(end), None].map(rows), [1, 3, 3]);

    // The old backup must not expire, whenever this test runs.
    let options = Options::default().with(&["--backup-keep=100000"]);
    server.set_arguments(location.options(options, "50ms").arguments);
    for id in [4, 5] {
        let began = SystemTime::now();
        lead_again(&mut server);
        pool([&server], "app").run(&format!("INSERT INTO t VALUES ({id}, 'new')"));
        location.wait_beyond(began);
        server.stop().expect("stopped");
        assert_eq!([Some(start), Some(end), None].map(rows), [1, 3, id]);
        assert_eq!(location.full_backups().len(), 2);
    }
}
