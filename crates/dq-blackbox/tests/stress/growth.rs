//! Much data, or many databases, cost what proto-spec/resources.md says, on every node.
//!
//! `DQ_GROWTH_MIB` sets the size of the large database, and `--memory` is a tenth of it. `scripts/soak large` runs it with
//! gigabytes.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, check_log_is_cut, cluster, lead_again, leader_of, pool, pool_with, repeat_during,
    retry, setting, single, start_as, voters, wait_for, wait_until, wait_until_current, within,
};
use dq_blackbox::{assert_contains, directory, http};
use dq_client::{Pool, Role};

/// Returns the memory that the manual allows a node, apart from what its clients need. All sizes are in MiB.
fn allowed_mib(memory: u64, data: u64) -> u64 {
    memory + 64 + (data * 6).div_ceil(1000)
}

/// Returns a process's memory that no file backs, in MiB, or 0 if it has ended.
fn anonymous_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"));
    let kib = line.and_then(|it| it.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}

fn pid(server: &Server) -> u32 {
    server.pid().expect("it runs")
}

/// Returns the SQL that adds so many MiB to the table `t`. A quarter of each row does not compress.
fn insert(mib: u64) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {mib} * 256) \
         INSERT INTO t SELECT NULL, 0, randomblob(1000), zeroblob(3000) FROM n"
    )
}

const CREATE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, n INT, random BLOB, zeros BLOB)";

fn fill(pool: &Pool, mib: u64) {
    pool.run(CREATE);
    for _ in 0..mib / 4 {
        pool.run(&insert(4));
    }
}

fn server_option<'s>(servers: impl IntoIterator<Item = &'s Server>) -> String {
    let addresses: Vec<_> = servers.into_iter().map(Server::address).collect();
    format!("--server={}", addresses.join(","))
}

/// Waits until these nodes have joined and caught up.
fn status_waits<'s>(servers: impl IntoIterator<Item = &'s Server>) -> String {
    dq_server(["status", &server_option(servers), "--wait=10m"]).succeeds()
}

fn has_unfinished_snapshot(server: &Server) -> bool {
    let names = directory::names(&server.data_dir());
    names.iter().any(|name| name.starts_with("tmp-snapshot-"))
}

/// Writes until the node has begun or finished another snapshot.
fn write_until_snapshot(server: &Server, pool: &Pool) {
    let newest = || directory::snapshots(&server.data_dir()).pop();
    let before = newest();
    while newest() == before && !has_unfinished_snapshot(server) {
        pool.run("UPDATE t SET n = n + 1 WHERE id <= 128");
    }
}

#[test]
fn memory_is_as_documented_on_every_node_with_many_databases() {
    const DATABASES: u64 = 40;
    let options = Options::default().with(&["--memory=8M"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    for number in 0..DATABASES {
        let first_transaction = format!("BEGIN; {CREATE}; {}; COMMIT", insert(3));
        pool(&servers, &format!("tenant-{number}")).run(&first_transaction);
    }
    wait_until_current(&servers[2]);
    servers[2].kill().expect("killed");
    servers[2].start_again().expect("it starts");
    let allowed = allowed_mib(8, 3 * DATABASES);
    for server in &servers {
        wait_until_current(server);
        // An idle node returns its heap's free memory.
        wait_until(TIMEOUT, || anonymous_mib(pid(server)), |it| *it <= allowed);
    }
    // Of the segments that it has replayed, a node keeps only those of its log cache mapped.
    let maps = fs::read_to_string(format!("/proc/{}/maps", pid(&servers[2]))).expect("it runs");
    let dir = servers[2].data_dir();
    let mapped = (maps.lines()).filter(|it| it.contains(dir.to_str().expect("text")));
    assert!(mapped.count() <= 6, "{maps}");
}

#[test]
fn member_that_misses_a_snapshot_catches_up_from_the_log() {
    let options = Options::default();
    let (leader, mut member) = (start_as(1, &options), start_as(2, &options));
    let added = cluster([&leader]).add(member.id(), member.address(), Role::Standby);
    added.expect("it joins");
    let large = pool([&leader], "db");
    // The leader keeps at most one entry for each page of data.
    fill(&large, 48);
    status_waits([&leader, &member]);
    member.stop().expect("it stops");
    // More entries than are kept by their number. Writes to different databases share a sync, but not an entry.
    std::thread::scope(|scope| {
        for number in 0..30 {
            let small = pool([&leader], &format!("small-{number}"));
            scope.spawn(move || {
                small.run("CREATE TABLE t AS SELECT 0 AS n");
                (0..350).for_each(|_| _ = small.run("UPDATE t SET n = n + 1"));
            });
        }
    });
    let snapshot_index = || -> Option<u64> {
        let newest = directory::snapshots(&leader.data_dir()).pop()?;
        newest.split('-').nth(2)?.parse().ok()
    };
    wait_for(TIMEOUT, "a snapshot after those entries", || {
        large.run("UPDATE t SET n = n + 1 WHERE id <= 16");
        snapshot_index().is_some_and(|index| index > 9000)
    });
    retry(TIMEOUT, || check_log_is_cut(&leader));
    member.start_again().expect("it starts");
    status_waits([&leader, &member]);
    assert!(!member.log().contains("arrived"), "{}", member.log());
}

#[test]
fn stop_abandons_a_large_snapshot() {
    let mut server = single(&[]);
    let pool = pool([&server], "db");
    fill(&pool, 48);
    // A snapshot may be finished before the signal arrives.
    retry(TIMEOUT, || {
        write_until_snapshot(&server, &pool);
        server.stop().expect("it stops");
        assert!(!has_unfinished_snapshot(&server));
        lead_again(&mut server);
        let log = server.log();
        log.contains("abandoned snapshot").then_some(()).ok_or(log)
    });
    assert_eq!(pool.number("SELECT count(*) FROM t"), 48 * 256);
}

#[test]
fn status_waits_for_a_joining_node_and_its_data() {
    let leader = start_as(1, &Options::stock(1));
    fill(&pool([&leader], "db"), 32);
    let outsider = start_as(3, &Options::stock(3));
    dq_server(["status", &server_option([&leader, &outsider]), "--wait=0"])
        .fails_with("has not joined yet");
    let joiner = start_as(2, &Options::stock(2).with(&["--join", leader.address()]));
    assert_contains!(
        status_waits([&leader, &joiner]),
        "standby",
        "follows node 1"
    );
    let of_joiner = cluster([&leader]).status_at(joiner.address());
    let last_index = of_joiner
        .expect("it responds")
        .expect("it runs dq")
        .last_index;
    assert!(last_index > 32 / 4, "{last_index}");
}

/// Runs a program, and returns the most anonymous memory that it was seen to have, in MiB.
fn peak_mib_of(command: &mut Command) -> u64 {
    let (mut child, mut peak) = (command.stdout(Stdio::null()).starts(), 0);
    loop {
        peak = peak.max(anonymous_mib(child.id()));
        if let Some(status) = child.try_wait().expect("it is a child") {
            assert!(status.success(), "{command:?}");
            return peak;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Downloads `/db/backup` to nowhere, and returns its size and its first page.
fn download(address: &str) -> (u64, Vec<u8>) {
    let request = http::request(
        "GET",
        "/db/backup?db=db",
        &[&format!("Host: {address}")],
        "",
    );
    let (mut stream, mut head) = (http::begin(address, &request), Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("it responds");
        head.extend(byte);
    }
    assert_contains!(String::from_utf8_lossy(&head), " 200 ");
    let mut first = vec![0; 4096];
    stream.read_exact(&mut first).expect("it has a page");
    let rest = io::copy(&mut stream, &mut io::sink()).expect("it is complete");
    (4096 + rest, first)
}

/// Returns the node that runs in a data directory, or 0. Unlike a `Server`, this knows it during a restart.
fn process_in(dir: &Path) -> u32 {
    let is_node = |pid: &u32| {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        (arguments.split(|byte| *byte == 0)).any(|it| it == dir.as_os_str().as_encoded_bytes())
    };
    let all = fs::read_dir("/proc").expect("it is mounted").flatten();
    let mut pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find(is_node).unwrap_or(0)
}

/// Runs one stage while a client adds rows to a small database and, if it has them yet, updates rows of the large one.
/// Checks that no write is lost, and that no node exceeds the manual's memory and disk space for `mib` of data.
fn under_load(
    stage: &str,
    servers: &mut [Server],
    mib: u64,
    rows: u64,
    act: impl FnOnce(&mut [Server]),
) {
    /// What the manual leaves to clients: here, the transactions in flight.
    const CLIENTS_MIB: u64 = 64;

    let [large, side] = ["db", "side"].map(|name| pool_with(within(600), &*servers, name));
    side.run("CREATE TABLE IF NOT EXISTS beat (id INTEGER PRIMARY KEY)");
    let count = || side.number("SELECT count(*) FROM beat");
    let (before, began, mut random) = (count(), Instant::now(), Rng::new(rows));
    let mut write = || {
        std::thread::sleep(Duration::from_millis(10));
        if rows > 0 {
            let id = random.between(1, rows);
            large.run_until_done(&format!(
                "UPDATE t SET n = {} WHERE id = {id}",
                random.between(2, 100)
            ));
        }
        i64::from(side.execute("INSERT INTO beat DEFAULT VALUES", ()).is_ok())
    };
    let dirs: Vec<_> = servers.iter().map(Server::data_dir).collect();
    let [memory, disk] = [0, 0].map(AtomicU64::new);
    let mut watch = || {
        for dir in &dirs {
            let pid = process_in(dir);
            memory.fetch_max(anonymous_mib(pid), Ordering::Relaxed);
            disk.fetch_max(directory::disk_bytes(dir, pid) >> 20, Ordering::Relaxed);
        }
        std::thread::sleep(Duration::from_millis(200));
        0
    };
    let steps: [&mut (dyn FnMut() -> i64 + Send); 2] = [&mut write, &mut watch];
    let writes: i64 = repeat_during(steps, || act(servers)).iter().sum();
    let (memory, disk, took) = (memory.into_inner(), disk.into_inner(), began.elapsed());
    println!(
        "{stage}: {took:.0?} and {writes} writes; at most {memory} MiB of memory and {disk} MiB of disk"
    );
    assert!(count() - before >= writes, "{stage}: a write is lost");
    assert!(
        memory <= allowed_mib(mib / 10, mib) + CLIENTS_MIB,
        "{stage}"
    );
    assert!(disk <= 6 * mib + 1024, "{stage}");
}

#[test]
fn large_database_is_backed_up_restored_and_restarted_within_its_limits() {
    /// The memory of `dq-server backup`, whatever the size.
    const BACKUP_MIB: u64 = 32;

    let mib = setting("DQ_GROWTH_MIB").unwrap_or(60) / 4 * 4;
    let (rows, scratch) = (mib * 256, tempfile::tempdir().expect("a directory"));
    let file = scratch.path().join("db");
    let mut options = Options::default().with(&["--memory", &format!("{}M", mib / 10)]);
    (options.has_own_busy_timeout, options.deadline) = (true, 5 * TIMEOUT);
    let digest = |servers: &[Server]| -> Vec<(i64, i64)> {
        let sql = "SELECT count(*), sum(unicode(hex(substr(random, 1, 1))) * id) FROM t";
        pool_with(within(600), servers, "db").rows(sql)
    };

    let mut servers = voters(&[Kind::Dq; 3], &options);
    under_load("load", &mut servers, mib, 0, |servers| {
        fill(&pool(&*servers, "db"), mib)
    });
    under_load("backup", &mut servers, mib, rows, |servers| {
        let peak = peak_mib_of(
            dq_server(["backup", &server_option(&*servers), "--database=db"]).arg(&file),
        );
        assert!(peak <= BACKUP_MIB, "{peak} MiB");
    });
    let joining = Options::default().with(&["--join", servers[0].address()]);
    let (spare, address) = http::start_with(joining.id(4));
    status_waits([&servers[0], &spare]);
    under_load("download from a spare", &mut servers, mib, rows, |_| {
        let (size, first) = download(&address);
        assert_eq!(size, file.metadata().expect("it was written").len());
        assert_eq!(first[18..20], [1, 1], "it needs no WAL");
        let peak = spare.memory_kib("VmHWM").expect("it runs") >> 10;
        assert!(peak < 60, "{peak} MiB");
    });
    let wanted = digest(&servers);
    drop((servers, spare));

    let mut servers = voters(&[Kind::Dq; 3], &options);
    under_load("restore", &mut servers, mib, 0, |servers| {
        dq_server(["restore", &server_option(&*servers), "--database=db"])
            .arg(&file)
            .succeeds();
    });
    drop(scratch);
    under_load("kill", &mut servers, mib, rows, |servers| {
        status_waits(&*servers);
        let leader = leader_of(servers);
        servers[leader].kill().expect("killed");
        servers[leader].start_again().expect("it starts");
        status_waits(&*servers);
    });
    under_load("rolling restart", &mut servers, mib, rows, |servers| {
        for at in 0..servers.len() {
            servers[at].stop().expect("it stops");
            servers[at].start_again().expect("it starts");
            status_waits(&*servers);
        }
    });
    assert_eq!(digest(&servers), wanted);
}
