//! Failover tests against fake servers whose leader stops responding.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread;
use std::time::Duration;

use dq_client::{AsyncPool, Config, ErrorKind, Outcome, Pool, RetryPolicy};
use dq_wire::{Request, Response};

use crate::fake::{
    Action, FakeServer, Fixed, NOT_LEADER, TIMEOUT, kind_and_outcome, refuse, response, sql,
};

/// Two servers. The old leader stops responding altogether at a statement ending in `last`, and never responds to
/// `slow`. It has no majority for a read index.
struct Pair {
    old: FakeServer,
    new: FakeServer,
    is_silent: Arc<AtomicBool>,
    /// The other server claims leadership even while the old leader responds.
    claims: Arc<AtomicBool>,
}

impl Pair {
    /// `is_elected`: a majority confirms the other server.
    fn start(is_elected: bool) -> Pair {
        let (is_silent, claims) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let silence = Arc::clone(&is_silent);
        let old = FakeServer::start(move |request| {
            let sql = sql(request).unwrap_or_default();
            silence.fetch_or(sql.ends_with(b"last"), SeqCst);
            let waits = sql == b"slow" || *request == Request::ReadIndex;
            (silence.load(SeqCst) || waits).then_some(Action::Send(Vec::new()))
        });
        let (silence, claim) = (Arc::clone(&is_silent), Arc::clone(&claims));
        let address = old.address.clone();
        let new = FakeServer::start(move |request| match request {
            Request::Leader if !silence.load(SeqCst) && !claim.load(SeqCst) => {
                let address = address.as_bytes();
                Some(Action::Send(response(&Response::Server { id: 1, address })))
            }
            Request::ReadIndex if is_elected => Some(Action::Send(response(&Response::Metadata {
                failure_domain: 7,
                weight: 2,
            }))),
            Request::ReadIndex => Some(refuse(NOT_LEADER, "not leader")),
            _ => None,
        });
        Pair {
            old,
            new,
            is_silent,
            claims,
        }
    }

    /// Returns a pool connected to the old leader, with all connection timeouts except `request_timeout` disabled.
    fn pool(&self, request_timeout: Duration) -> Pool {
        let store = Fixed(vec![self.old.address.clone(), self.new.address.clone()]);
        let config = Config::new()
            .dial_timeout(Duration::MAX)
            .attempt_timeout(Duration::MAX)
            .request_timeout(Some(request_timeout));
        config.connect(store, "db").expect("connects")
    }
}

const LOST: (ErrorKind, Outcome) = (ErrorKind::LeadershipLost, Outcome::Unknown);

#[test]
fn write_to_deposed_leader_is_unknown() {
    let pair = Pair::start(true);
    let pool = pair.pool(TIMEOUT);
    let mut idle = pool.get().expect("a connection");
    let error = pool.execute("last", ()).expect_err("no response");
    assert_eq!(kind_and_outcome(&error), LOST, "{error}");

    let error = idle.execute("unsent", ()).expect_err("its server is gone");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::NotLeader, Outcome::NotDone)
    );
    pool.execute("next", ()).expect("the new leader");
    assert_eq!(pair.old.statements(), ["last"]);
    assert_eq!(pair.new.statements(), ["next"]);
}

#[test]
fn leader_without_followers_is_left_although_it_responds() {
    let pair = Pair::start(true);
    let pool = pair.pool(TIMEOUT);
    pair.claims.store(true, SeqCst);
    let error = pool.execute("slow", ()).expect_err("no response");
    assert_eq!(kind_and_outcome(&error), LOST, "{error}");
}

#[test]
fn read_fails_over_to_the_new_leader() {
    let pair = Pair::start(true);
    let one: i64 = (pair.pool(TIMEOUT).query_one("SELECT last", ())).expect("repeated");
    assert_eq!((one, pair.new.count("SELECT last")), (1, 1));
}

#[tokio::test]
async fn async_write_to_deposed_leader_is_aborted() {
    let pair = Pair::start(true);
    let pool = AsyncPool::from(pair.pool(TIMEOUT));
    let error = pool.execute("last", ()).await.expect_err("no response");
    assert_eq!(kind_and_outcome(&error), LOST, "{error}");
    pool.execute("next", ()).await.expect("the new leader");
    assert_eq!(pair.new.statements(), ["next"]);
}

#[test]
fn new_connection_skips_an_unresponsive_leader() {
    let pair = Pair::start(true);
    let pool = pair.pool(TIMEOUT);
    let _only_one = pool.get().expect("a connection");
    pair.is_silent.store(true, SeqCst);
    assert_eq!(pool.get().expect("found").address(), pair.new.address);
}

#[test]
fn unconfirmed_leader_does_not_abort_a_statement() {
    // The real leader either responds to heartbeats, or stalls.
    for statement in ["slow", "last"] {
        let pair = Pair::start(false);
        let pool = pair.pool(Duration::from_millis(700));
        pair.claims.store(true, SeqCst);
        let error = pool.execute(statement, ()).expect_err("no response");
        assert_eq!(
            kind_and_outcome(&error),
            (ErrorKind::Timeout, Outcome::Unknown)
        );
    }
}

#[tokio::test]
async fn slow_statement_is_not_restarted_on_a_live_leader() {
    let server = FakeServer::at("slow", Action::Hang);
    let config = Config::new().request_timeout(Some(Duration::from_secs(1)));
    let pool = server.connect(config).idempotent();
    let tasks = AsyncPool::from(pool.clone());
    for (result, outcome) in [
        (pool.execute("slow", ()), Outcome::Unknown),
        (tasks.execute("slow", ()).await, Outcome::Unknown),
        (
            pool.transaction(RetryPolicy::default(), |tx| tx.execute("slow", ())),
            Outcome::NotDone,
        ),
        (
            tasks
                .transaction(async |tx| tx.execute("slow", ()).await)
                .await,
            Outcome::NotDone,
        ),
    ] {
        let error = result.expect_err("no response");
        assert_eq!(kind_and_outcome(&error), (ErrorKind::Timeout, outcome));
    }
    assert_eq!(server.count("slow"), 4);
}

#[test]
fn read_that_timed_out_is_retried_on_another_server() {
    // Without a confirmed successor, only the timeout ends the request.
    let pair = Pair::start(false);
    let pool = pair.pool(Duration::from_secs(1));
    let one: i64 = pool.query_one("SELECT last", ()).expect("repeated");
    assert_eq!((one, pair.new.count("SELECT last")), (1, 1));
}

#[test]
fn cancelled_search_lets_the_runtime_shut_down() {
    let (probed, mut probes) = tokio::sync::mpsc::unbounded_channel();
    let server = FakeServer::start(move |_| {
        let _ = probed.send(());
        Some(Action::Close)
    });
    let (done, ended) = std::sync::mpsc::channel();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let config = Config::new().acquire_timeout(Duration::MAX);
        runtime.spawn(config.connect_async(server.store(), "db"));
        runtime.block_on(probes.recv());
        drop(runtime);
        done.send(())
    });
    ended.recv_timeout(TIMEOUT).expect("the search has ended");
}

#[test]
fn discovery_probes_are_shared_between_callers() {
    let probes = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&probes);
    let server = FakeServer::start(move |request| {
        (*request == Request::Leader).then(|| counted.fetch_add(1, SeqCst))?;
        let address = &b""[..];
        Some(Action::Send(response(&Response::Server { id: 0, address })))
    });
    let pause = Duration::from_millis(50);
    let config = Config::new().pool_size(20).backoff(pause, pause);
    let pool = (config.acquire_timeout(10 * pause)).connect_lazy(server.store(), "db");
    let began = std::time::Instant::now();
    thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| assert_eq!(pool.get().expect_err("none").kind(), ErrorKind::NoLeader));
        }
    });
    let rounds = 1 + began.elapsed().div_duration_f64(pause) as u32;
    let probes = probes.load(SeqCst);
    assert!((1..=rounds).contains(&probes), "{probes} of {rounds}");
}
