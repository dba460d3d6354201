//! A database larger than the node's memory limit, which includes the page cache.
//!
//! `DQ_MEMORY_MIB` sets that limit (default 80), and `DQ_DATA_MIB` the size of the data (default 1.5 times the limit).
//! Run with `--nocapture` to see the timings.

use std::process::Command;
use std::time::{Duration, Instant};

use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, lead_again, pool_with, repeat_during, setting, single, store, time, wait_for,
    within,
};
use dq_blackbox::{directory, or_return};
use dq_client::{Cluster, Pool, Role};

/// Digits of a row, such that one fills a page.
const DIGITS: usize = 3900;

/// Rows of one transaction.
const BATCH: u64 = 500;

/// Most clients that sort at the same time, and rows of each: 1 GiB.
const SORTS_MAX: u64 = 10;
const SORTED_MAX: u64 = 1 << 18;

/// Memory of the node for each of them, MiB.
const SORT_MIB: u64 = 32;

/// Ordinary memory of a node besides its share for pages, MiB: that of a node that leads in a new term and sorts, as
/// in proto-spec/resources.md. It grows by 0.6 % of the data.
const OTHER_MIB: u64 = 3 * 64;

/// The share for pages, MiB.
const PAGES_MIB: u64 = 16;

fn pool(server: &Server) -> Pool {
    pool_with(within(600), [server], "large")
}

fn node(id: u64, group: &MemoryGroup) -> Server {
    let few_entries = ["--snapshot-threshold", "16", "--snapshot-trailing", "16"];
    let pages = format!("{PAGES_MIB}M");
    let memory = ["--memory", &pages, "--log-memory-kib", "4096"];
    let options = Options {
        id,
        memory_group: Some(group.members()),
        // It reads all data at its start.
        deadline: Duration::from_secs(600),
        ..Options::default()
    };
    Server::start(Kind::Dq, options.with(&memory).with(&few_entries)).expect("it starts")
}

/// Reads rows from all over the table, and meanwhile one that is always in memory. Returns the longest time that a read
/// of either kind took.
fn read_some(server: &Server, rows: u64) -> [Duration; 2] {
    let pool = pool(server);
    let same_row = || time(|| assert_eq!(pool.number("SELECT 7"), 7));
    let mut all_over = Duration::ZERO;
    let times = repeat_during([same_row], || all_over = read_all_over(server, rows));
    [all_over, times.into_iter().max().unwrap_or_default()]
}

fn read_all_over(server: &Server, rows: u64) -> Duration {
    let pool = pool(server);
    let read = |number: u64| {
        let begin = Instant::now();
        let id = (number * 7919 % rows + 1).cast_signed();
        let found: Vec<String> = pool
            .query("SELECT digits FROM t WHERE id = ?", (id,), |row| row.get(0))
            .expect("it can be read");
        assert!(found == [format!("{id:0DIGITS$}")], "row {id}");
        begin.elapsed()
    };
    (0..100).map(read).max().unwrap_or_default()
}

/// Sorts the first rows in several clients at once. Returns the node's peak anonymous memory, in bytes.
fn sort(server: &Server, group: &MemoryGroup, clients: u64, rows: u64) -> u64 {
    let sort = || {
        let rows = rows.min(SORTED_MAX).cast_signed();
        let sql = "SELECT count(*), min(digits) FROM (SELECT digits FROM t WHERE id <= ? GROUP BY digits)";
        let found = pool(server).query(sql, (rows,), |row| Ok((row.get(0)?, row.get(1)?)));
        let first = format!("{:0DIGITS$}", 1);
        assert!(found.expect("it can be sorted") == [(rows, first)]);
    };
    std::thread::scope(|scope| {
        let sorts: Vec<_> = (0..clients).map(|_| scope.spawn(sort)).collect();
        let mut most = 0;
        while !sorts.iter().all(|sort| sort.is_finished()) {
            most = most.max(group.anonymous_bytes().expect("the kernel tells"));
            std::thread::sleep(Duration::from_millis(20));
        }
        most
    })
}

/// Transfers leadership to a node once it has caught up.
fn lead(cluster: &Cluster<'_>, server: &Server) {
    let deadline = Instant::now() + 5 * TIMEOUT;
    let leads = || cluster.leader().map(|it| it.address == server.address());
    while !leads().unwrap_or(false) {
        let moved = cluster.transfer(Some(server.id()));
        assert!(Instant::now() < deadline, "{moved:?}: {}", server.log());
    }
}

#[test]
fn node_loads_joins_and_restarts_with_more_data_than_memory() {
    let allowed = setting("DQ_MEMORY_MIB").unwrap_or(80);
    let data = setting("DQ_DATA_MIB").unwrap_or(allowed * 3 / 2);
    let group = or_return!(MemoryGroup::new_or_skip(allowed << 20));
    let other_group = or_return!(MemoryGroup::new_or_skip(allowed << 20));
    let mut server = node(1, &group);
    server.wait_leader(server.address()).expect("it leads");

    let mut phase = Instant::now();
    let mut took = |what: &str, slowest: [Duration; 2]| {
        let now = std::mem::replace(&mut phase, Instant::now()).elapsed();
        println!("{what}: {now:?}, the slowest reads {slowest:?}");
    };
    let filler = pool(&server);
    filler.run("CREATE TABLE t (id INTEGER PRIMARY KEY, digits TEXT)");
    let batches = (data << 20) / 4096 / BATCH;
    let rows = batches * BATCH;
    for batch in 0..batches {
        let (first, last) = (batch * BATCH + 1, (batch + 1) * BATCH);
        let sql = format!(
            "WITH RECURSIVE c(x) AS (VALUES({first}) UNION ALL SELECT x + 1 FROM c WHERE x < {last}) \
             INSERT INTO t SELECT x, printf('%0{DIGITS}d', x) FROM c"
        );
        if let Err(error) = filler.execute(&sql, ()) {
            panic!("{error}: {}", server.log());
        }
    }
    drop(filler);
    took("loaded", read_some(&server, rows));

    // Before there is another term: a leader sends all entries up to its term's first one in one message.
    let mut joiner = node(2, &other_group);
    let cluster = Cluster::new(within(600), store([&server, &joiner]));
    if let Err(error) = cluster.add(joiner.id(), joiner.address(), Role::Voter) {
        panic!("{error}: {}\n{}", server.log(), joiner.log());
    }
    let log = joiner.log();
    assert!(log.contains("arrived"), "it got a snapshot: {log}");
    lead(&cluster, &joiner);
    took("joined", read_some(&joiner, rows));
    let elections = || joiner.log().matches(": leader of term").count();
    let before = elections();
    let clients = (allowed / SORT_MIB).min(SORTS_MAX);
    let most = sort(&joiner, &other_group, clients, rows) >> 20;
    let bound = PAGES_MIB + OTHER_MIB + data * 6 / 1000;
    assert!(most <= bound, "{most} MiB of ordinary memory");
    println!("{most} MiB of ordinary memory, {bound} are expected at most");
    assert_eq!(elections(), before, "another election");
    took("sorted", read_some(&joiner, rows));

    server.kill().expect("killed");
    server.start_again().expect("it starts");
    lead(&cluster, &server);
    took("restarted", read_some(&server, rows));
    for server in [&mut server, &mut joiner] {
        assert!(server.exit_status().expect("it runs").is_none());
        let log = server.log();
        assert!(!log.contains("ERROR"), "{log}");
    }
}

#[test]
fn check_and_recover_read_more_log_than_memory() {
    let allowed = setting("DQ_MEMORY_MIB").unwrap_or(80);
    let data = setting("DQ_DATA_MIB").unwrap_or(allowed * 3 / 2);
    let group = or_return!(MemoryGroup::new_or_skip(allowed << 20));
    // After a crash, `check` replays a log whose beginning has been pruned.
    let mut server = single(&["--snapshot-threshold", "4", "--snapshot-trailing", "4"]);
    pool(&server).run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "a pruned log", || {
        pool(&server).run("REPLACE INTO t (rowid, a) VALUES (1, random())");
        !directory::names(&server.data_dir())[0].starts_with("0000000000000001-")
    });
    server.stop().expect("it stops");
    let no_snapshots = ["--snapshot-threshold=8000", "--snapshot-trailing=8000"];
    server.set_arguments(no_snapshots.map(str::to_owned).to_vec());
    lead_again(&mut server);
    let filler = pool(&server);
    for _ in 0..data {
        filler.run("INSERT INTO t VALUES (zeroblob(1 << 20))");
    }
    server.kill().expect("killed");

    let member = format!("--member=1={}", server.address());
    for arguments in [&["check"][..], &["recover", &member]] {
        Command::new("sh")
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .args([group.members(), Kind::Dq.program().expect("it is built")])
            .args(arguments)
            .arg(server.data_dir())
            .succeeds();
    }
}
