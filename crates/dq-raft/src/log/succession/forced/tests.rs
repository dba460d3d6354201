use dq_wire::Role;

use super::*;
use crate::log::generation::Generation;
use crate::log::succession::{end, left_out, set_end};
use crate::sim_disk::{Fault, Loss, SimDisk};
use crate::testutil::{address, configuration};
use crate::types::LogEntry;

const FORMER: ClusterId = ClusterId([0x6471_0000_0000_0007, 9]);

fn voters(ids: &[u64]) -> Configuration {
    configuration(&ids.iter().map(|id| (*id, Role::Voter)).collect::<Vec<_>>())
}

/// Returns node 3 alone, at an address that no member has had.
fn relocated(address: &str) -> Configuration {
    let mut members = voters(&[3]);
    address.clone_into(&mut members.servers[0].address);
    members
}

/// The directory of node 3 in a cluster of nodes 2 and 3, from which node 1 was removed.
struct Directory(DataDir<SimDisk>);

impl Directory {
    fn new() -> Directory {
        let dir = Directory(DataDir::with_disk(SimDisk::new()).unwrap());
        let options = RecoverOptions::default();
        dir.0.bootstrap(1, &address(1), &options).unwrap();
        dir.run_as(&voters(&[2, 3]));
        FORMER.write(dir.0.disk()).unwrap();
        dir
    }

    /// Leaves the directory as node 3 does after an ordinary membership change.
    fn run_as(&self, members: &Configuration) {
        let options = RecoverOptions::default();
        self.0.force_configuration(members, &options).unwrap();
        identity::write(self.0.disk(), 3).unwrap();
    }

    fn recovered(&self) -> Recovered {
        let analysis = analyze(self.0.disk(), &RecoverOptions::default());
        analysis.unwrap().recovered
    }

    fn cluster(&self) -> ClusterId {
        ClusterId::read(self.0.disk()).unwrap().expect("an id")
    }

    /// Recovers the directory with random bits that differ from run to run.
    fn recover(&self, members: &Configuration) -> ClusterId {
        let random = self.recovered().last_entry().0 << 16;
        replace_members(&self.0, members, random, &RecoverOptions::default()).unwrap();
        self.cluster()
    }

    fn start_at(&self, address: &str) {
        let recovered = self.recovered();
        let members = identity::configuration(&recovered).unwrap();
        update_survivor(self.0.disk(), &members, recovered.last_entry().0, address).unwrap();
    }

    fn survivor(&self) -> Option<u64> {
        let mut all = voters(&[1, 2, 3, 4]).servers.into_iter();
        all.find(|server| self.cluster().has_survivor(server))
            .map(|server| server.id)
    }

    fn affects(&self, members: &Configuration, id: u64) -> bool {
        let affected = affected_addresses(self.0.disk(), &self.recovered(), members);
        affected.unwrap().contains(&address(id))
    }
}

#[test]
fn recovery_records_left_out_members_and_new_id() {
    let disk = SimDisk::new();
    let dir = DataDir::with_disk(disk.clone()).unwrap();
    let options = RecoverOptions::default();
    dir.bootstrap(1, &address(1), &options).unwrap();
    let recover = |ids: &[u64], random| {
        let voters: Vec<_> = ids.iter().map(|id| (*id, Role::Voter)).collect();
        replace_members(&dir, &configuration(&voters), random, &options).unwrap();
        let cluster = ClusterId::read(&disk)
            .unwrap()
            .expect("a recovery assigns an id");
        (left_out(&disk).unwrap(), cluster)
    };
    set_end(&disk, "any reason").unwrap();
    let (out, first) = recover(&[1, 2, 3], 1 << 20);
    assert_eq!(out, BTreeSet::new());
    assert_eq!(end(&disk), Ok(None));
    let (out, second) = recover(&[1], 2 << 20);
    assert_eq!(out, BTreeSet::from([2, 3]));
    assert!(second.succeeds(first));
    let (out, third) = recover(&[1, 3], 3 << 20);
    assert_eq!(out, BTreeSet::from([2]), "earlier releases would refuse 3");
    let lost = left_out_members(&disk).unwrap().addresses;
    assert_eq!(lost, BTreeSet::from([2, 3].map(|id| (id, address(id)))));
    assert!(third.succeeds(first) && third.succeeds(second));
}

#[test]
fn member_that_gets_a_new_address_is_left_out_at_its_old_one() {
    let (dir, mut members) = (Directory::new(), voters(&[2, 3]));
    members.servers[0].address.push('0');
    dir.recover(&members);
    let left_out = left_out_members(dir.0.disk()).unwrap();
    assert!(left_out.contains(2, &address(2)));
    assert!(!left_out.contains(2, &members.servers[0].address));
    assert!(!left_out.contains(2, &address(9)), "it may move again");
    assert!(!left_out.contains(3, &address(3)));
}

#[test]
fn every_recovery_starts_a_later_generation() {
    let dir = Directory::new();
    let (mut previous, before) = (Generation::FIRST, dir.recovered().last_entry());
    for _ in 0..3 {
        dir.recover(&voters(&[2, 3]));
        let recovered = dir.recovered();
        let (index, last_term) = recovered.last_entry();
        assert_eq!((recovered.term, recovered.vote), (last_term, 0));
        assert!(Generation::of(last_term) > previous);
        previous = Generation::of(last_term);
        let analysis = analyze(dir.0.disk(), &RecoverOptions::default()).unwrap();
        assert_eq!(analysis.comparable_last_entry(), (index, before.1));
    }
}

#[test]
fn membership_change_in_a_stray_generation_counts_as_the_last_entry() {
    let dir = Directory::new();
    let mut analysis = analyze(dir.0.disk(), &RecoverOptions::default()).unwrap();
    let (index, term) = (analysis.last_entry().0 + 1, 9 * generation::TERMS + 2);
    let by_leader = LogEntry::change(index, term, &voters(&[3, 4]));
    analysis.recovered.entries.push(by_leader);
    assert_eq!(analysis.comparable_last_entry(), (index, term));
}

#[test]
fn membership_change_after_a_recovery_by_c_dqlite_counts_as_the_last_entry() {
    let dir = Directory::new();
    dir.recover(&voters(&[3]));
    let mut analysis = analyze(dir.0.disk(), &RecoverOptions::default()).unwrap();
    let (index, term) = analysis.last_entry();
    let by_c_dqlite = LogEntry::change(index + 1, 1, &voters(&[3]));
    let by_leader = LogEntry::change(index + 2, term, &voters(&[3, 4]));
    analysis.recovered.entries.extend([by_c_dqlite, by_leader]);
    assert_eq!(analysis.comparable_last_entry(), (index + 2, term));
}

#[test]
fn repeated_recovery_gets_a_newer_id_with_the_same_survivor() {
    let dir = Directory::new();
    let mut previous = FORMER;
    for ids in [[1, 2, 3], [1, 2, 3], [3, 2, 1]] {
        let cluster = dir.recover(&voters(&ids));
        assert!(cluster.succeeds(previous));
        assert_eq!(dir.survivor(), Some(3));
        previous = cluster;
    }
}

#[test]
fn copy_that_missed_the_first_election_is_its_own_survivor() {
    for has_started in [false, true] {
        let dir = Directory::new();
        dir.recover(&voters(&[3, 4, 5]));
        if has_started {
            identity::write(dir.0.disk(), 4).unwrap();
        }
        dir.recover(&voters(&[1, 4]));
        assert_eq!(dir.survivor(), Some(4));
    }
}

#[test]
fn correction_affects_the_old_cluster_and_every_attempt_whoever_has_started() {
    for owner in [None, Some(3), Some(4)] {
        let (dir, alone) = (Directory::new(), relocated("elsewhere"));
        dir.recover(&voters(&[3, 4, 5]));
        for _ in 0..3 {
            if let Some(id) = owner {
                identity::write(dir.0.disk(), id).unwrap();
            }
            assert!(
                dir.affects(&alone, 2) && dir.affects(&alone, 5),
                "{owner:?}"
            );
            dir.recover(&alone);
        }
    }
}

#[test]
fn survivor_is_doubtful_if_an_attempt_knows_only_other_members() {
    let moved_with = |others: &[u64]| {
        let mut members = voters(others);
        members.servers.extend(relocated("elsewhere").servers);
        members
    };
    let dir = Directory::new();
    let doubtful = |members: Configuration| {
        let found = doubtful_survivor(dir.0.disk(), &dir.recovered(), &members);
        found.unwrap().map(|member| member.id)
    };
    assert_eq!(doubtful(moved_with(&[2])), None, "a first recovery");
    dir.recover(&moved_with(&[4, 5]));
    assert_eq!(doubtful(moved_with(&[2])), Some(2));
    assert_eq!(doubtful(voters(&[2, 5])), Some(2));
    assert_eq!(doubtful(moved_with(&[6])), None);
    assert_eq!(doubtful(voters(&[3, 4, 5])), Some(3), "4 and 5 can lead");
    assert_eq!(doubtful(voters(&[2, 3])), None, "the attempt knows neither");
    dir.recover(&moved_with(&[2]));
    assert_eq!(dir.survivor(), Some(2));
    assert_eq!(
        doubtful(moved_with(&[2])),
        Some(2),
        "the first attempt stays"
    );
}

#[test]
fn survivor_is_a_member_that_every_attempt_knows() {
    let dir = Directory::new();
    dir.recover(&voters(&[2, 3, 4]));
    dir.recover(&voters(&[2, 4]));
    let members = voters(&[3, 4, 2]);
    let doubtful = doubtful_survivor(dir.0.disk(), &dir.recovered(), &members);
    assert_eq!(doubtful, Ok(None));
    dir.recover(&members);
    assert_eq!(dir.survivor(), Some(2));
}

#[test]
fn move_keeps_a_survivor_that_copies_know() {
    let (dir, alone) = (Directory::new(), relocated("elsewhere"));
    let mut members = voters(&[4, 5]);
    members.servers.extend(alone.servers.clone());
    dir.recover(&members);
    dir.recover(&alone);
    dir.run_as(&alone);
    dir.start_at(&address(3));
    assert!(dir.cluster().has_survivor(&alone.servers[0]));
}

#[test]
fn moving_to_the_address_of_an_abandoned_attempt_keeps_the_survivor() {
    let (dir, alone) = (Directory::new(), voters(&[3]));
    dir.recover(&relocated("elsewhere"));
    dir.recover(&alone);
    dir.run_as(&alone);
    dir.start_at("elsewhere");
    assert_eq!(dir.survivor(), Some(3));
}

#[test]
fn copy_that_missed_the_first_election_survives_once_it_moves_back() {
    let (dir, mut alone) = (Directory::new(), relocated("elsewhere"));
    alone.servers[0].id = 4;
    dir.recover(&voters(&[3, 4, 5]));
    dir.recover(&alone);
    dir.run_as(&alone);
    dir.start_at(&address(4));
    assert_eq!(dir.survivor(), Some(4));
}

#[test]
fn interrupted_recovery_is_completed_by_repeating_it() {
    let (members, options) = (voters(&[1, 3]), RecoverOptions::default());
    let mut failures = 0;
    for step in 0.. {
        let disk = Directory::new().0.disk().clone();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        disk.fail(disk.operations() + step, Fault::PowerCut);
        if replace_members(&dir, &members, 0, &options).is_ok() {
            break;
        }
        failures += 1;
        drop(dir);
        disk.power_cut(Loss::Everything);
        let dir = Directory(DataDir::with_disk(disk).unwrap());
        assert!(dir.affects(&members, 2), "step {step}");
        assert!(dir.recover(&members).succeeds(FORMER), "step {step}");
        assert_eq!(dir.survivor(), Some(3), "step {step}");
    }
    assert!(failures > 10);
}

#[test]
fn corrected_recovery_supersedes_the_first_and_still_knows_the_old_cluster() {
    let wanted = voters(&[1, 3, 4]);
    for typo in 0..3 {
        let dir = Directory::new();
        let mut mistyped = wanted.clone();
        mistyped.servers[typo].address.push('0');
        let first = dir.recover(&mistyped);
        // The typo is noticed when the node finds no leader.
        identity::write(dir.0.disk(), 3).unwrap();
        assert!(dir.affects(&wanted, 2));
        assert!(dir.recover(&wanted).succeeds(first));
        assert_eq!(dir.survivor(), Some(3));
    }
}

#[test]
fn survivor_is_a_kept_member_if_the_owner_has_moved() {
    let (dir, mut members) = (Directory::new(), relocated("elsewhere"));
    members.servers.extend(voters(&[1, 2]).servers);
    for _ in 0..3 {
        dir.recover(&members);
        assert_eq!(dir.survivor(), Some(2));
    }
}

#[test]
fn recovery_of_a_recovered_cluster_leaves_former_members_alone() {
    let (dir, alone) = (Directory::new(), voters(&[3]));
    assert!(!dir.affects(&voters(&[1, 3]), 1));
    let first = dir.recover(&alone);
    dir.run_as(&alone);
    assert!(!dir.affects(&alone, 2));
    assert!(dir.recover(&alone).succeeds(first));
    assert_eq!(dir.survivor(), Some(3));
}

#[test]
fn test_cluster_remembers_the_original_through_later_recoveries() {
    let dir = Directory::new();
    for members in ["here", "there"].map(relocated) {
        dir.recover(&members);
        dir.run_as(&members);
    }
    assert!(dir.affects(&voters(&[3]), 2));
    // The log may have been compacted.
    let earlier = earlier_addresses(dir.0.disk(), &Recovered::default()).unwrap();
    assert!(earlier.contains(&address(2)));
}

#[test]
fn log_stands_in_for_the_record_after_a_recovery_by_an_earlier_release() {
    let dir = Directory::new();
    dir.recover(&relocated("elsewhere"));
    disk::replace(dir.0.disk(), LEFT_OUT_FILE, b"2\n").unwrap();
    assert!(dir.affects(&voters(&[3]), 2));
}

#[test]
fn fork_names_no_survivor_while_it_stays_where_it_is() {
    let (dir, alone) = (Directory::new(), voters(&[3]));
    fork_cluster(&dir.0, &alone, 0, &RecoverOptions::default()).unwrap();
    dir.start_at(&address(3));
    assert_eq!(dir.survivor(), None);
    dir.run_as(&alone);
    dir.recover(&alone);
    assert_eq!(dir.survivor(), None);
}

#[test]
fn fork_that_has_not_run_does_not_affect_the_next_recovery() {
    let (dir, alone) = (Directory::new(), voters(&[3]));
    dir.run_as(&alone);
    fork_cluster(
        &dir.0,
        &relocated("elsewhere"),
        0,
        &RecoverOptions::default(),
    )
    .unwrap();
    dir.recover(&alone);
    assert_eq!(dir.survivor(), Some(3));
}

#[test]
fn fork_that_has_run_can_be_corrected_to_a_successor() {
    let (dir, mistyped) = (Directory::new(), relocated("mistyped"));
    fork_cluster(&dir.0, &mistyped, 0, &RecoverOptions::default()).unwrap();
    dir.run_as(&mistyped);
    assert!(dir.affects(&voters(&[3]), 2));
    dir.recover(&voters(&[3]));
    assert_eq!(dir.survivor(), Some(3));
}

#[test]
fn node_that_is_alone_survives_once_it_runs_at_its_old_address() {
    for given in [voters(&[3]), relocated("mistyped")] {
        for has_led_elsewhere in [false, true] {
            let dir = Directory::new();
            dir.recover(&given);
            dir.recover(&relocated("elsewhere"));
            dir.recover(&given);
            dir.start_at("elsewhere");
            assert_eq!(dir.survivor(), None);
            if has_led_elsewhere {
                dir.run_as(&relocated("elsewhere"));
            }
            dir.start_at(&address(3));
            assert_eq!(dir.survivor(), Some(3));
            dir.run_as(&voters(&[3]));
            dir.start_at("elsewhere");
            assert_eq!(dir.survivor(), Some(3), "a later move changes nothing");
        }
    }
}
