//! Mutants of membership rules that can be caught with a single node.

use std::collections::BTreeSet;

use dq_client::Member;
use dq_fuzz::harness::{Harness, Setup};
use dq_raft::log::identity::ClusterId;
use dq_raft::testutil::{bootstrapped, configuration, options};
use dq_raft::{ChangeError, ChangeToken, Driver, Effect};
use dq_server::internals::plan::{NodeView, asks_claimant};
use dq_wire::Role;
use dq_wire::raft_rpc::Greeting;

use crate::{cases, is_found};

cases! {
    claimant_overrides_join: JoinClaimant => |mutant| {
        is_found(mutant, 1, |_| asks_claimant_despite_join().then(|| "it asks the other cluster".to_owned()));
    };
    left_out_id_rejected_forever: LeftOutForEver => |mutant| {
        is_found(mutant, 1, |_| (!admits_left_out_id(true)).then(|| "it is refused".to_owned()));
    };
    left_out_node_admitted: AdmitLeftOut => |mutant| {
        is_found(mutant, 1, |_| admits_left_out_id(false).then(|| "it is admitted".to_owned()));
    };
    stuck_promotion_blocks_operator: PromotionLocksOut => |mutant| {
        is_found(mutant, 1, |_| remove_during_promotion().err().map(|error| error.to_string()));
    };
}

/// Returns whether a new node turns to a cluster that lists its address, although the one in `--join` responds. The
/// simulator cannot show this, because its nodes never ask to be added.
fn asks_claimant_despite_join() -> bool {
    let (wanted, claimant) = ("10.0.0.1:9000", "10.0.1.1:9000");
    let view = NodeView {
        address: wanted.to_owned(),
        members: vec![Member {
            id: 1,
            address: wanted.to_owned(),
            role: Role::Voter,
        }],
        ..NodeView::default()
    };
    asks_claimant(claimant, &[wanted], &[view])
}

/// Returns whether a recovered node keeps a Raft stream from an id that the recovery has left out. The sender has joined
/// the recovered cluster since, or names no cluster.
fn admits_left_out_id(has_joined: bool) -> bool {
    let recovered = ClusterId::after_recovery(None, 5);
    let mut harness = Harness::start(Setup::of(0, true));
    harness.machine.identify(Some(recovered), None);
    harness.machine.leave_out(BTreeSet::from([2]));
    let greeting = Greeting {
        cluster: has_joined.then_some(recovered.0),
        to: harness.machine.driver().id(),
        dialled: b"1",
    };
    let mut hello = Vec::new();
    greeting.encode_connect(&mut hello, 2, b"2");
    let stream = harness.connect_peer(2);
    harness.send(stream, &hello);
    harness.settle();
    harness.connections().contains(&stream)
}

/// Removes a silent standby while role management is promoting it.
fn remove_during_promotion() -> Result<ChangeToken, ChangeError> {
    let members = configuration(&[(1, Role::Voter), (2, Role::Standby)]);
    let mut driver = Driver::new(options(1), bootstrapped(&members)).expect("a log");
    driver.start(0);
    let mut effects = Vec::new();
    driver.ready(&mut effects);
    for effect in effects {
        if let Effect::Persist(persist) = effect {
            driver.durable(persist.id);
        }
    }
    driver.assign_preemptibly(1, 2, Role::Voter)?;
    driver.remove(2, 2)
}
