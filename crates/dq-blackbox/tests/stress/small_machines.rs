//! Large transactions on three small machines, with default settings and continuous backups.
//!
//! `DQ_MEMORY_MIB` sets each machine's memory, including the page cache (default 96). The transactions scale with it.

use std::time::SystemTime;

use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::or_return;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, sqlite3};
use dq_blackbox::servers::Options;
use dq_blackbox::testutil::{
    Sql, TIMEOUT, joined, leader_of, pool_with, setting, wait_for, wait_until_current, within,
};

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
