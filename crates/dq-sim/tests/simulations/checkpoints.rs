//! Power cuts during checkpoints.

use dq_sim::power_cuts::{self, Coverage};

#[test]
fn power_cuts_at_every_step_lose_nothing() {
    let mut total = Coverage::new();
    for seed in 1..=11 {
        let coverage = power_cuts::run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        for (what, count) in coverage {
            *total.entry(what).or_default() += count;
        }
    }
    println!("{total:?}");
    let expected = [
        "checkpoints",
        "installed checkpoints",
        "deleted page files",
        "restarts",
    ];
    for what in expected {
        assert!(total.get(what) >= Some(&2), "{what}: {total:?}");
    }
}
