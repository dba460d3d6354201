//! Tests of requests and responses, without a socket.

use super::*;
use dq_wire::{Params, RowsEncoder, RowsEnd, ValueRef};
use proptest::prelude::*;

fn query() -> Request<'static> {
    Request::QuerySql {
        db: 0,
        sql: b"SELECT 1",
        params: Params::default(),
    }
}

fn encoded(response: &Response<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    response.encode(&mut out);
    out
}

fn server(id: u64, address: &[u8]) -> Response<'_> {
    Response::Server { id, address }
}

fn failure(code: u64, message: &[u8]) -> Vec<u8> {
    encoded(&Response::Failure { code, message })
}

fn header(words: u32, kind: u8) -> [u8; Header::SIZE] {
    let (schema, extra) = (0, 0);
    Header {
        words,
        kind,
        schema,
        extra,
    }
    .encode()
}

fn rows(end: RowsEnd) -> Vec<u8> {
    let mut rows = RowsEncoder::begin(Vec::new(), [&b"n"[..]]);
    rows.push_row(&[ValueRef::Integer(7)]);
    rows.finish(end)
}

fn receive(protocol: &mut Protocol, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let spare = protocol.spare();
        let n = spare.len().min(bytes.len());
        spare[..n].copy_from_slice(&bytes[..n]);
        protocol.filled(n);
        bytes = &bytes[n..];
    }
}

/// Receives a message, which has to be a reply. Returns whether it is the last one of its response.
#[track_caller]
fn is_last(protocol: &mut Protocol, message: &[u8]) -> bool {
    receive(protocol, message);
    protocol.reply().expect("valid").expect("whole").is_last
}

/// Receives bytes, after which there has to be no reply.
#[track_caller]
fn no_reply(protocol: &mut Protocol, bytes: &[u8]) {
    receive(protocol, bytes);
    assert_eq!(protocol.reply(), Ok(None));
}

fn protocol_with(requests: &[Request<'_>]) -> Protocol {
    let mut out = Vec::new();
    let mut protocol = Protocol::new(&mut out);
    for request in requests {
        protocol.send(request, &mut out);
    }
    protocol
}

#[test]
fn connection_starts_with_the_protocol_version() {
    let mut out = Vec::new();
    let mut protocol = Protocol::new(&mut out);
    assert!(protocol.is_idle());
    protocol.send(&Request::Leader, &mut out);
    assert!(!protocol.is_idle());
    assert_eq!(out[..8], [1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(out[8..], [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn response_may_arrive_byte_by_byte() {
    let mut protocol = protocol_with(&[Request::Leader]);
    let bytes = encoded(&server(1, b"127.0.0.1:9001"));
    for byte in &bytes[..bytes.len() - 1] {
        no_reply(&mut protocol, &[*byte]);
    }
    receive(&mut protocol, &bytes[bytes.len() - 1..]);
    let reply = protocol.reply().expect("valid").expect("whole");
    assert_eq!(reply.response, server(1, b"127.0.0.1:9001"));
    assert!(reply.is_last);
    assert!(protocol.is_idle());
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let open = Request::Open {
        name: b"db",
        flags: 0,
        vfs: b"",
    };
    let mut protocol = protocol_with(&[Request::Client { id: 0 }, open]);
    let welcome = Response::Welcome {
        heartbeat_ms: 15_000,
    };
    let mut bytes = encoded(&welcome);
    bytes.extend(encoded(&Response::Db { id: 0 }));
    receive(&mut protocol, &bytes);
    let first = protocol.reply().expect("valid").expect("whole").response;
    assert_eq!(first, welcome);
    let second = protocol.reply().expect("valid").expect("whole").response;
    assert_eq!(second, Response::Db { id: 0 });
}

#[test]
fn rows_continue_until_the_last_batch() {
    let mut protocol = protocol_with(&[query(), Request::Leader]);
    assert!(!is_last(&mut protocol, &rows(RowsEnd::Part)));
    assert!(is_last(&mut protocol, &rows(RowsEnd::Done)));
    receive(&mut protocol, &rows(RowsEnd::Done));
    assert!(
        protocol.reply().is_err(),
        "LEADER is not answered with rows"
    );
}

#[test]
fn failure_ends_a_row_stream() {
    let mut protocol = protocol_with(&[query()]);
    assert!(!is_last(&mut protocol, &rows(RowsEnd::Part)));
    assert!(is_last(&mut protocol, &failure(1, b"overflow")));
    assert!(protocol.is_idle());
}

#[test]
fn drain_skips_everything_up_to_empty() {
    let mut protocol = protocol_with(&[query()]);
    protocol.drain();
    for end in [RowsEnd::Part, RowsEnd::Done] {
        no_reply(&mut protocol, &rows(end));
        assert!(!protocol.is_idle());
    }
    no_reply(&mut protocol, &encoded(&Response::Empty));
    assert!(protocol.is_idle());
}

#[test]
fn drain_ignores_an_earlier_empty() {
    let mut protocol = protocol_with(&[]);
    protocol.send_ignored(&Request::Finalize { db: 0, stmt: 0 }, &mut Vec::new());
    protocol.send(&query(), &mut Vec::new());
    protocol.drain();
    for message in [encoded(&Response::Empty), rows(RowsEnd::Done)] {
        no_reply(&mut protocol, &message);
        assert!(!protocol.is_idle());
    }
    no_reply(&mut protocol, &encoded(&Response::Empty));
    assert!(protocol.is_idle());
}

#[test]
fn interrupted_response_may_complete_normally() {
    let mut protocol = protocol_with(&[query()]);
    protocol.interrupted();
    assert!(!is_last(&mut protocol, &rows(RowsEnd::Part)));
    assert!(is_last(&mut protocol, &rows(RowsEnd::Done)));
    assert!(!protocol.is_idle());
    no_reply(&mut protocol, &encoded(&Response::Empty));
    assert!(protocol.is_idle());
}

#[test]
fn interrupted_response_may_end_with_empty() {
    let mut protocol = protocol_with(&[query()]);
    protocol.interrupted();
    assert!(!is_last(&mut protocol, &rows(RowsEnd::Part)));
    receive(&mut protocol, &encoded(&Response::Empty));
    let reply = protocol.reply().expect("valid").expect("whole");
    assert_eq!((reply.response, reply.is_last), (Response::Empty, true));
    assert!(protocol.is_idle());
}

#[test]
fn ignored_response_may_be_a_failure() {
    let mut out = Vec::new();
    let mut protocol = Protocol::new(&mut out);
    protocol.send_ignored(&Request::Finalize { db: 0, stmt: 0 }, &mut out);
    protocol.send(&Request::Leader, &mut out);
    no_reply(&mut protocol, &failure(12, b"no"));
    receive(&mut protocol, &encoded(&server(0, b"")));
    assert!(protocol.reply().expect("valid").is_some());
}

#[test]
fn unexpected_response_is_an_error() {
    let mut protocol = protocol_with(&[]);
    receive(&mut protocol, &encoded(&Response::Empty));
    assert!(protocol.reply().is_err());

    let mut protocol = protocol_with(&[Request::Leader]);
    receive(&mut protocol, &encoded(&Response::Empty));
    assert!(protocol.reply().is_err(), "EMPTY does not answer LEADER");
}

#[test]
fn invalid_size_is_rejected_at_the_header() {
    for words in [0, u32::MAX, (RESPONSE_SIZE_MAX / 8) as u32 + 1] {
        let mut protocol = protocol_with(&[Request::Leader]);
        receive(&mut protocol, &header(words, response_type::SERVER));
        assert!(protocol.reply().is_err(), "{words} words");
    }
}

#[test]
fn buffer_grows_only_with_received_data() {
    let mut protocol = protocol_with(&[query()]);
    no_reply(&mut protocol, &header(1 << 27, response_type::ROWS));
    assert!(protocol.spare().len() < 1 << 20);
}

#[test]
fn buffer_is_reused() {
    let mut protocol = protocol_with(&[]);
    let response = encoded(&server(1, &[b'a'; 1000]));
    for _ in 0..1000 {
        protocol.send(&Request::Leader, &mut Vec::new());
        receive(&mut protocol, &response);
        assert!(protocol.reply().expect("valid").is_some());
    }
    let size = protocol.buffer.len();
    assert!(size <= 4 * READ_SIZE, "{size}");
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(
        chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 0..8),
        kinds in proptest::collection::vec(0u8..12, 0..8),
    ) {
        let mut protocol =
            protocol_with(&[Request::Leader, query(), Request::Cluster { format: 1 }]);
        for (mut chunk, kind) in chunks.into_iter().zip(kinds) {
            // With valid headers, so that the bodies are decoded too.
            chunk.resize(chunk.len().next_multiple_of(8).max(8), 0);
            let words = chunk.len() as u32 / 8;
            receive(&mut protocol, &header(words, kind));
            receive(&mut protocol, &chunk);
            if protocol.reply().is_err() {
                break;
            }
        }
    }
}
