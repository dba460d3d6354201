use dq_wire::Role;

use super::*;
use crate::log::generation::Generation;
use crate::log::succession::{end, set_end};
use crate::testing::sim_disk::{Fault, Loss, SimDisk};
use crate::testing::testutil::{address, configuration};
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

    fn affects(&self, members: &Configuration, id: u64) -> bool {
        let affected = affected_addresses(self.0.disk(), &self.recovered(), members);
        affected.unwrap().contains(&address(id))
    }
}

#[test]
fn recovery_removes_the_markers_of_the_former_cluster() {
    let dir = Directory::new();
    let disk = dir.0.disk();
    set_end(disk, "any reason").unwrap();
    dir.recover(&voters(&[3]));
    assert_eq!(end(disk), Ok(None));
}

#[test]
fn recovery_gives_an_id_to_a_cluster_without_one() {
    let dir = Directory::new();
    disk::remove_durably(dir.0.disk(), identity::CLUSTER_FILE).unwrap();
    let first = dir.recover(&voters(&[3]));
    assert!(first.is_first_after_recovery());
    assert!(dir.recover(&voters(&[3])).succeeds(first));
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
fn repeated_recovery_gets_a_newer_id() {
    let dir = Directory::new();
    let mut previous = FORMER;
    for ids in [[1, 2, 3], [1, 2, 3], [3, 2, 1]] {
        let cluster = dir.recover(&voters(&ids));
        assert!(cluster.succeeds(previous));
        previous = cluster;
    }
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
        assert!(dir.recover(&members).succeeds(FORMER), "step {step}");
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
        // Node 4 is new, so its address cannot affect the old cluster.
        assert_eq!(dir.affects(&wanted, 2), wanted.servers[typo].id != 4);
        assert!(dir.recover(&wanted).succeeds(first));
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
}

#[test]
fn test_cluster_remembers_the_original_through_later_recoveries() {
    let dir = Directory::new();
    for members in ["here", "there"].map(relocated) {
        dir.recover(&members);
        dir.run_as(&members);
    }
    assert!(dir.affects(&voters(&[3]), 2));
    let earlier = earlier_addresses(dir.0.disk(), &dir.recovered()).unwrap();
    assert!(earlier.contains(&address(2)));
}
