//! Memory limits for statements, requests and unread responses.

use std::ops::Range;
use std::time::Duration;

use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{TIMEOUT, proxy, single, wait_for};
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::{DATABASE, HANDSHAKE, Wire, encoded, exec, prepare, query, query_with};
use dq_wire::header::response_type::{DB, ROWS, STMT};
use dq_wire::{Request, ValueRef};

use super::{MIB, SLACK, STREAM, attack_on, senders, under_attack};

#[test]
fn a_closed_connection_frees_thousands_of_statements() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        let prepare = prepare(0, b"SELECT n FROM alive WHERE n = ?");
        for id in 0..5000u32 {
            let response = wire.ask(&prepare).expect("answered");
            assert_eq!(response.body[4..8], id.to_le_bytes());
        }
    });
}

#[test]
fn prepared_statements_are_limited_by_memory() {
    attack_on(&single(&["--client-memory-mib=32"]), SLACK, |server, _| {
        // A few bytes of text, and half a MiB of parameters.
        let prepare = prepare(0, b"SELECT ?9999");
        let mut well_behaved = Wire::open(server).expect("opens");
        well_behaved.expect(&prepare, STMT);
        let mut hoarder = Wire::open(server).expect("opens");
        let mut prepared = 0;
        while prepared < 1000
            && matches!(hoarder.ask(&prepare), Ok(response) if response.header.kind == STMT)
        {
            prepared += 1;
        }
        assert!((20..100).contains(&prepared), "{prepared} are prepared");
        well_behaved.expect(&prepare, STMT);
    });
}

#[test]
fn proxy_limits_the_sql_of_prepared_statements() {
    // The node closes the hoarder's connection now and then, but the proxy opens another, and keeps the statements.
    let node = single(&["--client-memory-mib=32"]);
    attack_on(&proxy([&node]), SLACK, |server, before| {
        let large = [b"SELECT 1 /*".to_vec(), vec![b'-'; 8 << 20], b"*/".to_vec()];
        let large = prepare(0, &large.concat());
        let mut hoarder = Wire::open(server).expect("opens");
        for _ in 0..32 {
            hoarder.expect(&large, STMT);
        }
        assert_eq!(hoarder.refusal(&large).0, 7);
        before.bounds(server, 256 * MIB + SLACK);
        let mut well_behaved = Wire::open(server).expect("opens");
        well_behaved.expect(&prepare(0, b"SELECT 1"), STMT);
    });
}

#[test]
fn disconnect_frees_unread_rows() {
    attack_on(&single(&[]), SLACK, |server, before| {
        let mut writer = Wire::open(server).expect("opens");
        writer.exec(
            "CREATE TABLE large AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
        WHERE n < 20) SELECT randomblob(600000) AS a FROM c",
        );
        let lazy = senders(server, 200, &query("SELECT a FROM large"));
        // A response has arrived, so the statement has reached its next row.
        for wire in &lazy {
            wire.is_readable();
        }
        let now = Vitals::of(server).expect("runs");
        assert!(now.rss > before.rss + SLACK, "{before:?} {now:?}");
    });
}

#[test]
fn huge_value_is_freed_without_a_disconnect() {
    under_attack(&[], SLACK, |server, before| {
        let mut wire = Wire::open(server).expect("opens");
        let blob = vec![1; 60 << 20];
        let request = query_with(b"SELECT length(?)", &[ValueRef::Blob(&blob)]);
        for _ in 0..3 {
            wire.expect(&request, ROWS);
        }
        serves(server).expect("serves");
        wait_for(TIMEOUT, "its memory is freed", || {
            Vitals::of(server).expect("runs").rss <= before.rss + SLACK
        });
    });
}

#[test]
fn oversized_row_is_rejected_without_effect() {
    attack_on(&single(&[]), SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        // SQLite fills gigabytes first, which is slow on a busy machine.
        wire.set_timeout(5 * TIMEOUT).expect("set");
        let huge = "zeroblob(900000000), zeroblob(900000000), zeroblob(900000000)";
        let refused = (18, "string or blob too big".to_owned());
        assert_eq!(wire.refusal(&query(format!("SELECT {huge}"))), refused);
        let insert = format!("INSERT INTO alive VALUES (5) RETURNING {huge}");
        assert_eq!(wire.refusal(&query(insert)), refused);
        let count = wire.query("SELECT count(*) AS c FROM alive");
        assert_eq!(count.body[24..32], [0; 8], "{count:?}");
        assert_eq!(wire.refusal(&query("SELECT zeroblob(2000000000)")), refused);
    });
}

#[test]
fn stalled_readers_hold_little_memory_and_can_resume() {
    under_attack(&[], SLACK, |server, before| {
        let mut lazy = senders(server, 20, &query(STREAM));
        for _ in 0..50 {
            serves(server).expect("serves");
        }
        before.bounds(server, SLACK);
        // A client that begins to read late gets its rows.
        let first = &mut lazy[0];
        for _ in 0..200 {
            assert_eq!(first.response().expect("answered").header.kind, ROWS);
        }
    });
}

#[test]
fn unread_responses_cause_backpressure() {
    under_attack(&[], SLACK, |server, before| {
        let quiet = Duration::from_secs(1);
        let mut clients = Vec::new();
        for request in [
            query("SELECT zeroblob(10000)"),
            query("SELECT 1"),
            encoded(&Request::Dump { name: DATABASE }),
            encoded(&Request::Leader),
            encoded(&Request::Cluster { format: 1 }),
            exec("SELECT no such column"),
        ] {
            let mut wire = Wire::open(server).expect("opens");
            let count = wire
                .send_until_stuck(&request.repeat(100_000), quiet)
                .expect("sends");
            assert!(count > 0);
            serves(server).expect("serves");
            clients.push(wire);
        }
        before.bounds(server, SLACK);
        // Responses to all requests, in order, as soon as they are read.
        for _ in 0..2000 {
            assert_eq!(clients[0].response().expect("answered").header.kind, ROWS);
        }
    });
}

#[test]
fn half_sent_requests_over_the_bound_are_refused_largest_first() {
    let node = single(&["--client-memory-mib=32"]);
    check_half_sent_requests(&node, 32, 18..20);
}

#[test]
fn half_sent_requests_over_the_bound_of_a_proxy_are_refused() {
    let node = single(&[]);
    check_half_sent_requests(&proxy([&node]), 256, 7..20);
}

/// Lets 20 clients send most of a request of 20 MiB, to a server whose limit is `limit_mib`.
fn check_half_sent_requests(server: &Server, limit_mib: u64, refusals: Range<i32>) {
    attack_on(server, SLACK, |server, before| {
        let blob = vec![7; 20 << 20];
        let request = query_with(b"SELECT length(?)", &[ValueRef::Blob(&blob)]);
        let (most, rest) = request.split_at(request.len() - 1000);
        // A small one that is sent in part before all others, and completed after them.
        let small = query("SELECT 1");
        let mut well_behaved = Wire::open(server).expect("opens");
        well_behaved.send(&small[..20]).expect("sent");
        let mut senders = senders(server, 20, most);
        serves(server).expect("serves");
        before.bounds(server, limit_mib * MIB + SLACK);
        let mut refused = 0;
        for wire in &mut senders {
            let response = wire.ask(rest).expect("answered");
            match response.failure() {
                Some((7, text)) => {
                    assert_eq!(text, "too many large requests at the same time");
                    refused += 1;
                }
                other => assert_eq!((other, response.header.kind), (None, ROWS)),
            }
            wire.expect(&small, ROWS);
        }
        assert!(refusals.contains(&refused), "{refused} of 20 refused");
        well_behaved.expect(&small[20..], ROWS);
    });
}

/// A statement that computes for a while, and then makes a value of 40 MB.
const SMALL_THEN_LARGE: &[u8] =
    b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n < 200000) \
      SELECT zeroblob(200 * max(n)) FROM c";

/// Allows for two 40 MB responses being built, each as an SQLite value and as a message, and one waiting to be sent.
#[track_caller]
fn check_peak(server: &Server, before: Vitals) {
    let peak = server.memory_kib("VmHWM").expect("runs") << 10;
    let bound = before.rss + 5 * 40 * MIB + 16 * MIB;
    assert!(peak < bound, "{peak} bytes after {before:?}");
}

/// Lets 20 clients ask for a value of 40 MB and not read it, and checks the peak of the node's memory.
fn check_large_responses_share_a_limit(sql: &[u8]) {
    under_attack(&["--client-memory-mib=32"], 2 * SLACK, |server, before| {
        let large = query(sql);
        // A single response may exceed the total limit.
        let mut reader = Wire::open(server).expect("opens");
        let response = reader.ask(&large).expect("answered");
        assert!(response.body.len() > 40_000_000);
        while !reader
            .response()
            .expect("the end")
            .body
            .ends_with(&[0xff; 8])
        {}
        let mut idle = senders(server, 20, &large);
        for _ in 0..20 {
            serves(server).expect("serves");
        }
        for wire in &mut idle {
            assert!(wire.is_readable() || wire.is_hung_up(), "no response");
        }
        check_peak(server, before);
        reader.query("SELECT 1");
    });
}

#[test]
fn unread_large_responses_share_a_memory_limit() {
    check_large_responses_share_a_limit(b"SELECT zeroblob(40000000)");
}

#[test]
fn large_responses_are_bounded_when_statements_start_small() {
    check_large_responses_share_a_limit(SMALL_THEN_LARGE);
}

#[test]
fn large_responses_are_bounded_when_clients_disconnect() {
    under_attack(&["--client-memory-mib=32"], 2 * SLACK, |server, before| {
        let mut waiting = senders(server, 20, &query("SELECT zeroblob(40000000)"));
        assert!(waiting[5].is_readable() || waiting[5].is_hung_up());
        drop(waiting);
        before.returns(server, 2 * SLACK).expect("all have ended");
        check_peak(server, before);
    });
}

#[test]
fn large_request_frees_its_unused_part() {
    under_attack(&[], SLACK, |server, before| {
        let padding = vec![b'x'; 30 << 20];
        let open = encoded(&Request::Open {
            name: DATABASE,
            flags: 0,
            vfs: &padding,
        });
        let _opened: Vec<Wire> = (0..10)
            .map(|_| {
                let mut wire = Wire::connect(server).expect("connects");
                wire.send(&HANDSHAKE).expect("sent");
                wire.expect(&open, DB);
                wire
            })
            .collect();
        serves(server).expect("serves");
        before.bounds(server, 2 * SLACK);
    });
}
