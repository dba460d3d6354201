//! Data directories written by earlier releases open intact: `dq-server check` finds no corruption, and every row
//! matches.
//!
//! `releases/COMMIT-stop.tar.gz` is the directory of a node that was stopped, and `COMMIT-kill.tar.gz` of one that was
//! killed. All hold the same two databases, whose `sqlite3` dump is `dump.sql.gz`. Those from 07b7c4b on stem from
//! that dump, so their tables are in a different order. `releases/backups/COMMIT.tar.gz` is a backup of the same data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use dq_blackbox::assert_contains;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, lead_again, pool, single};

/// The databases of each directory, in the order of the dump.
const DATABASES: [&str; 2] = ["shop", "other"];

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

fn expected_dump() -> String {
    let packed = releases().join("dump.sql.gz");
    Command::new("gunzip").arg("-c").arg(packed).succeeds()
}

/// Returns what `sqlite3` dumps of a server's databases.
fn dump(server: &Server) -> String {
    let files = tempfile::tempdir().expect("created");
    let dump = |database: &&str| {
        let file = files.path().join(database);
        let mut export = dq_server(["export", "--server", server.address(), "--out"]);
        export.arg(&file).args(["--database", database]).succeeds();
        sqlite3(&file, ".dump")
    };
    DATABASES.iter().map(dump).collect()
}

/// Opens a directory with this version, writes, and opens it once more.
fn open(archive: &Path, expected: &str) {
    let name = archive.file_name().expect("a file").to_string_lossy();
    let (was_loaded, last_entry) = match name.split('-').next() {
        Some("07b7c4b") => (true, "term 2, index 46"),
        Some("e56f6730") if name.contains("stop") => (true, "term 2730000000002, index 5"),
        Some("e56f6730") => (true, "term 7001000000002, index 5"),
        _ => (false, "term 2, index 132"),
    };
    let lines = |dump: &str| {
        let mut lines: Vec<String> = dump.lines().map(str::to_owned).collect();
        if was_loaded {
            lines.sort();
        }
        lines
    };
    let mut server = single(&[]);
    server.stop().expect("stopped");
    fs::remove_dir_all(server.data_dir()).expect("removed");
    let parent = server.data_dir().parent().expect("a directory").to_owned();
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).current_dir(parent).succeeds();
    let checked = dq_server(["check"]).arg(server.data_dir()).succeeds();
    assert_contains!(checked, &format!("last entry: {last_entry}\n"));

    lead_again(&mut server);
    assert_eq!(lines(&dump(&server)), lines(expected), "{archive:?}");

    let other = pool([&server], "other");
    other.run("INSERT INTO t VALUES (3, 'new')");
    server.kill().expect("killed");
    lead_again(&mut server);
    let other = pool([&server], "other");
    other.run("DELETE FROM t WHERE b = 'new'");
    other.check_integrity();
    assert_eq!(
        lines(&dump(&server)),
        lines(expected),
        "{archive:?}, after a write"
    );
}

#[test]
fn directories_from_earlier_releases_open_intact() {
    let expected = expected_dump();
    let mut opened = 0;
    for entry in fs::read_dir(releases()).expect("listed") {
        let path = entry.expect("listed").path();
        if path.to_string_lossy().ends_with(".tar.gz") {
            open(&path, &expected);
            opened += 1;
        }
    }
    assert!(opened >= 8, "{opened} directories");
}

#[test]
fn backup_from_an_earlier_release_restores_intact() {
    let dir = tempfile::tempdir().expect("created");
    let archive = releases().join("backups/e56f6730.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).current_dir(&dir).succeeds();
    let server = single(&[]);
    let mut restore = dq_server(["restore", "--server", server.address()]);
    restore.arg(dir.path().join("backup")).succeeds();
    let [found, expected] = [dump(&server), expected_dump()].map(|dump| {
        let mut lines: Vec<String> = dump.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    });
    assert_eq!(found, expected);
}

/// The archive has the directory and the store of a node of 0.2.0. Row 1 of its table is in the full backup, and rows 2
/// and 3 are in ticks.
#[test]
fn upgraded_node_continues_in_its_old_store() {
    let mut server = single(&[]);
    server.stop().expect("stopped");
    fs::remove_dir_all(server.data_dir()).expect("removed");
    let parent = server.data_dir().parent().expect("a directory").to_owned();
    let archive = releases().join("backups/1b9a00c7-continuous.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).current_dir(&parent).succeeds();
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
