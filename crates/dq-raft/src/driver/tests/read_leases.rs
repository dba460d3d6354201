//! Read leases, on a few drivers with the default timeouts, instant disks and a network that takes 1 ms each way.

use std::collections::{BTreeMap, BTreeSet};

use dq_wire::{Configuration, Role};

use super::bench::Bench;
use crate::driver::{Driver, Options, RaftRole, ReadMode, ReadOptions};
use crate::message::Message;
use crate::testing::testutil::*;

struct Cluster {
    nodes: BTreeMap<u64, Bench>,
    now: u64,
    /// The time of arrival, the sender and the receiver of each message.
    wire: Vec<(u64, u64, u64, Message)>,
    /// Nodes whose messages are lost, in both directions.
    cut: BTreeSet<u64>,
    /// A node that does not run, and whose clock has stopped.
    frozen: u64,
    /// A node that is 10 ms away.
    far: u64,
    readers: Vec<u64>,
    lease_messages: usize,
}

impl Cluster {
    /// Returns a cluster that node 1 leads, after these members have read for a while.
    fn of(servers: &Configuration, mode: ReadMode, readers: &[u64]) -> Cluster {
        let node = |id| {
            let options = Options {
                election_timeout_ms: 3000,
                heartbeat_ms: 500,
                ..options(id)
            };
            let reads = ReadOptions {
                mode,
                ..ReadOptions::default()
            };
            let driver = Driver::new(options, bootstrapped(servers)).expect("valid");
            let driver = driver.with_reads(reads).with_failure_detector();
            (id, Bench::of(driver.with_read_leases()))
        };
        let mut cluster = Cluster {
            nodes: servers.servers.iter().map(|it| node(it.id)).collect(),
            now: 0,
            wire: Vec::new(),
            cut: BTreeSet::new(),
            frozen: 0,
            far: 0,
            readers: readers.to_vec(),
            lease_messages: 0,
        };
        if !cluster.driver(1).is_sole_voter() {
            cluster.node(1).input(|driver, _| {
                driver.campaign();
                driver.drain();
            });
        }
        cluster.pass(1000);
        assert_eq!(cluster.driver(1).role(), RaftRole::Leader);
        cluster
    }

    fn three(readers: &[u64]) -> Cluster {
        Cluster::of(&voters(3), ReadMode::Lease, readers)
    }

    fn node(&mut self, id: u64) -> &mut Bench {
        self.nodes.get_mut(&id).expect("a member")
    }

    fn driver(&self, id: u64) -> &Driver {
        &self.nodes[&id].driver
    }

    fn holds_lease(&self, id: u64) -> bool {
        self.nodes[&id].now < self.driver(id).read_lease_until()
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now += 1;
            let due = |it: &mut (u64, _, u64, _)| it.0 <= self.now && it.2 != self.frozen;
            let mut arrived = Vec::from_iter(self.wire.extract_if(.., due));
            for (id, node) in self.nodes.iter_mut().filter(|(id, _)| **id != self.frozen) {
                node.now += 1;
                for (_, from, _, message) in arrived.extract_if(.., |it| it.2 == *id) {
                    node.receive(from, message);
                }
                if self.readers.contains(id) {
                    node.input(Driver::want_read_lease);
                }
                if node.driver.deadline() <= node.now {
                    node.input(Driver::tick);
                }
                node.durable();
                if let Some(bound) = node.driver.lease_bound_wanted() {
                    node.driver.set_lease_bound(bound);
                }
                for (to, message) in node.sent() {
                    self.lease_messages += usize::from(matches!(message, Message::ReadLease(_)));
                    let delay = if [*id, to].contains(&self.far) { 5 } else { 1 };
                    if !self.cut.contains(id) && !self.cut.contains(&to) {
                        self.wire.push((self.now + delay, *id, to, message));
                    }
                }
            }
            let committed = self.nodes.values().map(|it| it.driver.commit_index()).max();
            for id in self.nodes.keys().filter(|id| **id != self.frozen) {
                let has_all = Some(self.driver(*id).last_index()) >= committed;
                assert!(
                    has_all || !self.holds_lease(*id),
                    "node {id} lacks an entry"
                );
            }
        }
    }

    /// Returns how long it takes until `is_done`.
    #[track_caller]
    fn time(&mut self, is_done: impl Fn(&Cluster) -> bool) -> u64 {
        let began = self.now;
        while !is_done(self) {
            assert!(self.now < began + 5000, "it does not happen");
            self.pass(1);
        }
        self.now - began
    }

    /// Returns how long a write through node 1 takes.
    fn write(&mut self) -> u64 {
        let index = self.node(1).propose(1);
        self.time(|it| it.driver(1).commit_index() >= index)
    }
}

#[test]
fn only_members_that_read_hold_leases_and_without_gaps() {
    let mut cluster = Cluster::three(&[2]);
    for _ in 0..300 {
        assert_eq!(cluster.write(), 3);
        assert!(cluster.holds_lease(2) && !cluster.holds_lease(3));
        let left = cluster.driver(2).read_lease_until() - cluster.nodes[&2].now;
        assert!(left <= 100, "{left} ms leave less than the margin");
    }
    cluster.readers.clear();
    cluster.pass(2100);
    cluster.lease_messages = 0;
    cluster.cut.insert(2);
    assert_eq!(cluster.write(), 3);
    cluster.pass(1000);
    assert!(cluster.lease_messages <= 4, "only clocks are compared");
}

#[test]
fn quorum_mode_sends_no_lease_message() {
    let cluster = Cluster::of(&voters(3), ReadMode::Quorum, &[1, 2, 3]);
    assert_eq!(cluster.lease_messages, 0);
}

#[test]
fn lost_holder_pauses_writes_once_even_if_its_connections_are_refused() {
    let mut cluster = Cluster::three(&[2]);
    cluster.cut.insert(2);
    cluster.node(1).input(|driver, now| {
        driver.stream_closed(now, 2);
        driver.unreachable(2);
        driver.dial_failed(2);
    });
    let pause = cluster.write();
    assert!((450..=500).contains(&pause), "{pause} ms");
    assert_eq!(cluster.driver(1).commits_held_ms(), pause - 3);
    assert_eq!(cluster.write(), 3);
}

#[test]
fn holder_that_stops_gives_its_lease_up() {
    let mut cluster = Cluster::three(&[2]);
    (cluster.node(2)).input(|driver, _| driver.give_up_read_leases());
    assert!(!cluster.holds_lease(2));
    cluster.pass(1);
    cluster.cut.insert(2);
    assert_eq!(cluster.write(), 3);
}

#[test]
fn far_holder_loses_its_lease_until_it_is_near_again() {
    let mut cluster = Cluster::three(&[2, 3]);
    cluster.far = 3;
    let times = Vec::from_iter((0..500).map(|_| cluster.write()));
    assert!(times[0] > 10 && times[20..].iter().all(|ms| *ms == 3));
    assert!(cluster.holds_lease(2) && !cluster.holds_lease(3));
    cluster.far = 0;
    (0..50).for_each(|_| _ = cluster.write());
    assert!(cluster.holds_lease(3));
}

#[test]
fn no_leader_is_elected_while_a_lease_of_the_last_one_runs() {
    let mut cluster = Cluster::of(&voters(5), ReadMode::Lease, &[2]);
    let term = cluster.driver(1).term();
    cluster.cut.extend([1, 2]);
    // A message that is still on its way would show that the leader is alive.
    cluster.pass(2);
    let end = cluster.driver(1).read_leases_end() - cluster.nodes[&1].now;
    for id in 3..=5 {
        cluster.node(id).input(|driver, now| {
            driver.stream_closed(now, 1);
            driver.dial_failed(1);
        });
    }
    let took = cluster.time(|it| (3..=5).any(|id| it.driver(id).term() > term));
    assert!((end..600).contains(&took), "{took} ms, not {end}");
}

#[test]
fn leader_keeps_its_own_promise_after_it_has_stepped_down() {
    let mut cluster = Cluster::three(&[2]);
    let end = cluster.driver(1).read_leases_end();
    cluster.node(1).input(Driver::step_down);
    assert_eq!(cluster.driver(1).granted_until(), end);
    assert_eq!(cluster.driver(1).lease_bound(), 500, "and after a crash");
}

#[test]
fn transfer_recalls_the_leases_or_waits_for_them() {
    for (cut, expected) in [(None, 0..20), (Some(3), 450..520)] {
        let mut cluster = Cluster::three(&[2, 3]);
        cluster.cut.extend(cut);
        cluster.node(1).begin(|it, now| it.transfer(now, 2));
        let took = cluster.time(|it| it.driver(2).role() == RaftRole::Leader);
        assert!(expected.contains(&took), "{took} ms");
    }
}

#[test]
fn configuration_ends_a_lease_and_the_next_grant_renews_it() {
    let mut cluster = Cluster::three(&[2]);
    cluster.node(1).begin(|it, now| it.add(now, 9, "9"));
    cluster.time(|it| it.driver(2).configuration().servers.len() == 4);
    assert!(!cluster.holds_lease(2));
    assert!(cluster.time(|it| it.holds_lease(2)) < 50);
}

#[test]
fn sole_voter_waits_for_its_standby() {
    let mut servers = voters(2);
    servers.servers[1].role = Role::Standby;
    let mut cluster = Cluster::of(&servers, ReadMode::Lease, &[2]);
    assert!(cluster.holds_lease(2));
    assert_eq!((cluster.write(), cluster.driver(1).lease_bound()), (3, 500));
    cluster.cut.insert(2);
    assert!(cluster.write() > 450);
    cluster.pass(2100);
    assert_eq!((cluster.write(), cluster.driver(1).lease_bound()), (1, 0));
}

#[test]
fn member_whose_clock_has_stopped_notices_and_uses_no_lease() {
    for (frozen, ms) in [(2, 120), (2, 2500), (1, 120), (1, 2500)] {
        let mut cluster = Cluster::three(&[1, 2, 3]);
        cluster.frozen = frozen;
        cluster.pass(ms);
        cluster.frozen = 0;
        cluster.pass(300);
        for id in 1..=3 {
            let driver = cluster.driver(id);
            let has_lease = cluster.holds_lease(id) || driver.confirmed_until() > 0;
            let found = (driver.has_clock_stopped(), has_lease);
            // Only a leader that trusts its clock grants leases.
            let is_granted = id != frozen && (frozen, ms) != (1, 120);
            assert_eq!(found, (id == frozen, is_granted), "{id} {frozen} {ms}");
        }
    }
}

#[test]
fn leader_notices_its_stopped_clock_although_no_follower_reads() {
    let mut cluster = Cluster::three(&[]);
    cluster.pass(15_000);
    cluster.frozen = 1;
    cluster.pass(1000);
    cluster.frozen = 0;
    cluster.pass(2000);
    assert!((1..=3).all(|id| cluster.driver(id).has_clock_stopped() == (id == 1)));
}

#[test]
fn delays_are_not_taken_for_a_stopped_clock() {
    let mut cluster = Cluster::three(&[2]);
    cluster.frozen = 2;
    cluster.pass(300);
    cluster.node(2).now += 300;
    cluster.frozen = 0;
    cluster.pass(300);
    assert!((1..=3).all(|id| !cluster.driver(id).has_clock_stopped()));
    assert!(cluster.holds_lease(2));
}
