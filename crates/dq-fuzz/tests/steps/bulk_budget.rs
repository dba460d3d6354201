//! Large transactions of several databases share one budget, which is 1 MiB here.

use dq_fuzz::harness::{Harness, Setup};
use dq_wire::header::response_type::RESULT;

const BUDGET: usize = 1 << 20;

/// Starts a transaction of each size in a database of its own, and lets them all finish while the disk does not.
fn commit_at_once(sizes: &[usize]) -> (Harness, Vec<u64>) {
    let mut harness = Harness::start(Setup::with_workers());
    let clients = Vec::from_iter((0..sizes.len()).map(|n| harness.client(&format!("d{n}"))));
    (harness.defer_jobs, harness.defer_disk) = (true, true);
    for (id, size) in clients.iter().zip(sizes) {
        harness.exec(*id, &format!("CREATE TABLE t AS SELECT zeroblob({size})"));
    }
    while harness.run_job() {}
    harness.turn();
    (harness, clients)
}

/// Lets the disk work, and returns the positions of the clients in the order in which their transactions commit.
fn finish(harness: &mut Harness, clients: &[u64]) -> Vec<usize> {
    let mut order = Vec::new();
    for _ in 0..100 {
        let in_flight = harness.machine.status().uncommitted_bytes;
        assert!(in_flight <= BUDGET, "{in_flight} bytes are in flight");
        while harness.run_job() || harness.finish_disk() {}
        harness.turn();
        for (position, id) in clients.iter().enumerate() {
            for response in harness.responses(*id) {
                assert_eq!(response, RESULT);
                order.push(position);
            }
        }
    }
    order
}

#[test]
fn simultaneous_transactions_stay_within_the_budget() {
    let (mut harness, clients) = commit_at_once(&[400_000; 8]);
    let in_flight = harness.machine.status().uncommitted_bytes;
    assert!(in_flight > 800_000, "two of them fit");
    assert_eq!(finish(&mut harness, &clients), Vec::from_iter(0..8));
    harness.check_restart();
}

#[test]
fn only_small_transactions_overtake_one_that_waits() {
    let (mut harness, clients) = commit_at_once(&[600_000, 900_000, 300_000, 1000]);
    assert_eq!(finish(&mut harness, &clients), [0, 3, 1, 2]);
}

#[test]
fn client_that_leaves_while_it_waits_holds_nobody_up() {
    let (mut harness, clients) = commit_at_once(&[900_000; 3]);
    harness.close(clients[1]);
    assert_eq!(finish(&mut harness, &[clients[0], clients[2]]), [0, 1]);
}
