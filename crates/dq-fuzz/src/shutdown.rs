//! Shuts a node down while clients are writing. Every client must learn the true outcome of its writes, and no row may
//! appear that its client was not told about.

use arbitrary::{Result, Unstructured};
use dq_wire::header::response_type::{FAILURE, RESULT};

use crate::harness::{Harness, exec};

/// The number of clients that write during the shutdown.
const CLIENTS: usize = 3;

/// The maximum number of events before the shutdown, and again after it.
const EVENTS_MAX: usize = 16;

const DATABASE: &[u8] = b"stops";

/// A request that inserts `rows` rows, tagged with a unique number.
struct Write {
    client: u64,
    rows: u64,
}

/// Creates the table.
pub(crate) fn prepare(harness: &mut Harness) {
    let id = harness.connect_to(DATABASE, &[exec("CREATE TABLE t (n)")]);
    harness.settle();
    assert_eq!(harness.responses(id).last(), Some(&RESULT));
    harness.close(id);
}

/// Shuts the node down in the middle of a series of writes.
pub(crate) fn run(u: &mut Unstructured<'_>, harness: &mut Harness) {
    let clients = [(); CLIENTS].map(|()| harness.connect_to(DATABASE, &[]));
    let mut writes = Vec::new();
    // Running out of input just ends the events.
    let _ = events(u, harness, &clients, &mut writes);
    harness.stop();
    let _ = events(u, harness, &clients, &mut writes);
    for _ in 0..1000 {
        while harness.run_job() || harness.finish_disk() {}
        harness.pass(10);
        if harness.stopped {
            break;
        }
    }
    assert!(harness.stopped, "the shutdown does not finish");
    check(harness, &clients, &writes);
}

fn events(
    u: &mut Unstructured<'_>,
    harness: &mut Harness,
    clients: &[u64],
    writes: &mut Vec<Write>,
) -> Result<()> {
    for _ in 0..u.int_in_range(0..=EVENTS_MAX)? {
        match u.int_in_range(0..=11)? {
            0..=5 => {
                let number = writes.len();
                let (rows, sql) = text(u.int_in_range(0..=5)?, number);
                let client = *u.choose(clients)?;
                harness.send(client, &exec(&sql));
                writes.push(Write { client, rows });
            }
            6 => _ = harness.run_job(),
            7 => _ = harness.finish_disk(),
            8 => {
                harness.defer_jobs = u.arbitrary()?;
                harness.defer_disk = u.arbitrary()?;
            }
            9 => harness.pass(u.int_in_range(0..=1000)?),
            _ => harness.turn(),
        }
    }
    Ok(())
}

/// Returns the number of rows that a script inserts, and the script.
fn text(kind: u8, number: usize) -> (u64, String) {
    let insert = format!("INSERT INTO t VALUES ({number})");
    let long = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 5000)";
    match kind {
        0 | 1 => (1, insert),
        2 => (2, format!("{insert}; {insert}")),
        3 => (1, format!("BEGIN; {insert}; COMMIT")),
        4 => (5000, format!("{long} INSERT INTO t SELECT {number} FROM c")),
        // The write lock is released during the read.
        _ => (
            2,
            format!("{insert}; {long} SELECT i FROM c WHERE i < 0; {insert}"),
        ),
    }
}

/// Compares what the clients were told with the rows found after a restart.
fn check(harness: &mut Harness, clients: &[u64], writes: &[Write]) {
    let mut again = harness.reopened();
    // Wait out any lease that the node may have granted.
    again.pass(10_000);
    let reader = again.connect_to(DATABASE, &[]);
    again.settle();
    again.responses(reader);
    for &client in clients {
        let connected = harness.connections().contains(&client);
        // Skip the response to OPEN.
        let mut reported = harness.results(client).into_iter().skip(1);
        for (number, write) in writes.iter().enumerate() {
            if write.client != client {
                continue;
            }
            again.send(reader, &exec(&format!("DELETE FROM t WHERE n = {number}")));
            again.settle();
            let (kind, found) = again.results(reader)[0];
            assert_eq!(kind, RESULT, "the table is there");
            let reported = reported.next();
            let is_true = match reported {
                Some((RESULT, _)) => found == write.rows,
                Some((FAILURE, 10250)) => found == 0,
                Some(_) => true,
                // A client that uses too much memory is disconnected.
                None => found == 0 || !connected,
            };
            assert!(
                is_true,
                "write {number} made {found} rows, told: {reported:?}"
            );
        }
    }
}
