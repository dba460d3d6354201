//! Random bytes, truncated or slow sessions, fake peers and malformed SQL.

use dq_blackbox::conformance::request::encode;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{proxy, single};
use dq_blackbox::vitals::serves;
use dq_blackbox::wire::{HANDSHAKE, Wire, encoded, exec, prepare, query};
use dq_wire::header::response_type::{EMPTY, FAILURE, ROWS};
use dq_wire::{Request, raft_rpc};

use super::{SLACK, STREAM, attack_on, senders, under_attack};

/// Sends bytes, and then no more. Returns whether the server hangs up, which it may do before their end.
fn hangs_up_after(server: &Server, bytes: &[u8]) -> bool {
    let mut wire = Wire::connect(server).expect("connects");
    let _ = wire.send(bytes);
    let _ = wire.end_sending();
    wire.is_hung_up()
}

#[test]
fn noise_is_ignored_or_closes_the_connection() {
    under_attack(&[], SLACK, |server, _| {
        let mut random = Rng::new(7);
        for round in 0..200 {
            let size = random.below(300);
            let mut noise = random.bytes(size);
            if round % 2 == 0 {
                noise.splice(..0, HANDSHAKE);
            }
            assert!(hangs_up_after(server, &noise), "round {round}");
        }
    });
}

#[test]
fn invalid_body_size_closes_the_connection() {
    under_attack(&[], SLACK, |server, before| {
        for kind in [0u8, 3, 4, 8, 255] {
            let announce = |words: u32| {
                let mut wire = Wire::open(server).expect("opens");
                let mut header = words.to_le_bytes().to_vec();
                header.extend([kind, 0, 0, 0]);
                wire.send(&header).expect("sent");
                wire
            };
            for words in [0, 0x1000_0001, 0x7fff_ffff, u32::MAX] {
                assert!(announce(words).is_hung_up(), "{words} words, type {kind}");
            }
            // Above the limit, it is refused before it has arrived.
            for words in [0x0200_0000, 0x0fff_ffff] {
                let response = announce(words).response().expect("a response");
                assert_eq!(response.failure().map(|(code, _)| code), Some(18));
            }
        }
        // The largest allowed body, of which nothing is sent.
        let mut header = 0x01ff_ffff_u32.to_le_bytes().to_vec();
        header.extend([8, 0, 0, 0]);
        let _waiting = senders(server, 100, &header);
        serves(server).expect("serves");
        before.bounds(server, SLACK);
    });
}

/// Returns one request of every type, all valid.
fn session() -> Vec<u8> {
    let requests = [
        "LEADER",
        "CLIENT 7",
        r#"OPEN "hostile.db" 0 """#,
        r#"PREPARE "INSERT INTO alive VALUES (?1 + length(?2))""#,
        r#"EXEC 0 i1 t"text""#,
        r#"PREPARE "SELECT ?1, ?2, n FROM alive""#,
        r#"QUERY 1 i1 t"text""#,
        "FINALIZE 1",
        "INTERRUPT",
        "CLUSTER 1",
        "DESCRIBE 0",
        "WEIGHT 0",
        r#"DUMP "hostile.db""#,
        r#"EXEC_SQL "BEGIN IMMEDIATE; DELETE FROM alive; ROLLBACK""#,
        r#"QUERY_SQL "SELECT * FROM alive""#,
    ];
    let requests = requests.map(|line| encode(line).expect("it is a request"));
    [HANDSHAKE.to_vec(), requests.concat()].concat()
}

#[test]
fn a_session_may_be_cut_anywhere() {
    under_attack(&[], SLACK, |server, _| {
        let session = session();
        for end in 0..session.len() {
            let mut wire = Wire::connect(server).expect("connects");
            wire.send(&session[..end]).expect("sent");
            if end % 3 == 0 {
                wire.end_sending().expect("connected");
                assert!(wire.is_hung_up(), "cut at {end}");
            }
        }
    });
}

#[test]
fn session_may_arrive_byte_by_byte() {
    let node = single(&[]);
    check_byte_by_byte(&node, EMPTY);
    check_byte_by_byte(&proxy([&node]), FAILURE);
}

/// `weight` is the type of the server's response to WEIGHT.
fn check_byte_by_byte(server: &Server, weight: u8) {
    attack_on(server, SLACK, |server, _| {
        let mut wire = Wire::connect(server).expect("connects");
        for byte in session() {
            wire.send(&[byte]).expect("sent");
        }
        for kind in [1, 2, 4, 5, 6, 5, 7, 8, 8, 3, 10, weight, 9, 6, 7] {
            assert_eq!(wire.response().expect("answered").header.kind, kind);
        }
    });
}

#[test]
fn fake_peer_is_disconnected_and_cannot_stop_the_leader() {
    under_attack(&[], SLACK, |server, _| {
        let mut hello = Vec::new();
        raft_rpc::encode_connect(&mut hello, 99, b"127.0.0.1:1");
        let mut random = Rng::new(99);
        for round in 0..100 {
            let mut bytes = hello.clone();
            let size = random.below(500);
            bytes.extend(random.bytes(size));
            assert!(hangs_up_after(server, &bytes), "round {round}");
        }
        // Each message type with headers of every size, all zero (term 0), then all ones.
        for kind in 0..=8u8 {
            for words in [0u64, 1, 4, 5, 8, 1 << 17, 1 << 28, u64::MAX / 8] {
                for fill in [0u8, 0xff] {
                    let mut bytes = hello.clone();
                    bytes.extend([kind, 0, 0, 0, 0, 0, 0, 0]);
                    bytes.extend((words * 8).to_le_bytes());
                    bytes.extend(vec![fill; (words.min(64) * 8) as usize]);
                    let hangs_up = hangs_up_after(server, &bytes);
                    assert!(hangs_up, "type {kind}, {words} words of {fill}");
                }
            }
        }
        // CONNECT has to be the first request, and no node has the id 0.
        let mut wire = Wire::open(server).expect("opens");
        wire.send(&hello[8..]).expect("sent");
        assert!(wire.is_hung_up());
        let mut no_id = Vec::new();
        raft_rpc::encode_connect(&mut no_id, 0, b"127.0.0.1:1");
        let mut wire = Wire::connect(server).expect("connects");
        wire.send(&no_id).expect("sent");
        assert!(wire.is_hung_up());
        server.wait_leader(server.address()).expect("still leads");
    });
}

#[test]
fn interrupt_storm_cancels_the_query_and_gets_all_responses() {
    under_attack(&[], SLACK, |server, _| {
        let interrupt = encoded(&Request::Interrupt { db: 0 });
        let mut wire = Wire::open(server).expect("opens");
        for round in 0..10 {
            wire.query(STREAM);
            wire.send(&interrupt.repeat(1000)).expect("sent");
            let mut empties = 0;
            while empties < 1000 {
                match wire.response().expect("answered") {
                    response if response.header.kind == EMPTY => empties += 1,
                    response if response.header.kind == ROWS && empties == 0 => {}
                    response
                        if empties == 0
                            && response.failure().is_some_and(|(code, _)| code == 9) => {}
                    other => panic!("round {round}: {other:?} after {empties}"),
                }
            }
            wire.query("SELECT 1");
        }
    });
}

#[test]
fn malformed_sql_gets_a_response_and_keeps_the_connection() {
    under_attack(&[], 4 * SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        let nested = |open: &[u8], close: &[u8], depth: usize| {
            let (open, close) = (open.repeat(depth), close.repeat(depth));
            [b"SELECT ", &open[..], b"1", &close].concat()
        };
        let mut texts = vec![
            b"\xff\xfe\xfd".to_vec(),
            b"SELECT '\xc3\x28'".to_vec(),
            b"SELECT \"\xed\xa0\x80\"".to_vec(),
            b"SELECT 'open".to_vec(),
            b"/* open".to_vec(),
            b"--".to_vec(),
            b";;;;".to_vec(),
            b"".to_vec(),
            b"SELECT ?99999".to_vec(),
            b"SELECT 1e999999, 0x, 99999999999999999999999".to_vec(),
            b"ATTACH 'x' AS y".to_vec(),
            b"SELECT load_extension('x')".to_vec(),
            b"PRAGMA writable_schema=1; DELETE FROM sqlite_schema".to_vec(),
            vec![b'('; 1 << 20],
            [b"SELECT ".to_vec(), vec![b'('; 1 << 20]].concat(),
            nested(b"(", b")", 50_000),
            nested(b"(SELECT ", b")", 50_000),
            nested(b"abs(", b")", 50_000),
            nested(b"-", b"", 500_000),
            [b"SELECT 1".to_vec(), b"+1".repeat(500_000)].concat(),
            [b"SELECT 1".to_vec(), b" UNION SELECT 1".repeat(50_000)].concat(),
            [b"SELECT 1".to_vec(), b",1".repeat(500_000)].concat(),
            [b"SELECT '".to_vec(), vec![0xff; 1 << 20], b"'".to_vec()].concat(),
            [b"SELECT 1 AS ".to_vec(), vec![b'x'; 1 << 20]].concat(),
        ];
        let mut random = Rng::new(3);
        for _ in 0..300 {
            let size = random.below(60);
            let mut text = random.bytes(size);
            text.retain(|&byte| byte != 0);
            texts.push(text);
        }
        for text in &texts {
            let shown = String::from_utf8_lossy(&text[..text.len().min(40)]).into_owned();
            for request in [prepare(0, text), prepare(1, text), exec(text), query(text)] {
                let mut response = wire.ask(&request).expect(&shown);
                while response.is_part() {
                    response = wire.response().expect(&shown);
                }
                assert!(
                    matches!(response.header.kind, 0 | 5 | 6 | 7),
                    "{shown}: {response:?}"
                );
            }
        }
        // A zero byte ends the text; the rest is read as the next field, and refused.
        let mut zeros = query("SELECT 1, 2, 3, 4, 5, 6");
        zeros[8 + 8 + 10] = 0;
        wire.send(&zeros).expect("sent");
        match wire.response() {
            Ok(response) => assert!(
                response.failure().is_some() || response.header.kind == ROWS,
                "{response:?}"
            ),
            Err(_) => wire = Wire::open(server).expect("opens"),
        }
        wire.query("SELECT 1");
    });
}
