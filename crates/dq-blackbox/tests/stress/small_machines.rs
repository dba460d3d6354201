//! Large transactions on three small machines with default settings: with continuous backups, without a member, and beside C dqlite.
//!
//! `DQ_MEMORY_MIB` sets each machine's memory, including the page cache (default 96). The transactions scale with it.

use std::time::SystemTime;

use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, sqlite3};
use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, cluster, joined, kill_all, leader_of, patient, pool_with, retry,
    setting, start, start_all, wait_for, wait_until_current, within,
};
use dq_blackbox::wire::{Wire, exec};
use dq_blackbox::{needs, or_return};

#[test]
fn large_transactions_kill_no_node_and_are_backed_up() {
    let memory = setting("DQ_MEMORY_MIB").unwrap_or(96);
    let groups = (0..3).map(|_| MemoryGroup::new_or_skip(memory << 20));
    let groups: Vec<MemoryGroup> = or_return!(groups.collect::<Option<_>>());
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("backups"));
    let mut servers = joined(groups.iter().zip(1..).map(|(group, id)| {
        let options = Options {
            memory_group: Some(group.members()),
            ..Options::with_roles(id)
        };
        location.options(options, "1s")
    }));
    let db = pool_with(within(600), &servers, "app");
    db.run("CREATE TABLE t (v)");
    wait_for(TIMEOUT, "the first full backup", || {
        !location.periods("restorable").is_empty()
    });
    let mut total = 0;
    for percent in [5, 20, 80] {
        // Each row fills a page, and does not compress.
        let rows = memory * 256 * percent / 100;
        db.run(&format!(
            "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {rows}) \
             INSERT INTO t SELECT randomblob(3900) FROM c"
        ));
        total += rows;
    }
    let written = SystemTime::now();
    servers.iter().for_each(wait_until_current);
    wait_for(5 * TIMEOUT, "the last transaction is backed up", || {
        db.run("REPLACE INTO t (rowid, v) VALUES (1, random())");
        let periods = location.periods("restorable");
        periods.iter().any(|(_, end)| *end > written)
    });
    // Up to this size, all transactions together can wait for the store.
    if memory <= 224 {
        assert_eq!(location.periods("restorable").len(), 1, "there is a gap");
        assert_eq!(location.full_backups().len(), 1);
    }
    let to = dir.path().join("restored");
    let mut restore = location.command(&["restore", "--latest"]);
    restore.arg("--to").arg(&to).succeeds();
    let count = sqlite3(&to.join("app"), "SELECT count(*) FROM t");
    assert_eq!(count.trim(), total.to_string());
    assert_eq!(leader_of(&servers), 0);
    for server in &mut servers {
        assert_eq!(
            server.exit_status().expect("known"),
            None,
            "{}",
            server.log()
        );
    }
}

/// Returns a statement that creates a table of this many MiB. Each row fills a page, and does not compress.
fn fill(table: &str, mib: u64) -> String {
    format!(
        "CREATE TABLE {table} AS WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {mib} * 256) \
         SELECT randomblob(3900) FROM c"
    )
}

#[test]
fn large_transactions_commit_and_kill_no_node_after_the_leader_has_died() {
    let memory = setting("DQ_MEMORY_MIB").unwrap_or(96);
    let groups = (0..3).map(|_| MemoryGroup::new_or_skip(memory << 20));
    let groups: Vec<MemoryGroup> = or_return!(groups.collect::<Option<_>>());
    let mut servers = joined(groups.iter().zip(1..).map(|(group, id)| Options {
        memory_group: Some(group.members()),
        ..Options::with_roles(id)
    }));
    // The followers can elect a leader only once they have the last promotion.
    pool_with(within(600), &servers, "app").run("CREATE TABLE first (a)");
    servers.iter().for_each(wait_until_current);
    servers[0].kill().expect("killed");
    let db = pool_with(within(600), &servers[1..], "app");
    db.run(&fill("t", memory * 8 / 10));
    // Each is small enough for a single entry.
    std::thread::scope(|scope| {
        for tenant in 0..8 {
            let db = pool_with(within(600), &servers[1..], &format!("tenant{tenant}"));
            scope.spawn(move || db.run(&fill("t", 7)));
        }
    });
    for server in &mut servers[1..] {
        let status = server.exit_status().expect("known");
        assert_eq!(status, None, "{}", server.log());
    }
}

#[test]
fn transaction_above_the_share_commits_beside_c_dqlite() {
    needs!(Kind::C);
    // The share is 8 MiB.
    let group = or_return!(MemoryGroup::new_or_skip(128 << 20));
    let limited = Options {
        memory_group: Some(group.members()),
        ..Options::default()
    };
    let other = Options::default().id(2);
    let servers = [start(Kind::Dq, limited), start(Kind::C, other)];
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    let db = pool_with(within(600), &servers[..1], "app");
    db.run(&fill("t", 16));
    assert_eq!(db.number("SELECT count(*) FROM t"), 16 * 256);
}

#[test]
fn c_dqlite_that_was_down_at_the_election_completes_a_large_transaction() {
    needs!(Kind::C);
    let groups = (0..2).map(|_| MemoryGroup::new_or_skip(128 << 20));
    let groups: Vec<MemoryGroup> = or_return!(groups.collect::<Option<_>>());
    let limited = |at: usize| Options {
        memory_group: Some(groups[at].members()),
        ..Options::default().id(at as u64 + 1)
    };
    let mut servers = [
        start(Kind::Dq, limited(0)),
        start(Kind::Dq, limited(1)),
        start(Kind::C, Options::default().id(3)),
    ];
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    servers[2].kill().expect("killed");
    kill_all(&mut servers[..2]);
    start_all(&mut servers[..2]);
    let leader = leader_of(&servers[..2]);
    let mut wire = retry(TIMEOUT, || Wire::open(&servers[leader]));
    wire.exec(format!("BEGIN; {}", fill("t", 16)));
    servers[1 - leader].kill().expect("killed");
    // Whatever the outcome, the entry is in the leader's log, and C dqlite has to store it before anything else commits.
    wire.exchange(&exec("COMMIT")).expect("a response");
    start_all(&mut servers[2..]);
    let db = pool_with(patient(), [&servers[leader], &servers[2]], "other");
    retry(TIMEOUT, || {
        db.execute("CREATE TABLE IF NOT EXISTS small (a)", ())
    });
}
