//! Several log entries in flight for one database, behind a follower that responds only when the test says so.

use dq_fuzz::harness::{Harness, PeerResponse, Setup, request};
use dq_raft::{AppendEntriesResult, Message};
use dq_wire::header::response_type::{EMPTY, FAILURE, RESULT};
use dq_wire::request::Request;

const INSERT: &str = "INSERT INTO t VALUES (1)";

const INSERTED: (u8, u64) = (RESULT, 1);
const NOT_EXECUTED: (u8, u64) = (FAILURE, 10250);
const UNKNOWN: (u8, u64) = (FAILURE, 10506);

/// Starts the leader of two voters, with table `t` and `N` clients.
pub(crate) fn start<const N: usize>() -> (Harness, [u64; N]) {
    let mut harness = Harness::start(Setup::of(0, true));
    let clients = [(); N].map(|()| harness.client("d"));
    harness.write(clients[0], "CREATE TABLE t (a)");
    let (id, address) = (2, b"2");
    let mut bytes = request(&Request::Add { id, address });
    Request::Promote { id }.encode(&mut bytes);
    harness.send(clients[0], &bytes);
    replicate(&mut harness);
    assert_eq!(harness.responses(clients[0]), [EMPTY, EMPTY]);
    (harness, clients)
}

/// Lets the follower accept everything for a while.
pub(crate) fn replicate(harness: &mut Harness) {
    for _ in 0..50 {
        harness.pass(10);
        while harness.respond_to_oldest(PeerResponse::Yes) {}
    }
}

/// Lets the follower acknowledge one more entry.
fn acknowledge_one(harness: &mut Harness) {
    let status = harness.machine.status();
    let result = AppendEntriesResult {
        term: status.term,
        rejected: 0,
        last_index: status.commit_index + 1,
        echo: None,
    };
    harness.send_from_peer(2, &Message::AppendEntriesResult(result));
    harness.turn();
}

fn in_flight(harness: &Harness) -> u64 {
    let status = harness.machine.status();
    status.last_index - status.applied_index
}

#[test]
fn each_writer_waits_only_for_its_own_entry() {
    let (mut harness, clients) = start::<4>();
    for id in clients {
        harness.exec(id, INSERT);
    }
    assert_eq!(in_flight(&harness), 4);
    for id in clients {
        assert!(clients.iter().all(|id| harness.results(*id).is_empty()));
        acknowledge_one(&mut harness);
        assert_eq!(harness.results(id), [INSERTED]);
    }
}

#[test]
fn writes_during_a_sync_share_an_entry() {
    let (mut harness, clients) = start::<4>();
    harness.defer_disk = true;
    for id in clients {
        harness.exec(id, INSERT);
    }
    assert_eq!(in_flight(&harness), 1);
    harness.settle();
    assert_eq!(in_flight(&harness), 2);
    replicate(&mut harness);
    assert_eq!(clients.map(|id| harness.results(id)), [[INSERTED]; 4]);
}

#[test]
fn writes_share_an_entry_while_the_link_is_congested() {
    let (mut harness, clients) = start::<8>();
    // The writers write again as soon as they can. The link carries one entry at a time.
    for id in clients {
        harness.exec(id, INSERT);
    }
    let (entries, mut writes) = (60, 0);
    for _ in 0..entries {
        harness.pass(20);
        acknowledge_one(&mut harness);
        for id in clients {
            if harness.results(id) == [INSERTED] {
                writes += 1;
                harness.exec(id, INSERT);
            }
        }
    }
    assert!(writes > 2 * entries, "{writes} writes");
}

#[test]
fn idle_database_does_not_wait_for_a_sync() {
    let (mut harness, [first]) = start();
    let other = harness.client("other");
    harness.defer_disk = true;
    harness.exec(first, INSERT);
    harness.exec(other, "CREATE TABLE t (a)");
    assert_eq!(in_flight(&harness), 2);
}

#[test]
fn step_down_leaves_exactly_the_proposed_writes_unknown() {
    let (mut harness, [committed, synced, proposed, batched]) = start();
    harness.exec(committed, INSERT);
    harness.exec(synced, INSERT);
    harness.defer_disk = true;
    harness.exec(proposed, INSERT);
    harness.exec(batched, INSERT);
    acknowledge_one(&mut harness);
    harness.pass(3000);
    assert_eq!(
        [committed, synced, proposed, batched].map(|id| harness.results(id)),
        [[INSERTED], [UNKNOWN], [UNKNOWN], [NOT_EXECUTED]]
    );

    // Once it is elected again, the entries in its log commit.
    harness.settle();
    for _ in 0..10 {
        replicate(&mut harness);
    }
    let id = harness.client("d");
    harness.exec(id, "DELETE FROM t");
    replicate(&mut harness);
    assert_eq!(harness.results(id), [(RESULT, 3)]);
}

#[test]
fn leader_that_is_removed_finishes_its_entries() {
    let (mut harness, [first, second, operator, late]) = start();
    harness.exec(first, INSERT);
    harness.exec(second, INSERT);
    harness.send(operator, &request(&Request::Remove { id: 1 }));
    harness.exec(late, INSERT);
    replicate(&mut harness);
    assert_eq!(
        [first, second, late].map(|id| harness.results(id)),
        [[INSERTED], [INSERTED], [NOT_EXECUTED]]
    );
    assert_eq!(harness.responses(operator), [EMPTY]);
}

#[test]
fn transfer_waits_for_every_entry() {
    let (mut harness, clients) = start::<3>();
    for id in clients {
        harness.exec(id, INSERT);
    }
    harness.transfer_leadership();
    for id in clients {
        assert!(!harness.machine.driver().transferring());
        acknowledge_one(&mut harness);
        assert_eq!(harness.results(id), [INSERTED]);
    }
    assert!(harness.machine.driver().transferring());
}

#[test]
fn chunks_wait_for_every_entry() {
    let (mut harness, clients @ [first, second, large, last]) = start();
    harness.exec(first, INSERT);
    harness.exec(second, INSERT);
    harness.exec(large, "INSERT INTO t VALUES (zeroblob(1200000))");
    harness.exec(last, INSERT);
    assert_eq!(in_flight(&harness), 2);
    replicate(&mut harness);
    assert_eq!(clients.map(|id| harness.results(id)), [[INSERTED]; 4]);
    // This compares the leader's pages with those that its disk yields.
    harness.restart();
}

#[test]
fn database_is_deleted_and_created_again_in_flight() {
    let (mut harness, clients @ [writer, deleter, creator]) = start();
    harness.exec(writer, INSERT);
    harness.exec(deleter, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    harness.exec(creator, "CREATE TABLE u (a)");
    assert_eq!(in_flight(&harness), 3);
    for id in clients {
        harness.close(id);
    }
    for tables in [1, 0, 1] {
        acknowledge_one(&mut harness);
        assert_eq!(harness.contents().len(), tables);
    }
    harness.restart();
}
