//! Mutants of the rules for `recover` that can be caught with a single directory.

use dq_client::Member;
use dq_raft::log::identity::{self, ClusterId};
use dq_raft::log::recover::analyze;
use dq_raft::log::succession;
use dq_raft::sim_disk::SimDisk;
use dq_raft::testutil::{address, configuration};
use dq_raft::{DataDir, RecoverOptions, Recovered};
use dq_server::internals::plan::{NodeView, objection_to_recovery};
use dq_wire::{Configuration, Role};

use crate::{cases, is_found};

const FORMER: ClusterId = ClusterId([7, 9]);

cases! {
    repeat_shares_its_identity_with_other_logs: RepeatKeepsIdentity => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            let [first, second] = [1, 2].map(|seed| recover(&dir, &[3, 4], seed));
            (!second.succeeds(first)).then(|| "the identity stays".to_owned())
        });
    };
    correction_remains_a_fork: ForkIsPermanent => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            succession::fork_cluster(&dir, &voters(&[33]), 0, &RecoverOptions::default()).unwrap();
            identity::write(dir.disk(), 3).unwrap();
            (!recover(&dir, &[3], 1).has_survivor(&voters(&[3]).servers[0])).then(|| "no survivor".to_owned())
        });
    };
    empty_node_hides_the_leader: EmptyNodeIsTheCluster => |mutant| {
        is_found(mutant, 1, |_| {
            let views = [leader_of(&[1], None), leader_of(&[2, 3], None)];
            objection_to_recovery(None, &voters(&[3]), &views).is_none().then(|| "it is recovered".to_owned())
        });
    };
    repeat_names_a_removed_member: ForgetFirstAttempt => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            let [_, second] = [1, 2].map(|seed| recover(&dir, &[1, 3], seed));
            (!second.has_survivor(&voters(&[3]).servers[0])).then(|| "node 3 is not the survivor".to_owned())
        });
    };
    correction_skips_the_old_members: AskOnlyCurrentMembers => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            recover(&dir, &[3, 44], 1);
            let log = analyze(dir.disk(), &RecoverOptions::default()).unwrap().recovered;
            let asked = succession::affected_addresses(dir.disk(), &log, &voters(&[3, 4])).unwrap();
            (!asked.contains(&address(2))).then(|| "node 2 is not asked".to_owned())
        });
    };
    correction_skips_the_first_attempt: ForgetAttempts => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            recover(&dir, &[3, 4, 5], 1);
            recover(&dir, &[3, 6], 2);
            let log = analyze(dir.disk(), &RecoverOptions::default()).unwrap().recovered;
            let asked = succession::affected_addresses(dir.disk(), &log, &voters(&[3])).unwrap();
            (!asked.contains(&address(5))).then(|| "node 5 is not asked".to_owned())
        });
    };
    left_out_copies_do_not_know_the_survivor: GuessSurvivor => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            recover(&dir, &[4, 5, 6], 1);
            identity::write(dir.disk(), 4).unwrap();
            let log = analyze(dir.disk(), &RecoverOptions::default()).unwrap().recovered;
            let is_refused = succession::doubtful_survivor(dir.disk(), &log, &voters(&[2, 4])).unwrap().is_some();
            (!is_refused).then(|| "node 2 becomes the survivor".to_owned())
        });
    };
    compaction_forgets_the_original: OriginalOnlyInLog => |mutant| {
        is_found(mutant, 1, |_| {
            let dir = directory();
            recover(&dir, &[3], 1);
            let known = succession::earlier_addresses(dir.disk(), &Recovered::default()).unwrap();
            (!known.contains(&address(2))).then(|| "node 2 is forgotten".to_owned())
        });
    };
    saved_copy_outranks_the_recovered_cluster: IgnoreOtherRecovery => |mutant| {
        is_found(mutant, 1, |_| {
            let live = leader_of(&[5, 3], Some(ClusterId::after_recovery(Some(FORMER), 1)));
            let objection = objection_to_recovery(Some(FORMER), &voters(&[3]), &[live]);
            objection.is_none().then(|| "it is recovered".to_owned())
        });
    };
}

fn voters(ids: &[u64]) -> Configuration {
    configuration(&ids.iter().map(|id| (*id, Role::Voter)).collect::<Vec<_>>())
}

/// Returns the directory of node 3 in a cluster of nodes 2 and 3, from which node 1 was removed.
fn directory() -> DataDir<SimDisk> {
    let (dir, options) = (
        DataDir::with_disk(SimDisk::new()).unwrap(),
        RecoverOptions::default(),
    );
    dir.bootstrap(1, &address(1), &options).unwrap();
    dir.force_configuration(&voters(&[2, 3]), &options).unwrap();
    identity::write(dir.disk(), 3).unwrap();
    FORMER.write(dir.disk()).unwrap();
    dir
}

fn recover(dir: &DataDir<SimDisk>, ids: &[u64], seed: u64) -> ClusterId {
    succession::replace_members(dir, &voters(ids), seed << 16, &RecoverOptions::default()).unwrap();
    ClusterId::read(dir.disk()).unwrap().expect("an id")
}

/// Returns the view of the first of these voters, which leads them.
fn leader_of(ids: &[u64], cluster: Option<ClusterId>) -> NodeView {
    let member = |&id| Member {
        id,
        address: address(id),
        role: Role::Voter,
    };
    NodeView {
        address: address(ids[0]),
        members: ids.iter().map(member).collect(),
        cluster,
        leader: ids[0],
        ..NodeView::default()
    }
}
