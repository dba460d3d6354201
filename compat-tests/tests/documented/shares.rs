//! Which test runs which command. A command that is named nowhere falls to `operating`, which fails unless it runs it.

use std::collections::BTreeSet;
use std::fs;

use crate::commands::{commands, languages};
use crate::pages::{
    BACKUPS, CLIENTS, CONTAINERS, EMBEDDING, OPERATING, README, SECURITY, SQLITE_API, VOLUMES, WEB,
    manual, repository,
};
use crate::{developing, installing, salvage};

/// Scripts that run the tests, or run alongside them, and a file that calls each.
const CALLED: [(&str, &str); 7] = [
    ("scripts/test", ".ci/run"),
    ("scripts/test upstream", "scripts/soak"),
    ("scripts/setup", "scripts/test"),
    ("scripts/demo", "compat-tests/tests/capi/package.rs"),
    (
        "scripts/render-manifest",
        "compat-tests/tests/packaging/chart.rs",
    ),
    ("scripts/go-suites", "scripts/test"),
    ("scripts/rust-drivers", "scripts/test"),
];

/// The commands that run tests which CI leaves out.
const BY_HAND: [&str; 3] = [
    "scripts/soak 60",
    "scripts/test changed",
    "scripts/test containers",
];

fn all() -> BTreeSet<String> {
    manual().iter().flat_map(|text| commands(text)).collect()
}

/// Returns the commands that are listed here, or in the steps of a test.
fn listed() -> BTreeSet<String> {
    let steps = installing::ALL
        .iter()
        .chain(developing::ALL)
        .copied()
        .flatten();
    let listed = steps.filter_map(|step| step.documented());
    let listed = listed.chain(CALLED.map(|(script, _)| script));
    listed.chain(BY_HAND).map(str::to_owned).collect()
}

pub(crate) fn first_steps() -> BTreeSet<String> {
    &(&commands(README) | &commands(CLIENTS)) - &listed()
}

pub(crate) fn operating() -> BTreeSet<String> {
    // `scripts/test containers` fails unless it has run every block of its page.
    let pages = [
        README, CLIENTS, SECURITY, BACKUPS, VOLUMES, SQLITE_API, CONTAINERS,
    ];
    &all()
        - &pages
            .into_iter()
            .flat_map(commands)
            .chain(&commands(WEB) - &commands(OPERATING))
            .chain(listed())
            .chain(salvage::share())
            .collect()
}

#[test]
fn the_listed_commands_are_in_the_manual() {
    let unknown = &listed() - &all();
    assert!(unknown.is_empty(), "not documented: {unknown:#?}");
    for (script, caller) in CALLED {
        let text = fs::read_to_string(repository().join(caller)).expect("it can be read");
        let mut code = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        // One call can name several parts.
        let calls = |line: &str| script.split(' ').all(|word| line.contains(word));
        assert!(code.any(calls), "{caller}: {script}");
    }
}

#[test]
fn the_manual_has_no_program_without_a_test() {
    let manual = manual();
    // The test `readme` of dq-server runs every block of the embedding guide.
    let others = manual.iter().filter(|text| *text != EMBEDDING);
    let found = others.flat_map(|text| languages(text));
    let mut found: Vec<&str> = found.filter(|language| *language != "text").collect();
    found.sort_unstable();
    // `installing` runs Python and both in Rust; `first_steps` Go and Python; `operating` the request of JavaScript.
    // `migrations` runs the recipe for Alembic, and `scripts/test containers` the Dockerfile and the YAML.
    // dq-sqlite runs the README's program and the set-up of the guide to drivers, and finds the guide's middleware in the example.
    // `installing` builds the README's program with the dependencies in TOML.
    // `backups` compares the block of its page with a doctest, and `web` runs those of its own.
    assert_eq!(
        found,
        [
            "dockerfile",
            "go",
            "go",
            "js",
            "js",
            "js",
            "python",
            "python",
            "python",
            "python",
            "python",
            "rust",
            "rust",
            "rust",
            "rust",
            "rust",
            "toml",
            "yaml",
            "yaml",
            "yaml"
        ]
    );
}
