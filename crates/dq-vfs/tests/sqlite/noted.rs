//! Read sets: a query returns the same rows as long as the pages it read are unchanged, whatever transactions run.
//!
//! `DQ_SEED` and `DQ_VFS_STEPS` set the first of two seeds and the number of transactions.

use crate::common::seed_and_steps;
use crate::queries;

#[test]
fn read_sets_miss_no_changes() {
    let (first, steps) = seed_and_steps(600);
    let mut changes = vec![0; queries::QUERIES.len()];
    for seed in first..first + 2 {
        println!("DQ_SEED={seed} DQ_VFS_STEPS={steps}");
        for (sum, watch) in changes.iter_mut().zip(queries::run(seed, steps)) {
            *sum += watch.changes;
        }
    }
    for ((name, _), changes) in queries::QUERIES.iter().zip(changes) {
        let never = ["missing row", "columns"].contains(name);
        assert!(never || changes > 0, "{name}: the test changes no result");
    }
}
