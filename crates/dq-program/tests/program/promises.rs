//! Leases (`--reads lease`) outlive the process that granted them, through a file and through the directory lock of a
//! stopped node. A single node neither grants nor waits for leases.
//!
//! Timing assertions only check that nothing happens too early.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use dq_blackbox::servers::{Kind, Options, Server, probe_leader};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, kill_all, pool, voters, wait_for, wait_until};

/// Three heartbeats of 1.5 times the latency.
const LATENCY_MS: u32 = 400;
const PROMISE: Duration = Duration::from_millis(1800);

fn options() -> Options {
    let options = Options::default().with(&["--reads=lease"]);
    options.latency_ms(LATENCY_MS)
}

fn promise_file(server: &Server) -> PathBuf {
    server.data_dir().join("dq-promise")
}

fn promised(server: &Server) -> Option<String> {
    fs::read_to_string(promise_file(server)).ok()
}

fn wait_for_promises(followers: &[Server]) {
    for follower in followers {
        wait_for(TIMEOUT, "its longest promise is in a file", || {
            promised(follower).is_some_and(|text| text == format!("{0} {0}\n", PROMISE.as_millis()))
        });
    }
}

#[test]
fn leases_survive_a_restart_with_a_shorter_timeout() {
    let mut servers = voters(&[Kind::Dq; 3], &options());
    wait_for_promises(&servers[1..]);
    assert_eq!(
        promised(&servers[0]),
        None,
        "who led alone has promised nothing"
    );
    kill_all(&mut servers);
    let followers = &mut servers[1..];
    let mut started = Instant::now();
    for follower in followers.iter_mut() {
        // Their election timeout is 75 ms then.
        follower.set_latency_ms(Some(5));
        // The second one may start late, and is asked last: neither votes before its time.
        started = Instant::now();
        follower.start_again().expect("starts");
    }
    let ask = || probe_leader(followers[0].address()).unwrap_or_default();
    let leader = wait_until(TIMEOUT, ask, |leader| !leader.is_empty());
    let waited = started.elapsed();
    assert!(waited >= PROMISE, "{leader} led after {waited:?}");
    // The lease for this timeout is shorter, and the next start waits only for that.
    for follower in followers.iter() {
        wait_for(TIMEOUT, "the bound is lowered", || {
            promised(follower).as_deref() != Some("1800 1800\n")
        });
    }
}

#[test]
fn lease_file_write_is_retried() {
    let servers = [1, 2].map(|id| testutil::start_as(id, &options()));
    // A file cannot replace a non-empty directory.
    let obstacle = promise_file(&servers[1]);
    fs::create_dir_all(obstacle.join("content")).expect("created");
    testutil::add_voters(&testutil::cluster(&servers), &servers[1..]);
    testutil::wait_for_log(TIMEOUT, &servers[1], "cannot save the lease duration");
    fs::remove_dir_all(&obstacle).expect("removed");
    wait_for_promises(&servers[1..]);
}

#[test]
fn lease_keeps_a_stopped_nodes_directory_locked() {
    let mut servers = voters(&[Kind::Dq; 3], &options());
    wait_for_promises(&servers[1..]);
    let pool = pool(&servers[..1], "promises");
    pool.run("CREATE TABLE t (a)");
    let follower = &mut servers[1];
    let said = |log: &str| -> Option<u64> {
        let (_, rest) = log.rsplit_once("data directory stays locked for ")?;
        rest.split_once(" ms")?.0.parse().ok()
    };
    // A leader that is slow at that moment lets the lease expire, and then there is none.
    for _ in 0..10 {
        pool.run("INSERT INTO t VALUES (1)");
        let asked = Instant::now();
        let before = follower.log().len();
        follower.stop().expect("stops");
        let took = asked.elapsed();
        if let Some(ms) = said(&follower.log()[before..]) {
            assert!(took >= Duration::from_millis(ms), "{took:?}, not {ms} ms");
            return;
        }
        follower.start_again().expect("starts");
    }
    panic!("no stop came during a promise:\n{}", follower.log());
}

#[test]
fn single_node_grants_no_lease_and_drops_earlier_ones() {
    let mut servers = voters(&[Kind::Dq; 3], &options());
    let cluster = testutil::cluster(&servers);
    wait_for_promises(&servers[1..]);
    let remaining = servers.remove(1);
    cluster.transfer(Some(remaining.id())).expect("leads now");
    for other in &servers {
        let removed = || cluster.remove(other.id()).is_ok();
        wait_for(TIMEOUT, "the other is removed", removed);
    }
    remaining.wait_leader(remaining.address()).expect("leads");
    wait_for(TIMEOUT, "its lease bound is lowered", || {
        promised(&remaining).is_none()
    });
    pool([&remaining], "promises").run("CREATE TABLE t (a)");

    let mut alone = testutil::start(Kind::Dq, options());
    for _ in 0..2 {
        alone.wait_leader(alone.address()).expect("leads");
        assert_eq!(promised(&alone), None);
        alone.kill().expect("killed");
        alone.start_again().expect("starts");
    }
}
