//! Nodes without a leader: their logs name the reason, and what is missing.

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{self, TIMEOUT, kill_all, voters, wait_for, wait_for_log};

#[test]
fn node_without_quorum_logs_the_missing_voters() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    kill_all(&mut servers[1..]);
    let (second, third) = (servers[1].address(), servers[2].address());
    let want = format!(
        "no leader: 2 of 3 voters are needed; node 2 at {second} and node 3 at {third} do not respond"
    );
    wait_for_log(TIMEOUT, &servers[0], &want);
    servers[1].start_again().expect("starts");
    wait_for(TIMEOUT, "there is a leader", || {
        let leader = servers[0].probe_leader();
        leader.is_ok_and(|address| !address.is_empty())
    });
}

#[test]
fn removed_node_logs_its_removal() {
    let servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    testutil::cluster(&servers[..2]).remove(3).expect("removed");
    let want = "removed from its cluster: node 1 at ";
    wait_for_log(TIMEOUT, &servers[2], want);
}

#[test]
fn unjoined_node_logs_that_it_was_never_added() {
    let server = testutil::start_as(2, &Options::default());
    wait_for_log(TIMEOUT, &server, "no cluster yet: waiting to be added");
}
