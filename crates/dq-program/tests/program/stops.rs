//! Nodes that stop or transfer leadership while clients write: the number of writes with an unknown outcome.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, cluster, joined, leader_of, patient, pool_with, repeat_during, single, start, voters,
    wait_until_current,
};
use dq_client::{Outcome, Pool, Role};

fn pool(servers: &[Server]) -> Pool {
    pool_with(patient(), servers, "stops")
}

/// Lets clients write during `act` on the servers, and returns the number of rows with an unknown outcome.
fn doubts(
    servers: &mut [Server],
    writers: usize,
    act: impl FnOnce(&mut [Server], &dyn Fn()),
) -> usize {
    let pools: Vec<Pool> = (0..writers).map(|_| pool(servers)).collect();
    pools[0].run("CREATE TABLE t (number, size)");
    // Each write has a unique number.
    let next = &AtomicI64::new(0);
    let writes = pools.iter().map(|pool| {
        move || {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let sql = "INSERT INTO t VALUES (?, zeroblob(5000))";
            // A write that succeeds on a closed session has lost its response, and needed its receipt.
            let write = |mut session: dq_client::Connection| {
                session.execute(sql, (number,)).map(|_| session.is_closed())
            };
            (number, pool.get().and_then(write))
        }
    });
    let outcomes = repeat_during(writes, || {
        // Every client has written something.
        let wait = || {
            let until = next.load(Ordering::Relaxed) + 4 * writers as i64;
            while next.load(Ordering::Relaxed) < until {
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        act(servers, &wait);
        wait();
    });
    let rows: Vec<i64> = pools[0].rows("SELECT number FROM t");
    let found: BTreeSet<i64> = rows.iter().copied().collect();
    assert_eq!(rows.len(), found.len(), "a write was executed twice");
    let mut doubts = 0;
    for (number, result) in outcomes {
        let is_done = found.contains(&number);
        match result {
            Ok(was_in_doubt) => {
                assert!(is_done, "an acknowledged write is lost");
                doubts += usize::from(was_in_doubt);
            }
            Err(error) if error.outcome() == Outcome::Unknown => {
                println!("write {number}, done: {is_done}: {error}");
                doubts += usize::from(is_done);
            }
            Err(_) => assert!(!is_done, "said to be not done: {number}"),
        }
    }
    println!("{} rows, {doubts} of them in doubt", rows.len());
    doubts
}

#[test]
fn shutdown_under_load_acknowledges_committed_writes() {
    let mut servers = [single(&[])];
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
fn transfer_under_load_acknowledges_committed_writes() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::default());
    let doubts = doubts(&mut servers, 8, |servers, wait| {
        for round in 0..16 {
            wait();
            let leader = &mut servers[leader_of(servers)];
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

/// Stops a node, and checks that it has left three voters besides itself.
fn stop_without_a_vote(servers: &mut [Server], at: usize) {
    servers[at].stop().expect("stops");
    let mut voters = cluster(&*servers).members().expect("there is a leader");
    voters.retain(|member| member.role == Role::Voter);
    let has_vote = voters.iter().any(|member| member.id == servers[at].id());
    assert!(voters.len() == 3 && !has_vote, "{voters:?}");
}

#[test]
fn rolling_restart_under_load_keeps_all_votes_on_running_nodes() {
    let mut servers = joined((1..=5).map(Options::stock));
    let doubts = doubts(&mut servers, 2, |servers, wait| {
        for at in 0..servers.len() {
            servers.iter().for_each(wait_until_current);
            stop_without_a_vote(servers, at);
            wait();
            servers[at].start_again().expect("starts again");
        }
    });
    assert_eq!(doubts, 0);
    // A client that knows a single node still finds the leader, whatever role that node has now.
    for server in servers.chunks(1) {
        pool(server).run("DELETE FROM t");
    }
}

#[test]
fn rolling_replacement_keeps_the_majority() {
    let mut servers = joined((1..=3).map(Options::stock));
    pool(&servers).run("CREATE TABLE t AS SELECT 1 AS a");
    for (old, id) in [(1, 4), (0, 5), (2, 6)] {
        let options = Options::stock(id).with(&["--join", servers[2].address()]);
        servers.push(start(Kind::Dq, options));
        wait_until_current(&servers[servers.len() - 1]);
        stop_without_a_vote(&mut servers, old);
    }
    let pool = pool(&servers[3..]);
    pool.run("INSERT INTO t VALUES (2)");
    assert_eq!(pool.number("SELECT sum(a) FROM t"), 3);
}

#[test]
fn restart_leaves_the_vote_of_a_pair_in_place() {
    let mut servers = joined((1..=2).map(Options::stock));
    servers.iter().for_each(wait_until_current);
    servers[0].stop().expect("stops");
    servers[0].start_again().expect("starts again");
    let members = cluster(&servers).members().expect("there is a leader");
    let roles = Vec::from_iter(members.iter().map(|member| member.role));
    assert_eq!(roles, [Role::Voter, Role::Standby]);
    servers[1].stop().expect("stops");
    pool(&servers[..1]).run("CREATE TABLE t (a)");
}

#[test]
fn restart_gives_no_vote_to_a_heavier_standby() {
    let heavy = Options::stock(4).with(&["--weight", "100"]);
    let mut servers = joined((1..=3).map(Options::stock).chain([heavy]));
    servers.iter().for_each(wait_until_current);
    // A node that was away for long would be replaced anyway, so only the handover itself is examined.
    servers[0].stop().expect("stops");
    let logs = String::from_iter(servers.iter().map(Server::log));
    assert!(!logs.contains("a voter is stopping"), "{logs}");
}
