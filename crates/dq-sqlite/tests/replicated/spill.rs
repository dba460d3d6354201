//! Transactions that outgrow their share of a small machine's memory.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::{env, thread};

use dq_blackbox::memory_group::MemoryGroup;
use rusqlite::Connection;

use crate::cluster::{Cluster, GROUP_COMMIT, assert_intact, code, number, reason, run, script};

/// Runs the calling test in a process with 160 MiB, in which a transaction spills beyond 4 MiB.
fn on_small_machine(test: impl FnOnce()) {
    const MEMBERS: &str = "DQ_TEST_MEMORY_GROUP";
    if let Some(members) = env::var_os(MEMBERS) {
        fs::write(members, process::id().to_string()).unwrap();
        return test();
    }
    let Some(group) = MemoryGroup::new_or_skip(160 << 20) else {
        return;
    };
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap()])
        .env(MEMBERS, group.members())
        // The nodes' directories are created there, and the system's may be a tmpfs.
        .env("TMPDIR", env!("CARGO_TARGET_TMPDIR"))
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        printed.contains(" 1 passed"),
        "{}: {printed}",
        output.status
    );
}

fn insert(mib: usize) -> String {
    let rows = mib * 256;
    format!(
        "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {rows})
         INSERT INTO t SELECT randomblob(4000) FROM c"
    )
}

/// Opens the transaction's spill file, and returns the path that it had.
fn spill_file() -> (File, PathBuf) {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let mut found = descriptors.filter_map(|it| Some((it.path(), fs::read_link(it.path()).ok()?)));
    let found = found.find(|(_, target)| target.to_string_lossy().contains("/dq-wal."));
    let (descriptor, target) = found.expect("the transaction has spilled");
    let file = File::options().read(true).write(true).open(descriptor);
    (file.unwrap(), target)
}

fn rows(db: &Connection) -> i64 {
    number(db, "SELECT count(*) FROM t")
}

#[test]
fn damaged_spill_file_fails_the_transaction_and_stores_nothing() {
    // The first is sent in the commit's first round trip, and the others after the leader has got pages.
    let damages: [fn(&File); 3] = [
        |file| file.write_all_at(&[0; 4096], 40 * 4096).unwrap(),
        |file| file.write_all_at(b"changed", 6 << 20).unwrap(),
        |file| file.set_len(6 << 20).unwrap(),
    ];
    on_small_machine(|| {
        let cluster = Cluster::start(1, |node| node);
        for (database, parameters) in [("alone", ""), ("grouped", GROUP_COMMIT)] {
            let db = cluster.open_with(0, database, parameters);
            run(&db, "CREATE TABLE t (a); PRAGMA cache_size = 10");
            let ends = [
                "COMMIT",
                "COMMIT",
                "COMMIT",
                "SELECT count(*) FROM t; COMMIT",
            ];
            for (turn, (end, damage)) in (0..).zip(ends.iter().zip(damages.iter().cycle())) {
                run(&db, &format!("BEGIN IMMEDIATE; {}", insert(12)));
                damage(&spill_file().0);
                assert_eq!(code(script(&db, end)), 266, "{database} {turn}");
                assert!(reason(&db).contains("temporary file"), "{}", reason(&db));
                assert!(db.is_autocommit());
                run(&db, "INSERT INTO t VALUES (1)");
                assert_eq!(rows(&cluster.open(0, database)), turn + 1);
            }
            // Frames are rewritten in place, so SQLite reads them back for their checksums.
            run(
                &db,
                &format!(
                    "BEGIN; {}; UPDATE t SET a = zeroblob(4000); COMMIT",
                    insert(12)
                ),
            );
            let other = cluster.open(0, database);
            let updated = number(&other, "SELECT count(*) FROM t WHERE a = zeroblob(4000)");
            assert_eq!(updated, 12 * 256 + 4);
            assert_intact(&other);
        }
    });
}

#[test]
fn transaction_spills_to_the_temporary_directory_before_that_of_its_node() {
    on_small_machine(|| {
        let cluster = Cluster::start(1, |node| node);
        let db = cluster.open(0, "d");
        run(&db, &format!("CREATE TABLE t (a); BEGIN; {}", insert(8)));
        let directory = env::temp_dir().canonicalize().unwrap();
        assert_eq!(spill_file().1.parent(), Some(&*directory));
        run(&db, "COMMIT");
        assert_eq!(rows(&cluster.open(0, "d")), 8 * 256);
    });
}

#[test]
fn few_pages_that_have_spilled_are_checked_too() {
    on_small_machine(|| {
        let cluster = Cluster::start(1, |node| node);
        let db = cluster.open_with(0, "d", GROUP_COMMIT);
        run(
            &db,
            "PRAGMA auto_vacuum = FULL; VACUUM; PRAGMA cache_size = 10",
        );
        run(&db, "CREATE TABLE t (a); CREATE TABLE kept (a)");
        for (is_damaged, result, stored) in [(true, 266, 0), (false, 0, 1)] {
            // The commit cuts off all the new pages, so it is small enough to join a group.
            let (before, after) = (insert(5), insert(1));
            run(
                &db,
                &format!(
                    "BEGIN; {before}; INSERT INTO kept VALUES ('balance'); {after}; DELETE FROM t"
                ),
            );
            if is_damaged {
                let (mut file, mut content) = (spill_file().0, Vec::new());
                file.read_to_end(&mut content).unwrap();
                let at = content.windows(7).position(|it| it == b"balance");
                file.write_all_at(b"B", at.unwrap() as u64).unwrap();
            }
            assert_eq!(code(script(&db, "COMMIT")), result);
            let other = cluster.open(0, "d");
            assert_eq!(number(&other, "SELECT count(*) FROM kept"), stored);
            assert!(number(&other, "PRAGMA page_count") < 10);
        }
    });
}
