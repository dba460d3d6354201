//! Hostile and broken clients: other clients are served meanwhile, and afterwards the server uses
//! no more resources than before.

use std::net::Ipv4Addr;
use std::time::Duration;

use compat_tests::conformance::request::encode;
use compat_tests::hostile::{
    Answer, DATABASE, HANDSHAKE, MORE, PATIENCE, Vitals, Wire, encoded, exec, prepare, query,
    query_with, serves,
};
use compat_tests::kit::{start, voters, wait_for};
use compat_tests::load::process::Usage;
use compat_tests::needs;
use compat_tests::rng::Rng;
use compat_tests::servers::{Kind, Options, Server};
use dq_wire::header::response_type::{DB, EMPTY, RESULT, ROWS, STMT};
use dq_wire::{ParamsBuf, Request, ValueRef, raft_rpc};

const MIB: u64 = 1 << 20;

/// Memory that an allocator may keep, and a debug build wastes.
const SLACK: u64 = 64 * MIB;

/// A statement that counts for hours.
const ENDLESS: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
    WHERE n < 1000000000000) SELECT sum(n) FROM c";

/// A statement that takes longer than the event loop allows, but not long.
const SLOW: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
    WHERE n < 200000) SELECT sum(n) FROM c";

/// A query with endless rows.
const STREAM: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) \
    SELECT randomblob(1000) FROM c";

/// Runs `attack` on a server that has served a client. Afterwards the server has to return to its
/// former resources, which `attack` gets too, with an allowance of `slack` bytes.
fn under_attack(arguments: &[&str], slack: u64, attack: impl FnOnce(&Server, Vitals)) {
    needs!(Kind::Ours);
    let server = start(Kind::Ours, Options::default().with(arguments));
    serves(&server).expect("serves");
    let before = Vitals::of(&server).expect("runs");
    attack(&server, before);
    before.returns(&server, slack).expect("nothing remains");
}

/// Returns so many clients that have sent these bytes, and read no answer.
fn senders(server: &Server, count: usize, bytes: &[u8]) -> Vec<Wire> {
    let sender = |_| {
        let mut wire = Wire::open(server).expect("opens");
        wire.send(bytes).expect("sent");
        wire
    };
    (0..count).map(sender).collect()
}

/// Returns the settings of a server that can open few files.
fn few_files() -> Options {
    Options {
        open_files_max: Some(128),
        ..Options::default()
    }
}

#[test]
fn noise_is_ignored_or_closes_the_connection() {
    under_attack(&[], SLACK, |server, _| {
        let mut random = Rng::new(7);
        for round in 0..200 {
            let mut wire = Wire::connect(server).expect("connects");
            let size = random.below(300);
            let mut noise = random.bytes(size);
            if round % 2 == 0 {
                noise.splice(..0, HANDSHAKE);
            }
            // The server may have hung up already.
            let _ = wire.send(&noise);
            let _ = wire.end_sending();
            assert!(wire.is_hung_up(), "round {round}");
        }
    });
}

#[test]
fn announced_bodies_of_an_invalid_size_end_the_connection() {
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
            for words in [0x0080_0001, 0x0fff_ffff] {
                let answer = announce(words).answer().expect("an answer");
                assert_eq!(answer.failure().map(|(code, _)| code), Some(18));
            }
        }
        // The largest allowed body, of which nothing is sent.
        let mut header = 0x007f_ffff_u32.to_le_bytes().to_vec();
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
fn a_session_may_arrive_byte_by_byte() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::connect(server).expect("connects");
        for byte in session() {
            wire.send(&[byte]).expect("sent");
        }
        for kind in [1, 2, 4, 5, 6, 5, 7, 8, 8, 3, 10, 8, 9, 6, 7] {
            assert_eq!(wire.answer().expect("answered").kind, kind);
        }
    });
}

#[test]
fn a_closed_connection_frees_thousands_of_statements() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        let prepare = prepare(0, b"SELECT n FROM alive WHERE n = ?");
        for id in 0..5000u32 {
            let answer = wire.ask(&prepare).expect("answered");
            assert_eq!(answer.body[4..8], id.to_le_bytes());
        }
    });
}

#[test]
fn prepared_statements_are_bounded_by_the_memory_they_take() {
    under_attack(&["--client-memory-mib=32"], SLACK, |server, _| {
        // A few bytes of text, and half a MiB of parameters.
        let prepare = prepare(0, b"SELECT ?9999");
        let mut patient = Wire::open(server).expect("opens");
        patient.expect(&prepare, STMT);
        let mut hoarder = Wire::open(server).expect("opens");
        let mut prepared = 0;
        while prepared < 1000 && matches!(hoarder.ask(&prepare), Ok(answer) if answer.kind == STMT)
        {
            prepared += 1;
        }
        assert!((20..100).contains(&prepared), "{prepared} are prepared");
        patient.expect(&prepare, STMT);
    });
}

#[test]
fn memory_of_unread_rows_goes_back_when_their_clients_leave() {
    under_attack(&[], SLACK, |server, before| {
        let mut writer = Wire::open(server).expect("opens");
        let fill = exec(
            b"CREATE TABLE large AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
        WHERE n < 20) SELECT randomblob(600000) AS a FROM c",
        );
        writer.expect(&fill, RESULT);
        let lazy = senders(server, 200, &query(b"SELECT a FROM large"));
        // An answer has come, so the statement is at its next row.
        for wire in &lazy {
            wire.is_readable();
        }
        let now = Vitals::of(server).expect("runs");
        assert!(now.rss > before.rss + SLACK, "{before:?} {now:?}");
    });
}

#[test]
fn the_memory_of_a_huge_value_is_freed_while_its_client_stays() {
    under_attack(&[], SLACK, |server, before| {
        let mut wire = Wire::open(server).expect("opens");
        let blob = vec![1; 60 << 20];
        let request = query_with(b"SELECT length(?)", &[ValueRef::Blob(&blob)]);
        for _ in 0..3 {
            wire.expect(&request, ROWS);
        }
        serves(server).expect("serves");
        wait_for(PATIENCE, "its memory is freed", || {
            Vitals::of(server).expect("runs").rss <= before.rss + SLACK
        });
    });
}

#[test]
fn a_row_that_is_too_large_is_refused_and_changes_nothing() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        let huge = b"zeroblob(900000000), zeroblob(900000000), zeroblob(900000000)";
        let refused = Some((18, "string or blob too big".to_owned()));
        let select = wire.ask(&query(&[b"SELECT ", &huge[..]].concat()));
        assert_eq!(select.expect("answered").failure(), refused);
        let insert = [b"INSERT INTO alive VALUES (5) RETURNING ", &huge[..]].concat();
        let insert = wire.ask(&query(&insert)).expect("answered");
        assert_eq!(insert.failure(), refused);
        let count = wire.ask(&query(b"SELECT count(*) AS c FROM alive"));
        let count = count.expect("answered");
        assert_eq!(count.kind, ROWS);
        assert_eq!(count.body[24..32], [0; 8], "{count:?}");
        let too_big = wire.ask(&query(b"SELECT zeroblob(2000000000)"));
        assert_eq!(too_big.expect("answered").failure(), refused);
    });
}

#[test]
fn without_free_descriptors_clients_continue_and_nothing_spins() {
    needs!(Kind::Ours);
    let server = start(Kind::Ours, few_files());
    serves(&server).expect("serves");
    let before = Vitals::of(&server).expect("runs");
    let mut inside = Wire::open(&server).expect("opens");
    let crowd = (0..300).filter_map(|_| Wire::connect(&server).ok());
    let crowd: Vec<_> = crowd.collect();
    let cpu = || Usage::of(&server.pid().into_iter().collect::<Vec<_>>()).cpu_us;
    // Enough to close segments of the log and open new ones.
    let row = exec(b"INSERT INTO alive SELECT randomblob(1000000)");
    for _ in 0..40 {
        inside.expect(&row, RESULT);
    }
    let start = cpu();
    std::thread::sleep(Duration::from_secs(1)); // What it uses in a second is what is measured.
    let used = cpu() - start;
    assert!(used < 500_000, "{used} us of processor time in a second");
    inside.expect(&exec(b"DELETE FROM alive"), RESULT);
    drop(crowd);
    drop(inside);
    before.returns(&server, 4 * SLACK).expect("nothing remains");
}

#[test]
fn silent_connections_make_room_for_clients() {
    needs!(Kind::Ours);
    let server = start(Kind::Ours, few_files());
    let mut inside = Wire::open(&server).expect("opens");
    let early = Wire::connect(&server).expect("connects");
    let other = Ipv4Addr::new(127, 0, 0, 2);
    let _silent: Vec<Wire> = (0..200)
        .map(|_| Wire::connect_from(&server, other).expect("connects"))
        .collect();
    serves(&server).expect("serves a new client at once");
    inside.expect(&query(b"SELECT 1"), ROWS);
    assert!(
        !early.is_closed().expect("asked"),
        "an address with few silent ones keeps them"
    );
}

#[test]
fn clients_that_do_not_read_hold_little_memory_and_may_resume() {
    under_attack(&[], SLACK, |server, before| {
        let mut lazy = senders(server, 20, &query(STREAM));
        for _ in 0..50 {
            serves(server).expect("serves");
        }
        before.bounds(server, SLACK);
        // A client that begins to read late gets its rows.
        let first = &mut lazy[0];
        for _ in 0..200 {
            assert_eq!(first.answer().expect("answered").kind, ROWS);
        }
    });
}

#[test]
fn a_client_that_never_reads_its_answers_is_not_read_either() {
    under_attack(&[], SLACK, |server, before| {
        let quiet = Duration::from_secs(1);
        let mut clients = Vec::new();
        for request in [
            query(b"SELECT zeroblob(10000)"),
            query(b"SELECT 1"),
            encoded(&Request::Dump { name: DATABASE }),
            encoded(&Request::Leader),
            encoded(&Request::Cluster { format: 1 }),
            exec(b"SELECT no such column"),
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
        // Answers to all requests, in order, as soon as they are read.
        for _ in 0..2000 {
            assert_eq!(clients[0].answer().expect("answered").kind, ROWS);
        }
    });
}

#[test]
fn a_false_peer_is_disconnected_and_cannot_stop_the_leader() {
    under_attack(&[], SLACK, |server, _| {
        let mut hello = Vec::new();
        raft_rpc::encode_connect(&mut hello, 99, b"127.0.0.1:1");
        let mut random = Rng::new(99);
        for round in 0..100 {
            let mut wire = Wire::connect(server).expect("connects");
            let mut bytes = hello.clone();
            let size = random.below(500);
            bytes.extend(random.bytes(size));
            let _ = wire.send(&bytes);
            let _ = wire.end_sending();
            assert!(wire.is_hung_up(), "round {round}");
        }
        // Each message type with headers of every size, all zero (term 0), then all ones.
        for kind in 0..=8u8 {
            for words in [0u64, 1, 4, 5, 8, 1 << 17, 1 << 28, u64::MAX / 8] {
                for fill in [0u8, 0xff] {
                    let mut wire = Wire::connect(server).expect("connects");
                    let mut bytes = hello.clone();
                    bytes.extend([kind, 0, 0, 0, 0, 0, 0, 0]);
                    bytes.extend((words * 8).to_le_bytes());
                    bytes.extend(vec![fill; (words.min(64) * 8) as usize]);
                    let _ = wire.send(&bytes);
                    let _ = wire.end_sending();
                    assert!(wire.is_hung_up(), "type {kind}, {words} words of {fill}");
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
fn a_storm_of_interrupts_ends_the_rows_and_each_is_answered() {
    under_attack(&[], SLACK, |server, _| {
        let interrupt = encoded(&Request::Interrupt { db: 0 });
        let mut wire = Wire::open(server).expect("opens");
        for round in 0..10 {
            wire.send(&query(STREAM)).expect("sent");
            assert_eq!(wire.answer().expect("answered").kind, ROWS);
            wire.send(&interrupt.repeat(1000)).expect("sent");
            let mut empties = 0;
            while empties < 1000 {
                match wire.answer().expect("answered") {
                    Answer { kind: EMPTY, .. } => empties += 1,
                    Answer { kind: ROWS, .. } if empties == 0 => {}
                    answer
                        if empties == 0 && answer.failure().is_some_and(|(code, _)| code == 9) => {}
                    other => panic!("round {round}: {other:?} after {empties}"),
                }
            }
            wire.expect(&query(b"SELECT 1"), ROWS);
        }
    });
}

#[test]
fn every_malformed_text_is_answered_and_the_connection_goes_on() {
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
                let mut answer = wire.ask(&request).expect(&shown);
                while answer.kind == ROWS && answer.body.ends_with(&MORE) {
                    answer = wire.answer().expect(&shown);
                }
                assert!(matches!(answer.kind, 0 | 5 | 6 | 7), "{shown}: {answer:?}");
            }
        }
        // A zero byte ends the text; the rest is read as the next field, and refused.
        let mut zeros = query(b"SELECT 1, 2, 3, 4, 5, 6");
        zeros[8 + 8 + 10] = 0;
        wire.send(&zeros).expect("sent");
        match wire.answer() {
            Ok(answer) => assert!(
                answer.failure().is_some() || answer.kind == ROWS,
                "{answer:?}"
            ),
            Err(_) => wire = Wire::open(server).expect("opens"),
        }
        wire.expect(&query(b"SELECT 1"), ROWS);
    });
}

#[test]
fn an_endless_read_delays_no_client_and_ends_with_its_own() {
    under_attack(&[], SLACK, |server, _| {
        // More than there are workers.
        let busy = senders(server, 6, &query(ENDLESS));
        for _ in 0..50 {
            serves(server).expect("serves");
        }
        drop(busy);
        // This one needs a worker.
        let mut wire = Wire::open(server).expect("opens");
        wire.expect(&query(SLOW), ROWS);
    });
}

#[test]
fn a_client_that_ends_its_sending_side_gets_its_answer() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        wire.send(&query(SLOW)).expect("sent");
        wire.end_sending().expect("connected");
        let answer = wire.answer().expect("answered");
        assert_eq!(answer.kind, ROWS, "{answer:?}");
        assert!(wire.is_hung_up());
    });
}

#[test]
fn a_stop_does_not_wait_for_an_endless_read() {
    needs!(Kind::Ours);
    let mut server = start(Kind::Ours, Options::default());
    let mut wire = Wire::open(&server).expect("opens");
    wire.send(&query(ENDLESS)).expect("sent");
    serves(&server).expect("serves");
    server.stop().expect("stops in time");
    assert!(wire.is_hung_up());
}

#[test]
fn half_sent_requests_over_the_bound_are_refused_largest_first() {
    under_attack(&["--client-memory-mib=32"], SLACK, |server, before| {
        let blob = vec![7; 20 << 20];
        let request = query_with(b"SELECT length(?)", &[ValueRef::Blob(&blob)]);
        let (most, rest) = request.split_at(request.len() - 1000);
        // A small one that is sent in part before all others, and completed after them.
        let small = query(b"SELECT 1");
        let mut patient = Wire::open(server).expect("opens");
        patient.send(&small[..20]).expect("sent");
        let mut senders = senders(server, 20, most);
        serves(server).expect("serves");
        before.bounds(server, 32 * MIB + SLACK);
        let mut refused = 0;
        for wire in &mut senders {
            let answer = wire.ask(rest).expect("answered");
            match answer.failure() {
                Some((7, text)) => {
                    assert_eq!(text, "too many large requests at the same time");
                    refused += 1;
                }
                other => assert_eq!((other, answer.kind), (None, ROWS)),
            }
            wire.expect(&small, ROWS);
        }
        assert!((18..20).contains(&refused), "{refused} of 20 refused");
        patient.expect(&small[20..], ROWS);
    });
}

#[test]
fn large_answers_that_are_not_read_are_bounded_together() {
    under_attack(&["--client-memory-mib=32"], 2 * SLACK, |server, before| {
        let large = query(b"SELECT zeroblob(40000000)");
        // A single answer may be larger than the bound on all.
        let mut reader = Wire::open(server).expect("opens");
        let answer = reader.ask(&large).expect("answered");
        assert!(answer.body.len() > 40_000_000);
        let _idle = senders(server, 20, &large);
        for _ in 0..20 {
            serves(server).expect("serves");
        }
        // Two answers in the making, and one that waits.
        before.bounds(server, 3 * 40 * MIB + 32 * MIB + SLACK);
        reader.expect(&query(b"SELECT 1"), ROWS);
    });
}

#[test]
fn the_unused_part_of_a_large_request_is_freed() {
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

#[test]
fn a_text_of_a_hundred_thousand_statements_is_run_to_its_end() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        // If each statement copied the rest of the text, this would be a terabyte.
        let padding = [b"/*".to_vec(), vec![b'-'; 10 << 20], b"*/".to_vec()].concat();
        let mut text = b"SAVEPOINT a;RELEASE a;".repeat(50_000);
        text.extend(b"INSERT INTO alive VALUES (77);");
        text.extend(padding);
        wire.expect(&exec(&text), RESULT);
        let cleared = wire.ask(&exec(b"DELETE FROM alive WHERE n = 77"));
        assert_eq!(cleared.expect("answered").body[8..16], 1u64.to_le_bytes());
    });
}

#[test]
fn long_statements_neither_depose_a_leader_nor_delay_clients() {
    needs!(Kind::Ours);
    let options = Options {
        latency_ms: Some(100),
        ..Options::default()
    };
    let mut servers = voters(&[Kind::Ours; 3], &options);
    let leader = &servers[0];
    serves(leader).expect("serves");
    let before = Vitals::of(leader).expect("runs");
    // Several times the election timeout of 1.5 s: one that reads and one that writes.
    let count = |sql: &str| {
        format!(
            "{sql} WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
            WHERE n < 40000000) SELECT sum(n) FROM c"
        )
    };
    let mut reads = Wire::open(leader).expect("opens");
    reads.send(&query(count("").as_bytes())).expect("sent");
    let mut writes = Wire::open(leader).expect("opens");
    writes.expect(&exec(b"CREATE TABLE sums (n)"), RESULT);
    let insert = count("INSERT INTO sums");
    writes.send(&exec(insert.as_bytes())).expect("sent");
    let mut others = Wire::open(leader).expect("opens");
    let mut served = 0;
    reads.set_patience(Duration::from_millis(1)).expect("set");
    while !reads.is_readable() {
        others.expect(&query(b"SELECT count(*) FROM alive"), ROWS);
        served += 1;
    }
    assert!(served > 10, "{served} others were served");
    reads.set_patience(PATIENCE).expect("set");
    for (wire, kind) in [(&mut reads, ROWS), (&mut writes, RESULT)] {
        let answer = wire.answer().expect("answered");
        assert_eq!(answer.kind, kind, "{answer:?}");
    }
    // The leader is still in its first term.
    for server in &servers {
        server.wait_leader(leader.address()).expect("still leads");
    }
    let log = leader.log();
    assert!(
        log.contains("leads term") && !log.contains("leadership ended"),
        "{log}"
    );
    // Endless statements end with their clients, and with the node.
    let endless = senders(leader, 4, &query(ENDLESS));
    serves(leader).expect("serves");
    drop(endless);
    others.expect(&query(SLOW), ROWS);
    drop((reads, writes));
    before.returns(leader, SLACK).expect("nothing remains");
    others.send(&query(ENDLESS)).expect("sent");
    serves(leader).expect("serves");
    servers[0].stop().expect("stops in time");
    assert!(others.is_hung_up());
}
