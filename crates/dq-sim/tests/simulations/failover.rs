//! With the default timeouts, a lost leader is replaced quickly and a live one stays. Every run also checks that no read
//! is stale.

use dq_raft::ReadMode;
use dq_sim::{Fault, Plan, Report, seeded};

const MS: u64 = 1000;

/// Runs seeds of three and of five nodes.
#[track_caller]
fn run(faults: &[Fault], adjust: impl Fn(&mut Plan)) -> Vec<Report> {
    let reports = (1..=4).map(|seed| {
        let mut rng = seeded(seed);
        let mut plan = Plan::with_default_timeouts(&mut rng, faults);
        plan.nodes = if seed == 4 { 5 } else { 3 };
        adjust(&mut plan);
        let report = dq_sim::run_plan(seed, plan, rng, false);
        assert_eq!(report.failures, [""; 0], "seed {seed}");
        assert!(report.moments > 10, "seed {seed}: too few operations");
        for fault in faults {
            assert!(report.faults.contains_key(fault), "seed {seed}: {fault:?}");
        }
        report
    });
    reports.collect()
}

#[track_caller]
fn check_elections(most: u64, faults: &[Fault], adjust: impl Fn(&mut Plan)) {
    let elections: Vec<u64> = run(faults, adjust).iter().map(|r| r.elections).collect();
    assert!(elections.iter().all(|n| *n <= most), "{elections:?}");
}

/// Checks the virtual time without a leader after one fault, in ms.
#[track_caller]
fn check_failover(fault: Fault, mode: ReadMode, expected: std::ops::Range<u64>) {
    let reports = run(&[fault], |plan| {
        (plan.mode, plan.chaos, plan.fault_interval) = (mode, 6000 * MS, 1_000_000_000 * MS);
    });
    for report in reports {
        let (seed, ms) = (report.seed, report.leaderless / MS);
        assert!(expected.contains(&ms), "seed {seed}: {ms} ms");
        assert_eq!(report.elections, 1, "seed {seed}");
    }
}

#[test]
fn crashed_leader_is_replaced_at_once() {
    check_failover(Fault::Kill, ReadMode::Quorum, 0..120);
}

#[test]
fn silent_leader_is_replaced_after_half_a_second() {
    check_failover(Fault::PowerCut, ReadMode::Quorum, 390..650);
}

#[test]
fn lease_is_waited_out() {
    check_failover(Fault::Kill, ReadMode::Lease, 290..650);
}

#[test]
fn leader_stays_when_its_connections_are_reset() {
    check_elections(0, &[Fault::ResetLeader], |_| {});
}

#[test]
fn leader_stays_when_one_side_is_refused() {
    check_elections(0, &[Fault::RejectFollower], |_| {});
    check_elections(0, &[Fault::RestartProxy], |_| {});
}

#[test]
fn leader_stays_on_an_overloaded_machine() {
    check_elections(0, &[Fault::Overload], |plan| plan.fault_interval = 100 * MS);
}

#[test]
fn leader_stays_on_slow_disks() {
    check_elections(0, &[], |plan| plan.disk = (50 * MS, 600 * MS));
}

#[test]
fn leader_stays_when_it_pauses_briefly() {
    check_elections(0, &[Fault::BriefPause], |_| {});
}

#[test]
fn leader_stays_on_a_slow_network() {
    check_elections(0, &[], |plan| plan.delay = (100 * MS, 100 * MS));
}

#[test]
fn flapping_network_causes_one_election_at_most() {
    for fault in [Fault::RejectAll, Fault::FlapAll] {
        check_elections(1, &[fault], |plan| plan.chaos = 150_000 * MS);
    }
}

#[test]
fn reads_stay_current_under_real_and_false_alarms() {
    let faults = [Fault::RejectAll, Fault::Kill, Fault::Isolate, Fault::Pause];
    for mode in [ReadMode::Quorum, ReadMode::Lease] {
        let reports = run(&faults, |plan| {
            (plan.mode, plan.program_reads) = (mode, true);
            (plan.chaos, plan.fault_interval) = (120_000 * MS, 2000 * MS);
        });
        let elections = Vec::from_iter(reports.iter().map(|report| report.elections));
        assert!(elections.iter().all(|n| *n > 2), "{mode:?}: {elections:?}");
    }
}
