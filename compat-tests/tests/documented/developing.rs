//! The commands for developers, with their seconds, seeds and sizes made small.

use std::process::Command;

use dq_blackbox::servers::find_in_path_or_skip;

use crate::pages::repository;
use crate::steps::{Step, aside, documented};

pub(crate) const ALL: &[&[Step]] = &[NEW_MUTANT, SIMULATOR, TESTS, SUITES, BENCHMARKS];

/// Runs steps in the repository. `$SCRATCH` is an empty directory.
fn follow(steps: &[Step]) {
    let scratch = tempfile::tempdir().expect("a directory");
    for step in steps {
        let mut shell = Command::new("sh");
        shell.arg("-ec").current_dir(repository());
        step.run(shell.env("SCRATCH", scratch.path()));
    }
}

const IN_SCRATCH: &str = r#"cd "$SCRATCH";"#;

const NEW_MUTANT: &[Step] = &[
    documented("grep -m1 '' crates/dq-mutants/mutants/*.diff").prints("/KeepOldLog.diff:"),
    aside("mkdir -p crates/dq-mutants/mutants; echo rule >code; git init; git add code; echo broken >code").before(IN_SCRATCH),
    documented("git diff -U1 >crates/dq-mutants/mutants/NAME.diff").before(IN_SCRATCH),
    aside("sed -i '1i A sentence.' crates/dq-mutants/mutants/NAME.diff").before(IN_SCRATCH),
    documented("git apply -R crates/dq-mutants/mutants/NAME.diff").before(IN_SCRATCH),
    aside("cat code").before(IN_SCRATCH).prints("rule"),
];

#[test]
fn the_steps_for_a_new_mutant_take_its_change_back() {
    if find_in_path_or_skip("git").is_some() {
        follow(NEW_MUTANT);
    }
}

const SIMULATOR: &[Step] = &[
    documented("cargo run --release -p dq-sim -- --fresh --seeds 100").with(&[("100", "2")]),
    documented("cargo run --release -p dq-sim -- --first SEED --seeds 1 --verbose")
        .with(&[("SEED", "7")]),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_commands_for_the_simulator_succeed() {
    follow(SIMULATOR);
}

/// The result of a filter that leaves one test: without any, cargo succeeds too.
const ONE: &str = " 1 passed";

const TESTS: &[Step] = &[
    documented("cargo test --workspace --test disk a_power_cut").prints("survives_a_power_cut ... ok"),
    aside(r#"echo '{"kind":"write","key":"k","value":1,"outcome":"ok","invoke":1,"return":2}' >history"#).before(IN_SCRATCH),
    documented("cd compat-tests/go/linearize && go run . HISTORY").with(&[("HISTORY", r#""$SCRATCH/history""#)]),
];

#[test]
#[ignore = "runs other tests"]
fn the_commands_for_single_tests_succeed() {
    follow(TESTS);
}

const SUITES: &[Step] = &[
    documented("cargo test")
        .after("--test vectors")
        .prints("test result: ok"),
    documented("cargo test --test program statements::").prints(ONE),
    documented("cargo test --workspace --test mutants -- --ignored --nocapture")
        .after("log_contradicting_snapshot")
        .prints(ONE),
    documented("cargo publish --workspace --dry-run").after("--allow-dirty"),
    documented("scripts/test lint").prints("all passed"),
];

#[test]
#[ignore = "runs other tests"]
fn the_commands_for_many_tests_succeed() {
    follow(SUITES);
}

/// The rule under the head of a table.
const TABLE: &str = "|--";

/// Options for one round of a tenth of a second.
const BRIEFLY: &str = "--rounds 1 --duration 0.1 --warm-up 0 --workloads insert --connections 1";

const BENCHMARKS: &[Step] = &[
    documented("scripts/bench --help").prints("failover"),
    documented("scripts/bench").after(BRIEFLY).prints(TABLE),
    documented(
        "scripts/bench --quick --nodes 3 --nodelay --only disk --connections 1,64 --workloads insert,read,batch-tx",
    )
    .after("--rounds 1 --duration 0.1 --warm-up 0")
    .prints(TABLE),
    aside(r#"cp docs/PERFORMANCE.md "$SCRATCH""#),
    aside(r#"scripts/bench --update "$SCRATCH""#).after(BRIEFLY),
    aside(r#"ls "$SCRATCH/figures""#).prints(".csv"),
    documented("scripts/bench app")
        .after("--rounds 1 --duration 0.1")
        .prints(TABLE),
    aside("scripts/bench overhead")
        .after("--rounds 1 --duration 0.1")
        .prints(TABLE),
    aside("scripts/bench streams").after("--rounds 1").prints(TABLE),
    documented("scripts/bench everyday").after("--rounds 1 --rows 20").prints(TABLE),
    documented("scripts/bench memory")
        .after("--sizes 0.1 --duration 0.1")
        .prints(TABLE),
    documented("scripts/bench failover")
        .after("--rounds 1 --latency 20 --idle 1")
        .prints(TABLE),
    documented("scripts/bench network")
        .after("--rounds 1 --duration 0.1")
        .prints(TABLE),
    aside("scripts/bench amplification")
        .after("--stores dq --writes 100 --objects 10")
        .prints(TABLE),
    aside("scripts/bench volume")
        .after("--rounds 1 --duration 0.05 --database 1 --large 1 --small 10 --sizes 1")
        .prints(TABLE),
    aside("scripts/bench tls").after("--rounds 1 --duration 0.1").prints(TABLE),
    documented("scripts/bench peers")
        .after("--rounds 1 --duration 0.1")
        .prints(TABLE),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_commands_for_benchmarks_print_their_tables() {
    follow(BENCHMARKS);
}
