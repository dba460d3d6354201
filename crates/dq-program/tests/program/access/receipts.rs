//! Who may read a receipt, or end the session that it belongs to.

use std::num::NonZeroU16;

use dq_wire::pages::LogPosition;
use dq_wire::receipts::{POSITION, Resolution, Resolve, SessionId, WriteId, decode_position};

use super::*;

/// Opens a session with this id, and returns its position.
fn open_as(files: &Files, server: &Server, database: &[u8], id: u128) -> (Wire, LogPosition) {
    let mut wire = Wire::with_tls(files, server).expect("connected");
    let mut message = open(database, 0);
    SessionId(id).add_to_open(&mut message, 0);
    let position = wire.exchange(&message).expect("a position");
    wire.response().expect("a response");
    (wire, decode_position(&position.body).expect("a position"))
}

fn call(wire: &mut Wire, message: &[u8]) -> Frame {
    match wire.exchange(message).expect("a message") {
        first if first.header.kind == POSITION => wire.response().expect("a response"),
        response => response,
    }
}

#[test]
fn receipt_needs_its_session_id_and_the_right_to_write() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let (mut owner, since) = open_as(&ca.files("writer"), &server, b"sales", 1);
    let write = |id| WriteId {
        session: SessionId(id),
        sequence: NonZeroU16::MIN,
    };
    let mut insert = query("INSERT INTO t VALUES ('secret') RETURNING a");
    write(1).mark(&mut insert);
    let rows = call(&mut owner, &insert).body;
    let resolve = |id| {
        let (write, mut message) = (write(id), Vec::new());
        Resolve { write, since }.encode(&mut message);
        message
    };
    let connect =
        |name, database: &str| open_as(&ca.files(name), &server, database.as_bytes(), 2).0;

    let by_reader = failure_of(&mut connect("reader", "sales"), &resolve(1));
    assert_eq!(by_reader.expect("a response"), refused(NO_WRITE));
    let mut unopened = Wire::with_tls(&ca.files("writer"), &server).expect("connected");
    assert!(matches!(
        failure_of(&mut unopened, &resolve(1)),
        Ok(Some((12, _)))
    ));
    let elsewhere = call(&mut connect("outsider", "other"), &resolve(1)).body;
    assert_eq!(Resolution::decode(&elsewhere), Ok(Resolution::Unknown));
    let guessed = call(&mut connect("writer", "sales"), &resolve(3)).body;
    assert_eq!(Resolution::decode(&guessed), Ok(Resolution::NotCommitted));
    call(&mut owner, &query("SELECT 'still connected'"));

    let own = call(&mut connect("writer", "sales"), &resolve(1)).body;
    assert!(
        matches!(Resolution::decode(&own), Ok(Resolution::Committed(it)) if it.ends_with(&rows))
    );
    assert!(owner.exchange(&insert).is_err(), "its session has ended");
}
