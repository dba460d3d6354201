//! Clusters whose majority is well take writes: whatever the disk of the leader does, and whichever program the first
//! node runs.
//!
//! `DQ_SIM_PLANS=500` runs as many seeds of each, from `DQ_SIM_FIRST` on.

use dq_raft::ReadMode;
use dq_sim::{Fault, Plan, Report, seeded};

fn number(name: &str, default: u64) -> u64 {
    let set = std::env::var(name).ok();
    set.and_then(|set| set.parse().ok()).unwrap_or(default)
}

/// Runs some seeds, each with its own plan after this change of it. Returns the reports.
#[track_caller]
fn check(change: impl Fn(u64, &mut Plan)) -> Vec<Report> {
    let first = number("DQ_SIM_FIRST", 1);
    let seeds = first..first + number("DQ_SIM_PLANS", 4);
    let run = |seed| {
        let mut rng = seeded(seed);
        let mut plan = Plan::new(&mut rng);
        plan.nodes = 3;
        (plan.election_ms, plan.heartbeat_ms) = (300, 30);
        (plan.chaos, plan.fault_interval) = (4_000_000, 400_000);
        (plan.clients, plan.think, plan.bursts) = (1, 5_000, (300_000, 15_000));
        (plan.churn, plan.alone, plan.standbys) = (false, false, false);
        plan.c_nodes = Vec::new();
        plan.retuned = false;
        plan.deferred_for = plan.deferred_for.min(600_000);
        change(seed, &mut plan);
        let verbose = number("DQ_SIM_VERBOSE", 0) == seed;
        dq_sim::run_plan(seed, plan, rng, verbose)
    };
    let reports: Vec<Report> = seeds.map(run).collect();
    let failed = reports.iter().filter(|report| !report.failures.is_empty());
    let failed: Vec<_> = failed
        .map(|report| (report.seed, &report.failures))
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    reports
}

#[test]
fn cluster_accepts_writes_when_the_leaders_disk_fails() {
    let reports = check(|_, plan| {
        plan.faults.clear();
        plan.spare_majority();
        plan.hit_disks_of_leaders();
    });
    for fault in [Fault::DiskFull, Fault::HungDisk] {
        assert!(
            reports
                .iter()
                .any(|report| report.faults.contains_key(&fault))
        );
    }
}

#[test]
fn distant_cluster_loses_leaders_with_several_entries_in_flight() {
    let reports = check(|seed, plan| {
        (plan.delay, plan.disk) = ((8_000, 12_000), (100, 500));
        (plan.clients, plan.deferred, plan.at_leader) = (4, 0, 800);
        (plan.chaos, plan.bursts) = (2_000_000, (300_000, 300_000));
        plan.c_nodes = Vec::from_iter((seed % 2 == 0).then_some(3));
        plan.faults = vec![
            Fault::Isolate,
            Fault::Kill,
            Fault::Transfer,
            Fault::DiskFull,
        ];
    });
    for site in ["pipelined-entry", "pipelined-entry-replaced"] {
        let is_reached = |report: &Report| report.sites.contains_key(site);
        assert!(reports.iter().any(is_reached), "no {site}");
    }
}

#[test]
fn cluster_grows_from_a_c_node() {
    check(|_, plan| {
        plan.c_nodes = vec![1];
        plan.snapshot_threshold = 8;
        plan.snapshot_trailing = 8;
        plan.faults = vec![Fault::Kill];
    });
}

#[test]
fn chunked_transactions_respect_c_members() {
    let reports = check(|seed, plan| {
        plan.mode = ReadMode::Quorum;
        plan.c_nodes = Vec::from_iter((seed % 2 == 1).then_some(2));
        plan.limits.chunks = 4 << 10;
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    });
    let in_chunks = |report: &Report| report.sites.contains_key("transaction-in-pieces");
    assert!(
        reports.iter().any(in_chunks),
        "none is sent to those that can"
    );
}

#[test]
fn page_deltas_come_and_go_among_c_members() {
    let reports = check(|seed, plan| {
        plan.page_deltas = 800;
        // In a shorter run, most seeds never make the C node a spare under a leader that writes deltas.
        plan.chaos = 24_000_000;
        plan.c_nodes = vec![3];
        // Deltas are only written while that node is a spare, or no member.
        (plan.churn, plan.alone) = (seed % 3 > 0, seed % 3 == 0);
        (plan.spares_majority, plan.leaders_disks) = (false, false);
        plan.faults = vec![Fault::Kill, Fault::Stop, Fault::Isolate];
    });
    for event in ["entry-with-deltas", "deltas-gone"] {
        let has_it = |report: &Report| report.sites.contains_key(event);
        assert!(reports.iter().any(has_it), "no {event}");
    }
}

#[test]
fn checkpoints_with_damaged_pages_change_no_result() {
    let reports = check(|_, plan| {
        (plan.checkpoints, plan.page_deltas) = (true, 0);
        (plan.snapshot_threshold, plan.snapshot_trailing) = (8, 18);
        plan.page_clients = 2;
    });
    for site in [
        "checkpoints",
        "damaged-pages-of-jobs",
        "damaged-pages-of-requests",
    ] {
        let count: u64 = reports.iter().filter_map(|it| it.sites.get(site)).sum();
        println!("{site}: {count}");
        assert!(count > 0, "no {site}");
    }
}
