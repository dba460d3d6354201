//! Statements that run for a long time, or forever.

use std::time::Duration;

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{TIMEOUT, single, voters};
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::{Wire, exec, query};
use dq_wire::header::response_type::{RESULT, ROWS};

use super::{ENDLESS, SLACK, SLOW, senders, under_attack};

#[test]
fn endless_read_blocks_nobody_and_stops_on_disconnect() {
    under_attack(&[], SLACK, |server, _| {
        // More than there are workers.
        let busy = senders(server, 6, &query(ENDLESS));
        for _ in 0..50 {
            serves(server).expect("serves");
        }
        drop(busy);
        // This one needs a worker.
        let mut wire = Wire::open(server).expect("opens");
        wire.query(SLOW);
    });
}

#[test]
fn half_closed_client_gets_its_response() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        wire.send(&query(SLOW)).expect("sent");
        wire.end_sending().expect("connected");
        let response = wire.response().expect("answered");
        assert_eq!(response.header.kind, ROWS, "{response:?}");
        assert!(wire.is_hung_up());
    });
}

#[test]
fn shutdown_does_not_wait_for_an_endless_read() {
    let mut server = single(&[]);
    let mut wire = Wire::open(&server).expect("opens");
    wire.send(&query(ENDLESS)).expect("sent");
    serves(&server).expect("serves");
    server.stop().expect("stops in time");
    assert!(wire.is_hung_up());
}

#[test]
fn huge_script_runs_to_completion() {
    under_attack(&[], SLACK, |server, _| {
        let mut wire = Wire::open(server).expect("opens");
        // If each statement copied the rest of the text, this would be a terabyte.
        let padding = [b"/*".to_vec(), vec![b'-'; 10 << 20], b"*/".to_vec()].concat();
        let mut text = b"SAVEPOINT a;RELEASE a;".repeat(50_000);
        text.extend(b"INSERT INTO alive VALUES (77);");
        text.extend(padding);
        wire.exec(&text);
        let cleared = wire.exec("DELETE FROM alive WHERE n = 77");
        assert_eq!(cleared.body[8..16], 1u64.to_le_bytes());
    });
}

#[test]
fn long_statements_neither_depose_a_leader_nor_delay_clients() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::default().latency_ms(100));
    let leader = &servers[0];
    serves(leader).expect("serves");
    let before = Vitals::of(leader).expect("runs");
    // Several times the election timeout of 1.5 s: one that reads and one that writes.
    let count = |sql: &str| {
        format!(
            "{sql} WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
            WHERE n < 20000000) SELECT sum(n) FROM c"
        )
    };
    let mut reads = Wire::open(leader).expect("opens");
    reads.send(&query(count(""))).expect("sent");
    let mut writes = Wire::open(leader).expect("opens");
    writes.exec("CREATE TABLE sums (n)");
    let insert = count("INSERT INTO sums");
    writes.send(&exec(&insert)).expect("sent");
    let mut others = Wire::open(leader).expect("opens");
    let mut served = 0;
    reads.set_timeout(Duration::from_millis(20)).expect("set");
    while !reads.is_readable() {
        others.query("SELECT count(*) FROM alive");
        served += 1;
    }
    assert!(served > 10, "{served} others were served");
    reads.set_timeout(TIMEOUT).expect("set");
    for (wire, kind) in [(&mut reads, ROWS), (&mut writes, RESULT)] {
        let response = wire.response().expect("answered");
        assert_eq!(response.header.kind, kind, "{response:?}");
    }
    // The leader is still in its first term.
    for server in &servers {
        server.wait_leader(leader.address()).expect("still leads");
    }
    let log = leader.log();
    assert!(
        log.contains(": leader of term") && !log.contains("no longer leader"),
        "{log}"
    );
    // Endless statements end with their clients, and with the node.
    let endless = senders(leader, 4, &query(ENDLESS));
    serves(leader).expect("serves");
    drop(endless);
    others.query(SLOW);
    drop((reads, writes));
    before.returns(leader, SLACK).expect("nothing remains");
    others.send(&query(ENDLESS)).expect("sent");
    serves(leader).expect("serves");
    servers[0].stop().expect("stops in time");
    assert!(others.is_hung_up());
}
