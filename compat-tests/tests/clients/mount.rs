//! Unmodified programs under `dq-server exec --mount`, against real nodes.

#![cfg(target_os = "linux")]

mod directory;
mod transfers;
mod waiting;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, find_in_path, find_in_path_or_skip, skip};
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{assert_contains, or_return};
use tempfile::TempDir;

const KILLED: Option<i32> = Some(128 + 9);

/// A directory to mount on, inside one for ordinary files.
struct Machine(TempDir);

impl Machine {
    fn new() -> Option<Machine> {
        if File::options().write(true).open("/dev/fuse").is_err() {
            skip("the tests of the mount need /dev/fuse");
            return None;
        }
        find_in_path_or_skip("python3")?;
        let machine = Machine(TempDir::new().expect("a directory"));
        fs::create_dir(machine.mounted()).expect("a directory");
        Some(machine)
    }

    fn mounted(&self) -> PathBuf {
        self.0.path().join("mounted")
    }

    /// `exec`, up to the program's name.
    fn exec(&self, nodes: &str) -> Command {
        let mut command = dq_server(["exec", "--server", nodes, "--prefix", "my-", "--mount"]);
        command
            .arg(self.mounted())
            .args(["--allow-read-only", "--"])
            .current_dir(self.mounted());
        command
    }

    fn scenario(&self, server: &Server, name: &str) -> Command {
        let mut command = self.exec(server.address());
        command
            .arg("python3")
            .arg(source("python/mount.py"))
            .arg(name);
        command
    }
}

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

#[test]
fn each_connection_has_its_own_snapshot_whatever_the_name() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine.scenario(&server, "connections").succeeds();
    for name in ["my-bare", "my-touched.db", "my-touched", "my-resolved.db"] {
        assert_eq!(
            testutil::pool([&server], name).rows::<i64>("SELECT count(*) FROM t"),
            [8]
        );
    }
}

#[test]
fn databases_are_listed_and_copied_but_not_moved() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    for name in ["my-stored", "app.db"] {
        testutil::pool([&server], name).run("CREATE TABLE t (x)");
    }
    machine
        .scenario(&server, "database_files")
        .succeeds_with("app.db: a replicated database cannot be deleted");
}

#[test]
fn inherited_connection_is_refused() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine
        .scenario(&server, "forked")
        .succeeds_with("cannot be used after fork()");
}

#[test]
fn only_the_writers_of_the_directory_can_read_a_database() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    testutil::pool([&server], "my-a.db").run("CREATE TABLE t (x)");
    let script = "chmod 775 . && stat -Lc mode=%a a.db";
    machine
        .exec(server.address())
        .args(["sh", "-c", script])
        .succeeds_with("mode=660");
}

#[test]
fn other_files_stay_local() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    fs::write(machine.mounted().join("before"), "text").expect("written");
    machine.scenario(&server, "ordinary_files").succeeds();
    assert_eq!(
        fs::read(machine.mounted().join("bolt.db")).expect("a file"),
        b"not SQLite"
    );
    assert!(
        testutil::cluster([&server])
            .databases()
            .expect("a list")
            .is_empty()
    );
}

#[test]
fn unknown_writes_and_locking_modes_are_refused() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine
        .scenario(&server, "refusals")
        .succeeds_with("remove locking_mode=EXCLUSIVE");
}

#[test]
fn commit_that_fails_at_the_unlock_ends_the_program() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    let (code, output, errors) = machine.scenario(&server, "late_failure").streams();
    assert_eq!((code, &*output), (KILLED, ""), "{errors}");
    assert_contains!(errors, "ending the program");
}

#[test]
fn lost_commit_ends_the_program() {
    for mode in ["wal", "delete"] {
        let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
        let (code, output, errors) = machine
            .scenario(&server, "lost_commit")
            .args([&server.pid().expect("it runs").to_string(), mode])
            .env("DQ_SQLITE_TIMEOUT_MS", "4000")
            .streams();
        assert_eq!((code, &*output), (KILLED, ""), "{mode}: {errors}");
        assert_contains!(errors, "app.db: ending the program");
    }
}

#[test]
fn commit_without_space_is_an_ordinary_error() {
    let machine = or_return!(Machine::new());
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let server = testutil::start(Kind::Dq, Options::default().parent_dir(disk.path()));
    testutil::pool([&server], "my-app.db").run("CREATE TABLE t (x)");
    let filler = disk.path().join("filler");
    fill(&filler);
    machine
        .scenario(&server, "full_disk")
        .arg(filler)
        .succeeds();
}

#[test]
fn any_archive_of_the_directory_has_the_data() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine.scenario(&server, "archives").succeeds();
}

#[test]
fn failed_commit_is_never_acknowledged() {
    let machine = or_return!(Machine::new());
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let server = testutil::start(Kind::Dq, Options::default().parent_dir(disk.path()));
    let [app, other] = ["my-app.db", "other"].map(|name| testutil::pool([&server], name));
    for db in [&app, &other] {
        db.run("CREATE TABLE t (x)");
    }
    fill(&disk.path().join("filler"));
    // The log has some room left, down to the size of the smallest commit.
    for size in [500_000, 1] {
        while other
            .execute("INSERT INTO t VALUES (randomblob(?))", (size,))
            .is_ok()
        {}
    }
    let (code, output, errors) = machine.scenario(&server, "failed_commits").streams();
    // Without a journal file and a sync, only the unlock is left.
    assert_eq!(
        (code, output.lines().last()),
        (KILLED, Some("memory OFF")),
        "{errors}"
    );
}

#[test]
fn cached_pages_are_not_read_without_the_cluster() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine
        .scenario(&server, "outage")
        .arg(server.pid().expect("it runs").to_string())
        .env("DQ_SQLITE_TIMEOUT_MS", "4000")
        .succeeds();
}

#[test]
fn waiting_connections_do_not_block_the_mount() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    machine
        .scenario(&server, "many_waiters")
        .arg(server.pid().expect("it runs").to_string())
        .succeeds();
}

#[test]
fn oldest_sqlite_behaves_as_on_a_plain_file() {
    compare_with_plain_files("3.39.4.0");
}

#[test]
fn newest_sqlite_behaves_as_on_a_plain_file() {
    compare_with_plain_files("3.55.0.0");
}

/// Each release of apsw contains the SQLite of the same version. The oldest has no build for a later Python.
fn compare_with_plain_files(version: &str) {
    let machine = or_return!(Machine::new());
    let python = or_return!(
        find_in_path("/usr/bin/python3.11").or_else(|| find_in_path_or_skip("python3.11"))
    );
    let packages = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("apsw-{version}"));
    if !packages.join("apsw").exists() {
        or_return!(testutil::python("pip"))
            .args([
                "-m",
                "pip",
                "install",
                "--no-compile",
                "--only-binary=:all:",
                "--python-version=3.11",
                "--target",
            ])
            .arg(&packages)
            .arg(format!("apsw=={version}"))
            .succeeds();
    }
    let server = testutil::single(&[]);
    let settings = [("DQ_SEED", 1), ("DQ_MOUNT_STEPS", 30)];
    machine
        .exec(server.address())
        .env("PYTHONPATH", packages)
        .arg(python)
        .arg(source("python/mount_differential.py"))
        .args([version, ".", ".."])
        .args(
            settings.map(|(name, default)| testutil::setting(name).unwrap_or(default).to_string()),
        )
        .succeeds_with("journal_mode=off");
}
