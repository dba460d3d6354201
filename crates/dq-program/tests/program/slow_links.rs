//! Clusters whose links have little bandwidth or a long delay.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use dq_blackbox::program::{Run, dq_exec};
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::{Kind, Options, Server, sqlite_extension};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, cluster, pool, wait_for};
use dq_wire::{Header, Request};

/// Starts three voters with an election timeout of 1.5 s. Whatever is sent to one passes through `delay` first.
fn voters_behind(delay: impl Fn(&[u8]) + Clone + Send + Sync + 'static) -> [Server; 3] {
    let servers = [1, 2, 3].map(|id| {
        let delay = delay.clone();
        let proxy = Proxy::start(move |link| link.forward_bytes(&delay));
        let options = Options::default().id(id).latency_ms(100);
        testutil::start(Kind::Dq, proxy.in_front_of(options))
    });
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    servers
}

/// Counts how often a node has become the leader or ceased to be it.
fn leader_changes(server: &Server) -> usize {
    server.log().matches("leader of term").count()
}

/// Starts a program under a short lease. It succeeds at the end of its input.
fn start_single(server: &Server, dir: &Path) -> Child {
    sqlite_extension();
    let mut exec = dq_exec(["--single=app", "--lease=3s", "--server", server.address()]);
    exec.arg("--preload")
        .arg(dir)
        .args(["--", "sh", "-c", "echo; cat"]);
    let mut child = exec.stdin(Stdio::piped()).stdout(Stdio::piped()).starts();
    let output = child.stdout.as_mut().expect("piped");
    output.read_exact(&mut [0]).expect("the program runs");
    child
}

#[test]
fn large_commit_causes_no_election_and_ends_no_program() {
    // A megabyte takes four election timeouts, or two leases.
    let servers =
        voters_behind(|bytes| thread::sleep(Duration::from_micros(6) * bytes.len() as u32));
    let dir = tempfile::tempdir().expect("a directory");
    let single = cfg!(target_os = "linux").then(|| start_single(&servers[0], dir.path()));
    let pool = pool(&servers, "db");
    pool.run("CREATE TABLE t AS SELECT randomblob(1000000) AS data");
    assert_eq!(pool.number("SELECT length(data) FROM t"), 1_000_000);
    assert_eq!(servers.each_ref().map(leader_changes), [1, 0, 0]);
    if let Some(mut single) = single {
        assert_eq!(single.try_wait().expect("waited"), None);
        drop(single.stdin.take());
        let status = testutil::retry(TIMEOUT, || {
            single.try_wait().expect("waited").ok_or("it is paused")
        });
        assert!(status.success(), "{status}");
    }
}

#[test]
fn reads_on_a_follower_do_not_wait_for_each_other() {
    let [in_flight, most] = [(); 2].map(|()| Arc::new(AtomicU32::new(0)));
    let recorded = Arc::clone(&most);
    let servers = voters_behind(move |bytes| {
        let request = Header::decode(bytes).map(|it| Request::decode(&it, &bytes[Header::SIZE..]));
        if let Ok(Ok(Request::FollowerReadIndex(_))) = request {
            recorded.fetch_max(in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
            thread::sleep(Duration::from_millis(200));
            in_flight.fetch_sub(1, SeqCst);
        }
    });
    let read = || testutil::wait_until_current(&servers[1]);
    testutil::repeat_during([read; 12], || {
        wait_for(TIMEOUT, "four read index requests overlap", || {
            most.load(SeqCst) >= 4
        });
    });
}
