//! Checks that every mutant is caught, and that the same runs pass on unmutated code.
//!
//! `cargo test --workspace --test mutants -- --ignored` builds the binary with all mutants and runs each case in its
//! own process. With `--nocapture` it prints the seed that catches each mutant. `DQ_SIM_VERBOSE=3` also prints the
//! events of seed 3.

mod clients;
mod damage;
mod disk;
mod driver;
mod gate;
mod histories;
mod known;
mod leases;
mod lineage;
mod pages;
mod proofs;
mod receipts;
mod recovery;
mod roles;
mod sessions;
mod simulator;
mod transactions;

use std::ops::RangeInclusive;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, thread};

/// The prefix of the line on which a child process reports its failing seed.
const FAILED: &str = "failed: ";

/// Checks that a mutant fails within `seeds` seeds, and that the unmutated code passes that seed. `run` returns a
/// seed's failure, if any.
fn is_found(mutant: &str, seeds: u64, run: impl Fn(u64) -> Option<String>) {
    if let Ok(seeds) = env::var("DQ_MUTANT_SEEDS") {
        let (first, last) = seeds.split_once("..=").expect("a range");
        let mut seeds = first.parse().expect("a number")..=last.parse().expect("a number");
        let run = failing_on_invariants(run);
        if let Some((seed, why)) = seeds.find_map(|seed| Some((seed, run(seed)?))) {
            let why = why.lines().next().unwrap_or("no text");
            println!("{FAILED}{seed} | {why}");
        }
        return;
    }
    let search = |tried: RangeInclusive<u64>| {
        let found = first_failure(program(), mutant, tried)?;
        let (seed, _) = found.split_once(' ').expect("a seed and a failure");
        let seed: u64 = seed.parse().expect("a number");
        Some((found, seed))
    };
    let known = known::seed(&case()).filter(|seed| *seed <= seeds);
    let found = known.and_then(|seed| search(seed..=seed));
    let found = found.or_else(|| search(1..=seeds));
    let (found, seed) = found.unwrap_or_else(|| panic!("{mutant} was not found in {seeds} seeds"));
    println!("| {mutant} | {found} |");
    known::note(&case(), seed);
    let this = env::current_exe().expect("this program has a path");
    let intact = first_failure(&this, "", seed..=seed);
    assert_eq!(intact, None, "{mutant}: the intact program fails, too");
}

/// Makes a broken invariant of the node or the driver the seed's failure, since a mutant may reach one before the symptom
/// that its case expects. Any other panic still fails the case.
fn failing_on_invariants(run: impl Fn(u64) -> Option<String>) -> impl Fn(u64) -> Option<String> {
    static BROKEN: OnceLock<String> = OnceLock::new();
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if let Some(at) = info.location()
            && at.file().ends_with("invariants.rs")
        {
            BROKEN.get_or_init(|| format!("the invariant at {at}"));
        }
        print(info);
    }));
    move |seed| {
        panic::catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|other| {
            BROKEN
                .get()
                .cloned()
                .or_else(|| panic::resume_unwind(other))
        })
    }
}

/// Returns the name of the calling test.
fn case() -> String {
    let name = thread::current().name().map(str::to_owned);
    name.expect("a test's thread has its name")
}

/// Returns the binary with all mutants, building it on first use.
fn program() -> &'static Path {
    static PROGRAM: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let program = PROGRAM.get_or_init(|| {
        let scratch = Path::new(env!("CARGO_TARGET_TMPDIR"));
        dq_mutants::copy::build(scratch)
    });
    match program {
        Ok(path) => path,
        Err(why) => panic!("{why}"),
    }
}

/// Runs the calling test's seeds in a child process, and returns the first failing seed with the reason. SQLite has one
/// random number generator per process, so a process runs only one seed at a time.
fn first_failure(program: &Path, mutant: &str, seeds: RangeInclusive<u64>) -> Option<String> {
    let output = Command::new(program)
        .args(["--exact", &case()])
        .args(["--ignored", "--nocapture", "--test-threads=1"])
        .env("DQ_MUTANT", mutant)
        .env("DQ_MUTANT_SEEDS", format!("{seeds:?}"))
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "{text}{errors}"
    );
    if env::var_os("DQ_SIM_VERBOSE").is_some() {
        println!("{text}");
    }
    let (_, found) = text.split_once(FAILED)?;
    found.lines().next().map(str::to_owned)
}

/// Checks that the test which `command` runs fails with a mutant, and passes with the same program if none is selected.
fn test_fails(mutant: &str, test: &str, command: impl Fn() -> Command) {
    let run = |mutant: &str| {
        let output = (command().args(["--exact", test]).env("DQ_MUTANT", mutant)).output();
        String::from_utf8_lossy(&output.expect("it starts").stdout).into_owned()
    };
    let intact = run("");
    assert!(
        intact.contains(" 1 passed"),
        "the intact program fails: {intact}"
    );
    let mutated = run(mutant);
    assert!(
        mutated.contains(" 1 failed"),
        "{mutant} was not found: {mutated}"
    );
    println!("| {mutant} | {test} |");
}

/// Defines ignored tests, and lists the mutants that they catch.
macro_rules! cases {
    ($($name:ident: $mutant:ident => $run:expr;)*) => {
        /// The mutants of these cases.
        pub(crate) const MUTANTS: &[&str] = &[$(stringify!($mutant)),*];

        $(#[test]
        #[ignore = "builds another program: see docs/TESTING.md"]
        fn $name() {
            let run: fn(&str) = $run;
            run(stringify!($mutant));
        })*
    };
}
pub(crate) use cases;

#[test]
fn each_mutant_can_be_made_and_has_a_case() {
    let mutants = dq_mutants::read().expect("all can be read");
    if let Err(why) = dq_mutants::woven(&mutants) {
        panic!("{why}");
    }
    let mut cases = [
        clients::MUTANTS,
        damage::MUTANTS,
        disk::MUTANTS,
        driver::MUTANTS,
        gate::MUTANTS,
        histories::MUTANTS,
        leases::MUTANTS,
        lineage::MUTANTS,
        pages::MUTANTS,
        proofs::MUTANTS,
        receipts::MUTANTS,
        recovery::MUTANTS,
        roles::MUTANTS,
        sessions::MUTANTS,
        simulator::MUTANTS,
        transactions::MUTANTS,
    ]
    .concat();
    cases.sort_unstable();
    cases.dedup();
    let names: Vec<&str> = mutants.keys().map(String::as_str).collect();
    assert_eq!(names, cases);
}
