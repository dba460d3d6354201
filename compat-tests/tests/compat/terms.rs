//! A single Raft message with an extreme term, from a non-member or in a member's name. The cluster must still accept
//! writes, even after all nodes restart, and new nodes must be able to join.

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    self, TIMEOUT, add_voters, kill_all, retry, start_all, store, voters, within,
};
use dq_blackbox::wire::Wire;
use dq_client::{Cluster, Config};
use dq_wire::raft_rpc::{self, Message, RequestVote};

const C: Kind = Kind::C;
const DQ: Kind = Kind::Dq;

/// An id that no node has.
const STRANGER: u64 = 99;

/// Starts a node of dq, which becomes a voter.
fn join(servers: &mut Vec<Server>) {
    let long_timeout = Config::new().request_timeout(Some(TIMEOUT));
    let cluster = Cluster::new(long_timeout, store(&*servers));
    servers.push(testutil::start(DQ, Options::quick(4)));
    add_voters(&cluster, &servers[servers.len() - 1..]);
}

fn cluster(kinds: &[Kind]) -> Vec<Server> {
    let servers = voters(kinds, &Options::quick(1));
    writes(&servers, "at first");
    servers
}

/// Waits until a transaction succeeds.
fn writes(servers: &[Server], when: &str) {
    retry(TIMEOUT, || {
        let pool = within(5).connect(store(servers), "terms");
        let done = pool.and_then(|pool| {
            pool.execute("CREATE TABLE IF NOT EXISTS t (a)", ())?;
            pool.execute("INSERT INTO t VALUES (1)", ())
        });
        done.map_err(|error| (when, error, servers[0].log()))
    });
}

fn restart(servers: &mut [Server]) {
    kill_all(servers);
    start_all(servers);
}

/// Asks a node to vote in this term, although it has a leader.
fn ask_for_vote(server: &Server, from: u64, term: u64) {
    let mut bytes = Vec::new();
    raft_rpc::encode_connect(&mut bytes, from, b"127.0.0.1:1");
    let request = Message::RequestVote(RequestVote {
        term,
        candidate_id: from,
        last_log_index: 1 << 20,
        last_log_term: 1,
        disrupt_leader: true,
        pre_vote: false,
    });
    request.encode(0, &mut bytes).expect("small enough");
    let mut wire = Wire::connect(server).expect("connects");
    wire.send(&bytes).expect("sent");
    wire.end_sending().expect("sent");
    // The node has read the message when it closes.
    assert!(wire.is_hung_up(), "it closes after the sender");
}

#[test]
fn vote_request_with_any_term_leaves_the_cluster_available() {
    needs!(DQ);
    let mut servers = cluster(&[DQ; 3]);
    for from in [STRANGER, 3] {
        for term in [(1 << 62) - 1, u64::MAX >> 1, u64::MAX - 1, u64::MAX] {
            ask_for_vote(&servers[0], from, term);
            ask_for_vote(&servers[1], from, term);
            writes(&servers, &format!("after term {term} of node {from}"));
        }
        restart(&mut servers);
        writes(&servers, &format!("after a restart, node {from}"));
    }
    join(&mut servers);
    writes(&servers, "after a node has joined");
}

/// C dqlite adopts the term of a non-member's message; dq has to follow it there.
fn follows_c_dqlite(kinds: &[Kind]) {
    needs!(kinds);
    let mut servers = cluster(kinds);
    let c_nodes = servers.iter().filter(|server| server.kind() == C);
    for server in c_nodes {
        ask_for_vote(server, STRANGER, (1 << 62) - 1);
    }
    writes(&servers, "after the message");
    restart(&mut servers);
    writes(&servers, "after a restart");
    // Both nodes of dq are needed for a majority.
    join(&mut servers);
    servers[0].kill().expect("it can be killed");
    writes(&servers[1..], "without the first node");
}

#[test]
fn dq_follows_one_node_of_c_dqlite_to_a_far_term() {
    follows_c_dqlite(&[C, DQ, DQ]);
}

#[test]
fn dq_follows_two_nodes_of_c_dqlite_to_a_far_term() {
    follows_c_dqlite(&[C, C, DQ]);
}
