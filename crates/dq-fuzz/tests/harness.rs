//! Runs the fuzz targets on stable Rust: first the corpus, then random inputs.
//!
//! The random inputs are the same in every run. `DQ_SEED` sets a different first seed, `DQ_FUZZ_SECONDS` runs for
//! a time instead of a fixed count, and `DQ_FUZZ_TARGET` selects one target. A failure prints the seed of its input.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use dq_fuzz::coverage::Coverage;
use dq_fuzz::{corpus, data_dir, decoders, pages, peer, random, session};

/// A whole-node target, with the events that its corpus must cover.
type Node = (&'static str, fn(&[u8]) -> Coverage, &'static [&'static str]);

const NODES: [Node; 4] = [
    ("session", session::run, session::REQUIRED_EVENTS),
    (
        "page_session",
        session::run_with_pages,
        pages::REQUIRED_EVENTS,
    ),
    ("peer", peer::run, peer::REQUIRED_EVENTS),
    ("data_dir", data_dir::run, data_dir::REQUIRED_EVENTS),
];

/// The number of mutated inputs per decoder.
const MUTATIONS: u64 = 5000;

/// The number of random inputs per node target. `scripts/soak` tries more.
const INPUTS: u64 = 800;

/// The same for page sessions, which are slower.
const PAGE_INPUTS: u64 = 250;

/// Runs an input, and prints its name if it panics.
fn named<T>(name: &str, run: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        eprintln!("the input was {name}");
        resume_unwind(panic)
    })
}

fn read_corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let kept = corpus::read(target).expect("the file is readable");
    assert!(!kept.is_empty(), "{target} has no corpus");
    kept
}

fn inputs(target: &str) -> Vec<Vec<u8>> {
    read_corpus(target)
        .into_iter()
        .map(|(_, input)| input)
        .collect()
}

fn replay(target: &str) {
    let node = NODES.iter().find(|node| node.0 == target);
    let (_, run, wanted) = node.expect("a known target");
    let mut coverage = Coverage::default();
    for (name, input) in read_corpus(target) {
        coverage.add(&named(&name, || run(&input)));
    }
    println!("{target} has reached\n{coverage}");
    let missing = coverage.missing(wanted);
    assert!(missing.is_empty(), "{target} does not reach {missing:?}");
}

#[test]
fn corpus_of_sessions_passes() {
    replay("session");
}

#[test]
fn corpus_of_page_sessions_passes() {
    replay("page_session");
}

#[test]
fn corpus_of_peers_passes() {
    replay("peer");
}

#[test]
fn corpus_of_directories_passes() {
    replay("data_dir");
}

#[test]
fn decoders_survive_corpus_and_mutations() {
    let seed = number("DQ_SEED").unwrap_or(1);
    for (target, check) in decoders::ALL {
        for (name, input) in read_corpus(target) {
            named(&name, || check(&input));
        }
        let corpus = inputs(target);
        for seed in seed..seed + MUTATIONS {
            let name = format!("DQ_SEED={seed} of {target}");
            named(&name, || check(&random::input(seed, &corpus)));
        }
    }
}

#[test]
fn random_inputs_never_panic_hang_or_lose_data() {
    let time = number("DQ_FUZZ_SECONDS").map(Duration::from_secs);
    let first = number("DQ_SEED").unwrap_or(1);
    let chosen = std::env::var("DQ_FUZZ_TARGET").ok();
    std::thread::scope(|scope| {
        for (target, run, _) in NODES {
            if chosen.as_ref().is_none_or(|chosen| chosen == target) {
                scope.spawn(move || run_random(target, run, first, time));
            }
        }
    });
}

#[test]
fn bystander_is_served_despite_greedy_clients() {
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 20000) SELECT count(*) FROM c";
    let write = format!("INSERT INTO t (b) {long} RETURNING a");
    let statements = [
        long,
        &write,
        "SELECT instr(zeroblob(10000) || x'00', zeroblob(5000) || x'01')",
        "SELECT length(randomblob(1000000))",
    ];
    let corpus = inputs("session");
    for (seed, sql) in (1..=16).zip(statements.iter().cycle()) {
        for count in [1, 40] {
            let name = format!("seed {seed} after {count} times {sql}");
            let input = random::input(seed, &corpus);
            named(&name, || session::run_after(&vec![*sql; count], &input));
        }
    }
}

/// Returns the number in this environment variable.
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn run_random(target: &str, run: fn(&[u8]) -> Coverage, first: u64, time: Option<Duration>) {
    let corpus = inputs(target);
    let count = match target {
        "page_session" => PAGE_INPUTS,
        _ => INPUTS,
    };
    let begun = Instant::now();
    let mut seed = first;
    while time.map_or(seed - first < count, |time| begun.elapsed() < time) {
        let name = format!("DQ_SEED={seed} DQ_FUZZ_TARGET={target}");
        named(&name, || run(&random::input(seed, &corpus)));
        seed += 1;
    }
    println!("{target}: seeds {first} to {seed}");
}
