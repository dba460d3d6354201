//! Nodes that stop or transfer leadership while clients write: the number of writes with an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use compat_tests::kit::{Sql, cluster, pool_with, voters, within};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server};
use dq_client::{Outcome, Pool};

/// The outcomes of clients' writes, which all have a number of their own.
#[derive(Debug, Default)]
struct Told {
    done: BTreeSet<i64>,
    not_done: BTreeSet<i64>,
    unknown: BTreeMap<i64, String>,
}

fn pool(servers: &[Server]) -> Pool {
    pool_with(within(20), servers, "stops")
}

/// Writes until it is told to end. The pool repeats writes that were certainly not done.
fn write(pool: &Pool, next: &AtomicI64, ends: &AtomicBool) -> Told {
    let mut told = Told::default();
    while !ends.load(Ordering::Relaxed) {
        let number = next.fetch_add(1, Ordering::Relaxed);
        match pool.execute("INSERT INTO t VALUES (?, zeroblob(50000))", (number,)) {
            Ok(_) => {
                told.done.insert(number);
            }
            Err(error) if error.outcome() == Outcome::Unknown => {
                told.unknown.insert(number, error.to_string());
            }
            Err(_) => {
                told.not_done.insert(number);
            }
        }
    }
    told
}

/// Lets clients write during `act` on the servers, and returns the number of rows with an unknown outcome.
fn doubts(
    servers: &mut [Server],
    writers: usize,
    act: impl FnOnce(&mut [Server], &dyn Fn()),
) -> usize {
    let pools: Vec<Pool> = (0..writers).map(|_| pool(servers)).collect();
    pools[0].run("CREATE TABLE t (number, size)");
    let (next, ends) = (AtomicI64::new(0), AtomicBool::new(false));
    let mut told = Told::default();
    std::thread::scope(|scope| {
        let threads: Vec<_> = pools
            .iter()
            .map(|pool| scope.spawn(|| write(pool, &next, &ends)))
            .collect();
        // Every client has written something.
        let wait = || {
            let until = next.load(Ordering::Relaxed) + 4 * writers as i64;
            while next.load(Ordering::Relaxed) < until {
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        act(servers, &wait);
        wait();
        ends.store(true, Ordering::Relaxed);
        for thread in threads {
            let mut more = thread.join().expect("no panic");
            told.done.append(&mut more.done);
            told.not_done.append(&mut more.not_done);
            told.unknown.append(&mut more.unknown);
        }
    });
    let rows: Vec<i64> = pools[0]
        .query("SELECT number FROM t", (), |row| row.get(0))
        .expect("read");
    let found: BTreeSet<i64> = rows.iter().copied().collect();
    assert_eq!(rows.len(), found.len(), "a write was carried out twice");
    assert!(told.done.is_subset(&found), "an acknowledged write is lost");
    let refused: Vec<_> = told.not_done.intersection(&found).collect();
    assert!(refused.is_empty(), "said to be not done: {refused:?}");
    let mut doubts = 0;
    for (number, error) in &told.unknown {
        let is_done = found.contains(number);
        println!("write {number}, done: {is_done}: {error}");
        doubts += usize::from(is_done);
    }
    println!("{} rows, {doubts} of them in doubt", rows.len());
    doubts
}

#[test]
fn a_lone_node_that_stops_under_load_answers_what_it_commits() {
    needs!(Kind::Ours);
    let mut servers = [Server::start_single(Kind::Ours).expect("starts")];
    let doubts = doubts(&mut servers, 20, |servers, wait| {
        for _ in 0..5 {
            wait();
            servers[0].stop().expect("stops");
            servers[0].start_again().expect("starts again");
        }
    });
    assert_eq!(doubts, 0);
}

#[test]
fn a_leader_that_transfers_under_load_answers_what_it_commits() {
    needs!(Kind::Ours);
    let mut servers = voters(&[Kind::Ours; 3], &Options::default());
    let doubts = doubts(&mut servers, 8, |servers, wait| {
        for round in 0..16 {
            wait();
            let leader = cluster(&*servers).leader().expect("one leads");
            let leader = servers
                .iter_mut()
                .find(|server| server.address() == leader.address)
                .expect("it is one of them");
            if round % 2 == 0 {
                leader.stop().expect("stops");
                leader.start_again().expect("starts again");
            } else {
                cluster(&*servers)
                    .transfer(None)
                    .expect("another one leads");
            }
        }
    });
    assert_eq!(doubts, 0);
}
