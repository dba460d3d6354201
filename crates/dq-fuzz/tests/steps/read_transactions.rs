//! What the responses of a read transaction wait for, behind a follower that responds only when the test says so.

use dq_fuzz::harness::{Harness, Setup, query};
use dq_wire::header::response_type::{RESULT, ROWS};

use crate::pipelining::{replicate, start};

fn read(harness: &mut Harness, id: u64) {
    harness.send(id, &query("SELECT count(*) FROM t"));
    harness.turn();
}

#[test]
fn queries_do_not_wait_for_commits_after_their_snapshot() {
    let (mut harness, [reader, writer]) = start();
    harness.exec(reader, "BEGIN");
    replicate(&mut harness);
    read(&mut harness, reader);
    replicate(&mut harness);
    assert_eq!(harness.responses(reader), [RESULT, ROWS]);

    harness.exec(writer, "INSERT INTO t VALUES (1)");
    read(&mut harness, reader);
    assert_eq!(harness.responses(reader), [ROWS]);
    assert!(harness.responses(writer).is_empty());
}

#[test]
fn transaction_that_begins_in_the_request_that_ends_another_confirms_the_leader_again() {
    for chain in ["COMMIT; BEGIN", "ROLLBACK; BEGIN", "END; SAVEPOINT a"] {
        let (mut harness, [reader]) = start();
        harness.exec(reader, "BEGIN");
        read(&mut harness, reader);
        replicate(&mut harness);
        assert_eq!(harness.responses(reader), [RESULT, ROWS]);

        // The follower is silent from here on, and may have another leader.
        harness.exec(reader, chain);
        read(&mut harness, reader);
        assert!(!harness.responses(reader).contains(&ROWS), "{chain}");
        replicate(&mut harness);
        assert_eq!(harness.responses(reader).last(), Some(&ROWS));
    }
}

#[test]
fn first_query_reads_committed_data_instead_of_waiting_if_it_can_be_refreshed() {
    // A sole voter needs nobody to confirm that it leads.
    let mut harness = Harness::start(Setup {
        refresh_transactions: true,
        ..Setup::of(0, true)
    });
    let [reader, writer] = [(); 2].map(|()| harness.client("d"));
    harness.write(writer, "CREATE TABLE t (a)");
    harness.defer_disk = true;
    harness.exec(writer, "INSERT INTO t VALUES (1)");
    harness.exec(reader, "BEGIN");
    read(&mut harness, reader);
    harness.exec(reader, "COMMIT");
    assert_eq!(harness.responses(reader), [RESULT, ROWS, RESULT]);
    assert!(harness.responses(writer).is_empty());
}
