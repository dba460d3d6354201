//! Transactions continue through restarts and crashes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use dq_blackbox::or_return;
use dq_blackbox::testutil::{self, Sql, TIMEOUT, leader_of, repeat_during, wait_for};

use super::Testbed;

#[test]
fn open_transactions_survive_a_rolling_restart() {
    let mut bed = or_return!(Testbed::three());
    bed.fill(300);
    bed.pool().run("ANALYZE");
    for node in 0..3 {
        // New programs, so that nothing is cached.
        let (mut reader, mut writer) = (bed.prompt(node), bed.prompt(node));
        assert_eq!(reader.sql("BEGIN; SELECT rowid FROM t LIMIT 1"), "1");
        assert_eq!(writer.sql("BEGIN IMMEDIATE"), "");
        bed.servers[node].stop().expect("stopped");
        bed.servers[node].start_again().expect("started");
        assert_eq!(writer.sql("UPDATE t SET n = n + 1"), "");
        assert_eq!(
            reader.sql("SELECT sum(n) FROM t; COMMIT"),
            (300 * (node + 1)).to_string()
        );
        assert_eq!(writer.sql("COMMIT"), "");
    }
    assert_eq!(bed.pool().number("SELECT sum(n) FROM t"), 1200);
}

/// Kills the leader while writers increment a counter, which has to equal their commits. Returns their errors.
fn count_through_kills(bed: &mut Testbed, writers: usize) -> BTreeMap<String, usize> {
    bed.pool().run("CREATE TABLE counter AS SELECT 0 AS n");
    let kills = testutil::setting("DQ_KILLS").unwrap_or(6);
    let commits = &AtomicI64::new(0);
    let writer = |index: usize| {
        let mut program = bed.prompt(index % 3);
        // Writers that start from the same version send identical pages.
        let mut transactions = [
            "UPDATE counter SET n = n + 1",
            "BEGIN IMMEDIATE; UPDATE counter SET n = n + 1; COMMIT",
        ]
        .into_iter()
        .cycle();
        move || {
            let response = program.sql(transactions.next().expect("endless"));
            if response.is_empty() {
                commits.fetch_add(1, Relaxed);
                return None;
            }
            let reason = program.sql("PRAGMA dq_error");
            program.sql("ROLLBACK");
            Some(format!("{response}: {reason}"))
        }
    };
    let wait_for_commits = || {
        let goal = commits.load(Relaxed) + 20;
        wait_for(TIMEOUT, "commits", || commits.load(Relaxed) >= goal);
    };
    let results = repeat_during(Vec::from_iter((0..writers).map(writer)), || {
        for _ in 0..kills {
            wait_for_commits();
            let leader = leader_of(&bed.servers);
            bed.servers[leader].kill().expect("killed");
            wait_for_commits();
            bed.servers[leader].start_again().expect("started");
            testutil::wait_until_current(&bed.servers[leader]);
        }
    });
    let mut errors = BTreeMap::new();
    for error in results.into_iter().flatten() {
        *errors.entry(error).or_default() += 1;
    }
    println!("{writers} writers, {kills} kills, {commits:?} commits, errors: {errors:#?}");
    assert_eq!(
        bed.pool().number("SELECT n FROM counter"),
        commits.load(Relaxed)
    );
    errors
}

#[test]
fn lone_writer_sees_no_error_when_leaders_are_killed() {
    let mut bed = or_return!(Testbed::three());
    assert_eq!(count_through_kills(&mut bed, 1), BTreeMap::new());
}

#[test]
fn counter_of_several_writers_is_exact_when_leaders_are_killed() {
    let mut bed = or_return!(Testbed::three());
    count_through_kills(&mut bed, 4);
}
