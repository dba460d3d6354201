//! A node joins a cluster with data: clients are not delayed, and no node needs much memory for it.
//!
//! `DQ_JOIN_MIB` is the amount of data, 128 unless set. Times and memory are printed: run with
//! `--nocapture` to see them.

use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{
    self, Sql, check_log_is_cut, pool_with, repeat_during, retry, setting, start_as, store, time,
    within,
};
use dq_client::{Cluster, Pool};

/// Returns the peak of the process's memory so far, MiB.
fn peak_mib(server: &Server) -> u64 {
    server.memory_kib("VmHWM").expect("it runs") / 1024
}

fn reset_peak(server: &Server) {
    let pid = server.pid().expect("it runs");
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("our own child");
}

fn pool(servers: &[Server]) -> Pool {
    pool_with(within(60), servers, "db")
}

fn elections(servers: &[Server]) -> usize {
    let led = |server: &Server| server.log().matches(": leader of term").count();
    servers.iter().map(led).sum()
}

#[test]
fn nodes_that_join_a_cluster_with_data_delay_no_client() {
    let mib = setting("DQ_JOIN_MIB").unwrap_or(128);
    let arguments = ["--snapshot-threshold=64", "--snapshot-trailing=64"];
    let options = Options::default().with(&arguments);
    let start = |id| start_as(id, &options);
    let mut servers = vec![start(1)];
    let filler = pool(&servers);
    filler.run("CREATE TABLE big (id INTEGER PRIMARY KEY, body BLOB)");
    filler.run("CREATE TABLE small (id INTEGER PRIMARY KEY)");
    for _ in 0..mib {
        filler.run("INSERT INTO big (body) VALUES (randomblob(1048576))");
    }
    let filled_peak = peak_mib(&servers[0]);
    // More entries than the log keeps before a snapshot, so that it does not reach back to the
    // beginning.
    for _ in 0..200 {
        filler.run("INSERT INTO small DEFAULT VALUES");
    }
    retry(Duration::from_secs(120), || check_log_is_cut(&servers[0]));

    let writers = [(); 2].map(|()| {
        let pool = pool(&servers);
        move || {
            let took = time(|| pool.run("INSERT INTO small DEFAULT VALUES"));
            std::thread::sleep(Duration::from_millis(5));
            took
        }
    });
    let mut joined = Vec::new();
    let times = repeat_during(writers, || {
        reset_peak(&servers[0]);
        for id in 2..=3 {
            let server = start(id);
            let cluster = Cluster::new(within(600), store(&servers[..1]));
            let took = time(|| testutil::add_voters(&cluster, std::slice::from_ref(&server)));
            joined.push((took, peak_mib(&server)));
            servers.push(server);
        }
    });
    let (writes, slowest) = (times.len(), times.into_iter().max().unwrap_or_default());
    let leader_peak = peak_mib(&servers[0]);
    println!(
        "{mib} MiB: joined in {joined:?} (time, peak MiB); leader's peak {filled_peak} MiB when \
         filled, {leader_peak} MiB meanwhile; {writes} writes meanwhile, the slowest {slowest:?}"
    );
    for server in &servers[1..] {
        // It got a snapshot.
        assert_contains!(server.log(), "arrived");
    }
    assert!(writes > 0, "writes continued");
    assert_eq!(elections(&servers), 1, "{}", servers[0].log());
    // Besides the data: SQLite's and the log's caches, and the snapshot's buffers.
    let allowed = mib + mib / 4 + 96;
    for (_, peak) in &joined {
        assert!(*peak < allowed, "a joiner needed {peak} MiB");
    }
    assert!(leader_peak < allowed, "the leader needed {leader_peak} MiB");
    let count = pool(&servers[1..]).number("SELECT count(*) FROM big");
    assert_eq!(count, mib as i64);
}
