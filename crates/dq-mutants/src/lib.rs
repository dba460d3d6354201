//! Rules of dq that are broken on purpose, to test its tests.
//!
//! A mutant is a file `mutants/NAME.diff`: a sentence about the broken rule, and the change that breaks it, as `git
//! diff` prints it. All of them are compiled into one program, from a copy of the source, and the environment variable
//! `DQ_MUTANT` chooses one when that program starts:
//!
//! ```text
//!  mutants/*.diff ─▶ diff ─┬─▶ weave ─▶ copy of the tree ─▶ cargo test --no-run ─▶ program with all mutants
//!  crates/**/*.rs ─────────┘
//! ```
//!
//! `tests/mutants/` has a case for each: the faults that reveal it, and the most seeds that it may take. The intact
//! program has to pass the same seeds. How to run and add mutants: `docs/TESTING.md`.
//!
//! # Invariants
//!
//! - The text that a mutant changes, with its context, is in the source exactly once; otherwise the mutant is an error,
//!   by its name.
//! - A mutant changes bodies of functions only. Each function has one body per mutant in the copy, and its own for all
//!   others.
//! - Files of the copy are written only if they change, and dependencies are shared with other builds: after a change
//!   of one crate, only what depends on it is compiled again.
//!
//! Left out: two mutants at once. If one rule hides another, the diff breaks both.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

pub mod copy;
mod diff;
mod weave;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub use diff::Hunk;

/// The changes of each mutant, by its name.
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

/// Returns the files that mutants change, with all mutants in them, by their paths below the root.
///
/// # Errors
/// Lists all mutants whose text is missing, or is there more than once.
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
