//! The program of the README, in three processes. Only its directory and its addresses are replaced.

use std::env::var;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

include!("program.rs");

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "runs in a process of its own, for another test"]
fn program() {
    main().expect("it succeeds");
}

#[test]
fn both_readmes_have_this_program() {
    let peers = r#"["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]"#;
    let documented = include_str!("program.rs")
        .replace(r#"var("DQ_DIR")?"#, r#""/var/lib/notes""#)
        .replace(r#"var("DQ_ADDRESS")?"#, r#""10.0.0.1:9000""#)
        .replace(r#"var("DQ_PEERS")?.split(',')"#, peers);
    assert!(include_str!("../../README.md").contains(&documented));
    assert!(include_str!("../../../../README.md").contains(&documented));
}

/// A process that a failed test does not leave behind.
struct Machine(Child);

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for(output: &Path, what: &str, mut holds: impl FnMut(&str) -> bool) {
    let began = Instant::now();
    loop {
        let text = fs::read_to_string(output).expect("it is there");
        if holds(&text) {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{what}: {text}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns whether a process has a handler for SIGINT, without which Ctrl-C would kill it.
fn handles_ctrl_c(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    u64::from_str_radix(mask.expect("Linux has it").trim(), 16).expect("a mask") & 2 != 0
}

#[test]
fn three_machines_show_all_notes_and_stop_at_ctrl_c() {
    let dir = tempfile::tempdir().expect("a directory");
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.2:0").expect("a port"));
    let peers = ports.map(|port| port.local_addr().expect("it is bound").to_string());
    let mut machines = [0, 1, 2].map(|at| {
        let output = dir.path().join(format!("{at}.txt"));
        let child = Command::new(std::env::current_exe().expect("it is known"))
            .args(["--exact", "program", "--ignored", "--nocapture"])
            .env("DQ_DIR", dir.path().join(at.to_string()))
            .env("DQ_ADDRESS", &peers[at])
            .env("DQ_PEERS", peers.join(","))
            .stdout(File::create(&output).expect("created"))
            .spawn();
        (Machine(child.expect("it starts")), output)
    });
    for (_, output) in &machines {
        let all = r#"Ok(["first", "first", "first"])"#;
        wait_for(output, "three notes", |text| text.contains(all));
    }
    for (Machine(child), output) in &mut machines {
        let pid = Pid::from_raw(child.id().cast_signed());
        wait_for(output, "a handler", |_| handles_ctrl_c(pid));
        kill(pid, Signal::SIGINT).expect("it runs");
        wait_for(output, "the end", |text| text.contains("1 passed"));
    }
}
