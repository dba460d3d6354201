//! Transactions that outgrow their share of a small machine's memory.

use std::fs::{self, File};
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
        // The system's may be a tmpfs.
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
