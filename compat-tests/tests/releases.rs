//! Data directories written by earlier releases open intact: `dq-server check` finds no corruption, and every row
//! matches.
//!
//! `releases/COMMIT-stop.tar.gz` is the directory of a node that was stopped, and `COMMIT-kill.tar.gz` of one that was
//! killed. All hold the same two databases, whose `sqlite3` dump is `dump.sql.gz`. Those of 07b7c4b were loaded from
//! that dump, so their tables are in a different order.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use compat_tests::program::{Run, dq_server, sqlite3};
use compat_tests::servers::{Kind, Server};
use compat_tests::testutil::{Sql, lead_again, pool, single};
use compat_tests::{assert_contains, needs};

/// The databases of each directory, in the order of the dump.
const DATABASES: [&str; 2] = ["shop", "other"];

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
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
    let was_loaded = archive.to_string_lossy().contains("07b7c4b-");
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
    let last_index = if was_loaded { 46 } else { 132 };
    assert_contains!(
        checked,
        &format!("last entry: term 2, index {last_index}\n")
    );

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
    needs!(Kind::Dq);
    let packed = releases().join("dump.sql.gz");
    let expected = Command::new("gunzip").arg("-c").arg(packed).succeeds();
    let mut opened = 0;
    for entry in fs::read_dir(releases()).expect("listed") {
        let path = entry.expect("listed").path();
        if path.to_string_lossy().ends_with(".tar.gz") {
            open(&path, &expected);
            opened += 1;
        }
    }
    assert!(opened >= 6, "{opened} directories");
}
