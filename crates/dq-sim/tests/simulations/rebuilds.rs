//! Members whose disks damage logs and snapshots rebuild themselves. `DQ_SEED` is the first seed, and `DQ_SEEDS` their number.

use dq_sim::{Plan, seeded};

#[test]
fn damaged_members_rebuild_themselves_and_lose_nothing() {
    let setting = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = setting("DQ_SEED").unwrap_or(1);
    let mut counts = [("rebuilds", 0), ("rebuilds-cut", 0), ("bad-sectors", 0)];
    for seed in first..first + setting("DQ_SEEDS").unwrap_or(12) {
        let mut rng = seeded(seed);
        let plan = Plan::with_rebuilds(&mut rng);
        let is_verbose = setting("DQ_SIM_VERBOSE") == Some(seed);
        if is_verbose {
            dq_sim::print_log();
        }
        let report = dq_sim::run_plan(seed, plan, rng, is_verbose);
        assert_eq!(report.failures, [""; 0], "seed {seed}");
        for (site, count) in &mut counts {
            *count += report.sites.get(*site).copied().unwrap_or(0);
        }
    }
    println!("{counts:?}");
    assert!(counts.iter().all(|(_, count)| *count > 0), "{counts:?}");
}
