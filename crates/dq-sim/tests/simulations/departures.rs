//! Losing or stopping a machine does not stop the writes. `DQ_SEED` is the first seed, and `DQ_SEEDS` their number.

use dq_sim::{Departure, Plan, Report, seeded};

#[track_caller]
fn run(departure: Departure, seeds: u64) -> Vec<Report> {
    let setting = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = setting("DQ_SEED").unwrap_or(1);
    let reports = (first..first + setting("DQ_SEEDS").unwrap_or(seeds)).map(|seed| {
        let mut rng = seeded(seed);
        let plan = Plan::with_departure(&mut rng, departure);
        let is_verbose = setting("DQ_SIM_VERBOSE") == Some(seed);
        if is_verbose {
            dq_sim::print_log();
        }
        let report = dq_sim::run_plan(seed, plan, rng, is_verbose);
        assert_eq!(report.failures, [""; 0], "{departure:?}, seed {seed}");
        assert!(report.moments > 10, "seed {seed}: too few operations");
        report
    });
    reports.collect()
}

#[test]
fn dead_machine_loses_the_write_lock() {
    run(Departure::DeadHolder, 6);
}

#[test]
fn other_idle_transactions_keep_the_write_lock() {
    run(Departure::DeadHolderWithoutTimeout, 1);
    run(Departure::IdleBesideExit, 2);
    run(Departure::IdleAfterDeath, 2);
}

#[test]
fn stopping_voter_hands_over() {
    run(Departure::RollingRestart, 4);
}

#[test]
fn two_voters_hand_over_at_once() {
    run(Departure::TwoVoters, 12);
}

#[test]
fn cluster_recovers_from_a_crash_in_a_handover() {
    let reports = run(Departure::CrashInHandover, 16);
    let site = "crash-between-promotion-and-demotion";
    assert!(reports.iter().any(|it| it.sites.contains_key(site)));
}

#[test]
fn all_nodes_stop_at_once_and_return() {
    run(Departure::AllAtOnce, 12);
}

#[test]
fn pair_keeps_its_vote_in_place() {
    run(Departure::Pair, 3);
}

#[test]
fn standby_on_c_dqlite_gets_no_vote() {
    run(Departure::CStandby, 3);
    run(Departure::MixedStandbys, 3);
}

#[test]
fn stopping_leader_prefers_a_dq_voter() {
    run(Departure::CVoter, 4);
}

#[test]
fn capped_members_never_vote_and_the_lightest_do() {
    for uncapped in 1..=5 {
        run(Departure::BesideCapped(uncapped), 2);
    }
}
