//! Runs clusters of bare Raft drivers to test read confirmation (read index and leases) in isolation; see
//! [`dq_raft::testing::cluster`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use dq_raft::testing::cluster::{self, Plan};
use dq_raft::testing::coverage::Coverage;
use dq_raft::testing::rng::Rng;

/// Runs a seed with the plan that `plan` generates. Returns its coverage counters, or the failed check.
pub fn run(seed: u64, plan: impl FnOnce(&mut Rng) -> Plan) -> Result<Coverage, String> {
    let mut rng = crate::seeded(seed);
    let plan = plan(&mut rng);
    let outcome = catch_unwind(AssertUnwindSafe(|| cluster::run(plan, rng)));
    outcome.map_err(|panic| crate::panic_text(&*panic).to_owned())
}

/// Runs seeds on `jobs` threads, starting none after `end`. Returns the combined coverage counters and the failed
/// seeds.
pub fn many(
    seeds: std::ops::Range<u64>,
    jobs: usize,
    end: Option<Instant>,
) -> (Coverage, Vec<(u64, String)>) {
    let jobs = jobs.max(1);
    let total = std::sync::Mutex::new((Coverage::default(), Vec::new()));
    let part = |job| {
        let seeds = seeds.clone().skip(job).step_by(jobs);
        for seed in seeds.take_while(|_| end.is_none_or(|end| Instant::now() < end)) {
            let outcome = run(seed, Plan::new);
            let (coverage, failed) = &mut *total.lock().expect("a run catches its own panics");
            coverage.note("seeds");
            match outcome {
                Ok(more) => coverage.add(&more),
                Err(why) => failed.push((seed, why)),
            }
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|job| _ = scope.spawn(move || part(job))));
    total.into_inner().expect("a run catches its own panics")
}
