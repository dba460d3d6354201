//! Runs the program of the README. Only its directory and address are replaced.

use std::process::Command;

use dq_blackbox::assert_contains;
use dq_blackbox::program::Run;
use dq_blackbox::servers::free_address;

const README: &str = include_str!("../../../../../README.md");

/// It needs its own process, because it registers the default VFS name.
mod program {
    use std::env::var;

    include!("program.rs");

    #[test]
    #[ignore = "runs in a process of its own, for another test"]
    fn runs() {
        main().expect("it succeeds");
    }
}

#[test]
fn readme_has_this_program_and_this_rusqlite() {
    let documented = include_str!("program.rs")
        .replace(r#"var("DQ_DIR")?"#, r#""/tmp/dq-first""#)
        .replace(r#"var("DQ_ADDRESS")?"#, r#""127.0.0.1:9200""#);
    assert_contains!(README, &format!("```rust\n{documented}```\n"));

    let mut lines = README.lines();
    let version = lines.find_map(|line| line.strip_prefix("rusqlite = "));
    let version = version.expect("it is a dependency");
    assert_contains!(
        include_str!("../../../Cargo.toml"),
        &format!("rusqlite = {{ version = {version}")
    );
}

#[test]
fn readme_program_keeps_its_notes_across_runs() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(std::env::current_exe().expect("it is known"));
    command
        .args(["--exact", "readme::program::runs"])
        .args(["--ignored", "--nocapture"])
        .env("DQ_DIR", dir.path().join("new"))
        .env("DQ_ADDRESS", free_address().expect("a port"));
    command.succeeds_with("notes: 1\n");
    command.succeeds_with("notes: 2\n");
}
