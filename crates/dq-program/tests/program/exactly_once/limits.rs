//! The caller's limits hold while a write waits for its outcome.

use std::sync::atomic::Ordering::SeqCst;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::{TIMEOUT, retry, store, wait_for};
use dq_client::{AsyncPool, Config, Connection, Error, ErrorKind, Outcome, RetryPolicy};
use dq_server::Node;

use super::{Fixture, INSERT};

fn unlimited() -> Config {
    Config::new()
        .acquire_timeout(Duration::MAX)
        .request_timeout(None)
}

fn connect(fixture: &Fixture, config: Config) -> Connection {
    let pool = config.connect_lazy(store([&fixture.server]), "app");
    retry(TIMEOUT, || pool.get())
}

fn write(mut connection: Connection) -> JoinHandle<Error> {
    thread::spawn(move || connection.execute(INSERT, ()).expect_err("it is lost"))
}

/// Loses the write that `start` begins, and waits until it has asked for its outcome in vain.
fn stalled<T>(fixture: &Fixture, start: impl FnOnce() -> T) -> T {
    let relay = &fixture.relay;
    relay.ignores_resolve.store(true, SeqCst);
    relay.loses_write.store(true, SeqCst);
    let started = start();
    wait_for(TIMEOUT, "the client asks", || {
        relay.has_ignored_resolve.swap(false, SeqCst)
    });
    started
}

#[track_caller]
fn gives_up(write: JoinHandle<Error>, cause: &str) -> ErrorKind {
    wait_for(TIMEOUT, "the write gives up", || write.is_finished());
    let error = write.join().expect("no panic");
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_contains!(error.message(), cause);
    error.kind()
}

#[test]
fn timeouts_end_the_wait() {
    let mut fixture = Fixture::start();
    let short = Duration::from_millis(300);
    let configs = [
        unlimited().request_timeout(Some(short)),
        unlimited().acquire_timeout(short),
    ];
    fixture.relay.ignores_resolve.store(true, SeqCst);
    for config in configs.clone() {
        let connection = connect(&fixture, config);
        fixture.relay.loses_write.store(true, SeqCst);
        // On a busy machine, it is the search for the leader that has "timed out".
        gives_up(write(connection), "time");
    }
    let connections = configs.map(|config| connect(&fixture, config));
    fixture.server.kill().expect("killed");
    for connection in connections {
        // Otherwise the request itself might time out.
        wait_for(TIMEOUT, "the relay hangs up", || connection.is_stale());
        gives_up(write(connection), "no leader");
    }
}

#[test]
fn cancellation_ends_the_wait() {
    let mut fixture = Fixture::start();
    let connection = connect(&fixture, unlimited());
    let handle = connection.interrupt_handle();
    let waiting = stalled(&fixture, || write(connection));
    // The connection is gone, so the interrupt itself may not be sent.
    let _ = handle.interrupt();
    gives_up(waiting, "cancelled");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let pool = AsyncPool::from(unlimited().connect_lazy(store([&fixture.server]), "app"));
    let call = async move { pool.execute(INSERT, ()).await };
    stalled(&fixture, || runtime.spawn(call)).abort();
    let exit = thread::spawn(move || drop(runtime));
    wait_for(TIMEOUT, "the runtime's threads end", || exit.is_finished());

    let connection = connect(&fixture, unlimited());
    let handle = connection.interrupt_handle();
    fixture.server.kill().expect("killed");
    let waiting = write(connection);
    wait_for(TIMEOUT, "the search for a leader ends", || {
        let _ = handle.interrupt();
        waiting.is_finished()
    });
    gives_up(waiting, "cancelled");
}

#[test]
fn end_of_the_embedded_node_ends_the_wait() {
    let fixture = Fixture::start();
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::builder(dir.path())
        .address(free_address().expect("a port"))
        .join([fixture.server.address()])
        .client(unlimited())
        .start()
        .expect("it starts");
    let connect = || node.pool("app").get().expect("a connection");
    let (first, second, third) = (connect(), connect(), connect());
    let waiting = stalled(&fixture, || write(first));
    node.stop().expect("it stops");
    assert_eq!(gives_up(waiting, "the node has stopped"), ErrorKind::Closed);
    // This one has yet to find a leader to ask.
    fixture.relay.loses_write.store(true, SeqCst);
    assert_eq!(
        gives_up(write(second), "the node has stopped"),
        ErrorKind::Closed
    );
    // A silent leader does not even close the connection.
    fixture.server.pause().expect("paused");
    let kind = gives_up(write(third), "does not respond, and the node has stopped");
    assert_eq!(kind, ErrorKind::Closed);
    fixture.server.resume().expect("resumed");
}

#[test]
fn final_error_covers_all_attempts() {
    let fixture = Fixture::start();
    let relay = &fixture.relay;
    let config = unlimited().acquire_timeout(Duration::from_secs(2));
    let config = config.retry(RetryPolicy::attempts(2));
    let pool = config.connect_lazy(store([&fixture.server]), "app");
    retry(TIMEOUT, || pool.get());

    // The first attempt remains in doubt, and the second is ruled out.
    let mut is_first = true;
    let result = pool.transaction(RetryPolicy::attempts(2).idempotent(), |tx| {
        tx.execute(INSERT, ())?;
        relay.ignores_resolve.store(is_first, SeqCst);
        relay.loses_response.store(is_first, SeqCst);
        relay.loses_write.store(!is_first, SeqCst);
        is_first = false;
        Ok(())
    });
    let error = result.expect_err("both are lost");
    assert_eq!((error.outcome(), fixture.count()), (Outcome::Unknown, 1));
    assert_contains!(error.message(), "an earlier attempt may have committed");
    assert!(!error.message().contains("not committed"), "{error}");

    relay.ends_after_resolve.store(true, SeqCst);
    relay.loses_write.store(true, SeqCst);
    let error = pool.execute(INSERT, ()).expect_err("there is no leader");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_contains!(error.message(), "no leader", "the write was not committed");
}
