//! The requests that a batch takes, and its outcome when they fail.

use dq_client::{Batch, ErrorKind, Outcome};
use dq_wire::batch::{ResultsEncoder, UNSUPPORTED};
use dq_wire::{Request, Response};

use crate::fake::{
    Action, BATCH, FakeServer, LEADERSHIP_LOST, NOT_LEADER, config, kind_and_outcome, refuse,
    response, sql,
};

const ONE_BY_ONE: [&str; 4] = ["BEGIN IMMEDIATE", "INSERT", "UPDATE", "COMMIT"];

fn batch() -> Batch {
    let mut batch = Batch::new();
    batch.execute("INSERT", ());
    batch.execute_one("UPDATE", ());
    batch
}

fn results(count: usize) -> Action {
    let mut encoder = ResultsEncoder::default();
    (0..count).for_each(|_| encoder.done(1, 1));
    Action::Send(encoder.finish())
}

/// Starts a server that identifies as dq, reacts to the first batch with `action`, and commits the later ones.
fn dq(action: Action) -> FakeServer {
    let mut first = Some(action);
    FakeServer::start(move |request| match request {
        Request::Client { id } => Some(Action::Send(response(&Response::Welcome {
            heartbeat_ms: *id,
        }))),
        _ => (sql(request)? == BATCH.as_bytes()).then(|| first.take().unwrap_or(results(2))),
    })
}

#[test]
fn batch_is_one_request_and_keeps_its_connection() {
    let server = dq(results(2));
    let pool = server.connect(config());
    for _ in 0..2 {
        pool.batch(batch()).expect("it commits");
    }
    assert_eq!(server.statements(), [BATCH; 2]);
    assert_eq!(server.opened(), 1);
}

#[test]
fn earlier_leader_is_asked_once_per_connection() {
    let server = dq(refuse(UNSUPPORTED, "unrecognized schema version"));
    let pool = server.connect(config());
    for _ in 0..2 {
        pool.batch(batch()).expect("it commits");
    }
    assert_eq!(
        server.statements(),
        [&[BATCH][..], &ONE_BY_ONE, &ONE_BY_ONE].concat()
    );
}

#[test]
fn batch_is_repeated_only_if_that_is_safe() {
    let server = dq(refuse(NOT_LEADER, "not leader"));
    server
        .connect(config())
        .batch(batch())
        .expect("the second time");
    let server = dq(Action::Close);
    server
        .connect(config())
        .idempotent()
        .batch(batch())
        .expect("the second time");
    let server = FakeServer::once_at("UPDATE", Action::Close);
    server
        .connect(config())
        .batch(batch())
        .expect("the second time");
    assert_eq!(server.count("COMMIT"), 1);

    for (server, kind) in [
        (dq(Action::Close), ErrorKind::Io),
        (
            dq(refuse(LEADERSHIP_LOST, "leadership lost")),
            ErrorKind::LeadershipLost,
        ),
        (dq(results(1)), ErrorKind::Protocol),
        (FakeServer::once_at("COMMIT", Action::Close), ErrorKind::Io),
    ] {
        let error = server
            .connect(config())
            .batch(batch())
            .expect_err("no retry");
        assert_eq!(kind_and_outcome(&error), (kind, Outcome::Unknown));
        assert_eq!(error.statement(), None);
    }
}
