//! Mutation testing: deliberate bugs that dq's tests must catch.
//!
//! A mutant is a file `mutants/NAME.diff`, with a sentence that describes the bug followed by the `git diff` that
//! introduces it. All mutants are compiled into one binary from a copy of the source (mutant schemata), and the
//! `DQ_MUTANT` environment variable selects one at run time:
//!
//! ```text
//!  mutants/*.diff ─▶ diff ─┬─▶ weave ─▶ copy of the tree ─▶ cargo test --no-run ─▶ binary with all mutants
//!  crates/**/*.rs ─────────┘
//! ```
//!
//! `tests/mutants/` has a test case for each mutant, which gives the faults that expose it and the maximum number of
//! seeds to try. The unmutated code must pass the same seeds. `docs/TESTING.md` explains how to run and add mutants.
//! The client and the proxy are not simulated. Their cases run a test of `dq-program` against a `dq-server` from the same copy.
//! Those of `dq-sqlite` run one of its own tests from there.
//!
//! # Invariants
//!
//! - The lines that a mutant changes, together with their context, occur exactly once in the source. Otherwise the
//!   build fails and names the mutant.
//! - A mutant only changes function bodies. In the copy, such a function has one body per mutant, plus the original.
//! - Files in the copy are only written when they change, and dependencies are shared with other builds, so rebuilds
//!   are incremental.
//!
//! Only one mutant is active at a time. If one safeguard masks another, the diff must break both.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

pub mod copy;
mod diff;
mod weave;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub use diff::Hunk;

/// The hunks of each mutant, by name.
pub type Mutants = BTreeMap<String, Vec<Hunk>>;

/// Returns the root of the source tree.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads all mutants.
pub fn read() -> Result<Mutants, String> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutants");
    let text = |why: std::io::Error| format!("{}: {why}", directory.display());
    let mut mutants = Mutants::new();
    for file in fs::read_dir(&directory).map_err(text)? {
        let path = file.map_err(text)?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let content = fs::read_to_string(&path).map_err(text)?;
        let hunks = diff::parse(&content).map_err(|why| format!("{name}: {why}"))?;
        mutants.insert(name.into_owned(), hunks);
    }
    Ok(mutants)
}

/// Returns the content of each mutated file with all its mutants woven in, keyed by path relative to the workspace
/// root.
///
/// # Errors
/// Lists every mutant whose lines are missing from the source or ambiguous.
pub fn woven(mutants: &Mutants) -> Result<BTreeMap<PathBuf, String>, String> {
    let mut files: BTreeMap<&str, Vec<(&str, &Hunk)>> = BTreeMap::new();
    for (name, hunks) in mutants {
        for hunk in hunks {
            files.entry(&hunk.file).or_default().push((name, hunk));
        }
    }
    let mut woven = BTreeMap::new();
    let mut errors = Vec::new();
    for (file, changes) in files {
        match fs::read_to_string(root().join(file)) {
            Ok(source) => match weave::weave(&source, &changes) {
                Ok(text) => _ = woven.insert(PathBuf::from(file), text),
                Err(why) => errors.extend(why.into_iter().map(|why| format!("{why} in {file}"))),
            },
            Err(why) => errors.push(format!("{}: {file}: {why}", changes[0].0)),
        }
    }
    if errors.is_empty() {
        Ok(woven)
    } else {
        Err(errors.join("\n"))
    }
}
