//! Runs the Rust programs of this crate's README and of docs/EMBEDDING.md. Only their directories and addresses are replaced.

mod embedding;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::{TIMEOUT, wait_for, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

mod single {
    use std::env::var;

    include!("program.rs");

    #[test]
    #[ignore = "runs in a process of its own, for another test"]
    fn program() {
        main().expect("it succeeds");
    }
}

mod cluster {
    use std::env::var;

    include!("guide/cluster.rs");

    #[test]
    #[ignore = "runs in a process of its own, for another test"]
    fn program() {
        main().expect("it succeeds");
    }
}

/// Returns an example as the manual shows it, with literals in place of the test's own paths and addresses.
fn with_documented_values(source: &str, dir: &str, address: &str) -> String {
    let peers = r#"["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]"#;
    source
        .replace(r#"var("DQ_DIR")?"#, &format!("{dir:?}"))
        .replace(r#"var("DQ_ADDRESS")?"#, &format!("{address:?}"))
        .replace(r#"var("DQ_PEERS")?.split(',')"#, peers)
        .replace("tests/readme/migrations", "migrations")
}

/// Returns a command that runs one of the programs above.
fn program(name: &str, dir: &Path, address: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("it is known"));
    command
        .args(["--exact", name, "--ignored", "--nocapture"])
        .env("DQ_DIR", dir)
        .env("DQ_ADDRESS", address);
    command
}

#[test]
fn the_readme_and_the_front_page_have_this_program() {
    let source = include_str!("program.rs");
    let documented = with_documented_values(source, "/tmp/dq-notes", "127.0.0.1:9100");
    assert!(include_str!("../../README.md").contains(&documented));
    let front_page = include_str!("../../src/lib.rs").replace("//! ", "");
    assert!(front_page.replace("//!", "").contains(&documented));
}

#[test]
fn readme_program_keeps_its_notes_across_runs() {
    let dir = tempfile::tempdir().expect("a directory");
    let address = free_address().expect("a port");
    let mut command = program("single::program", &dir.path().join("new"), &address);
    for notes in [r#"[(1, "hello")]"#, r#"[(1, "hello"), (2, "hello")]"#] {
        let output = command.output().expect("it starts");
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && printed.contains(notes),
            "{output:?}"
        );
    }
}

/// A process that a failed test does not leave behind.
struct Machine(Child);

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[track_caller]
fn wait_for_output(output: &Path, wanted: &str) {
    let read = || fs::read_to_string(output).expect("it is there");
    wait_until(TIMEOUT, read, |text| text.contains(wanted));
}

/// Returns whether a process has a handler for SIGINT, without which Ctrl-C would kill it.
fn handles_ctrl_c(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    u64::from_str_radix(mask.expect("Linux has it").trim(), 16).expect("a mask") & 2 != 0
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn three_machines_show_all_notes_and_stop_at_ctrl_c() {
    let dir = tempfile::tempdir().expect("a directory");
    let peers = [(); 3].map(|()| free_address().expect("a port"));
    let mut machines = [0, 1, 2].map(|at| {
        let output = dir.path().join(format!("{at}.txt"));
        let data = dir.path().join(at.to_string());
        let child = program("cluster::program", &data, &peers[at])
            .env("DQ_PEERS", peers.join(","))
            .stdout(File::create(&output).expect("created"))
            .spawn();
        (Machine(child.expect("it starts")), output)
    });
    for (_, output) in &machines {
        let all = r#"Ok(["first", "first", "first"])"#;
        wait_for_output(output, all);
    }
    for (Machine(child), output) in &mut machines {
        let pid = Pid::from_raw(child.id().cast_signed());
        wait_for(TIMEOUT, "a handler", || handles_ctrl_c(pid));
        kill(pid, Signal::SIGINT).expect("it runs");
        wait_for_output(output, "1 passed");
    }
}
