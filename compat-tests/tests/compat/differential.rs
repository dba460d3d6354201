//! Random requests to C dqlite, dq and its proxy: see `dq_blackbox::differential`.
//!
//! `DQ_SEED`, `DQ_DIFF_REQUESTS` and `DQ_DIFF_SECONDS` set the seed of the first program and the
//! limits. `DQ_SESSIONS` is the number of sessions for SQLite itself. `DQLITE_LIB` and `DQ_C_TARGET`
//! select another C library than Debian's 1.11.1.

use std::ops::Add;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dq_blackbox::conformance::memory_dir;
use dq_blackbox::differential::{Budget, run, sessions};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::{needs, restored, testutil};

/// Returns `DQ_SEED`, or 1, so that runs of the same commit are the same on every machine.
fn first_seed() -> u64 {
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    println!("the first seed is {seed}");
    seed
}

fn budget() -> Budget {
    Budget {
        seed: first_seed(),
        requests: testutil::setting("DQ_DIFF_REQUESTS").unwrap_or(10_000) as usize,
        time: Duration::from_secs(testutil::setting("DQ_DIFF_SECONDS").unwrap_or(90)),
    }
}

fn start(kind: Kind) -> Server {
    let options = Options {
        parent_dir: memory_dir(),
        ..Options::default()
    };
    let nulls = format!("--null-in-typed-columns={}", crate::c_sends_null());
    testutil::start(kind, options.with(&[&nulls]))
}

#[test]
fn random_requests_match_c_dqlite() {
    needs!(Kind::C);
    let target = crate::c_target();
    let budget = budget();
    let (mut c, mut ours) = (start(Kind::C), start(Kind::Dq));
    let summary = run(&mut c, &target, &mut ours, budget).unwrap_or_else(|how| panic!("{how}"));
    println!("seed {}: {summary}", budget.seed);
    assert!(summary.requests > 0, "something was compared");
    assert!(
        (summary.c_deaths + summary.c_stalls) * 5 < summary.programs.max(100),
        "C mostly lives, or little was compared: {summary}"
    );
    assert!(
        summary.failures * 3 < summary.requests,
        "most requests succeed, or little was compared: {summary}"
    );
    restored::check_all(&ours);
}

#[test]
fn random_requests_match_through_a_proxy() {
    let budget = budget();
    let (mut direct, hidden) = (start(Kind::Dq), start(Kind::Dq));
    let mut proxy = testutil::proxy([&hidden]);
    // No known difference applies to this name, so the responses have to be the same bytes.
    let summary = run(&mut direct, "dq", &mut proxy, budget).unwrap_or_else(|how| panic!("{how}"));
    println!("seed {}: {summary}", budget.seed);
    assert_eq!(summary.c_deaths + summary.c_stalls, 0, "{summary}");
    assert!(
        summary.failures * 3 < summary.requests,
        "most requests succeed, or little was compared: {summary}"
    );
}

#[test]
fn connection_state_matches_sqlite() {
    let first = first_seed();
    let count = testutil::setting("DQ_SESSIONS").unwrap_or(6);
    let ours = start(Kind::Dq);
    let next = AtomicU64::new(0);
    // Run several sessions concurrently, so that one's statements move to other threads while another's start.
    let play = || {
        let mut sum = sessions::Counts::default();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return sum;
            }
            let counts = sessions::compare(ours.address(), first.wrapping_add(number));
            sum = sum + counts.unwrap_or_else(|how| panic!("{how}"));
        }
    };
    let sums = std::thread::scope(|scope| {
        let threads = [(); 3].map(|()| scope.spawn(play));
        threads.map(|thread| thread.join().unwrap_or_else(|how| resume_unwind(how)))
    });
    let sum = sums.into_iter().fold(sessions::Counts::default(), Add::add);
    println!("seed {first}: {sum:?}");
    assert!(sum.steps > 0, "something was compared");
    assert!(
        sum.refused * 3 < sum.steps,
        "most statements succeed, or little was compared: {sum:?}"
    );
}
