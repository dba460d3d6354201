//! The shared parts of the fault tests: checking prerequisites, serialising runs, and checking the history.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use super::namespace::on_own_thread;
use super::run::{Report, Settings, possible, run};
use crate::program::Run;
use crate::servers::{Kind, find_in_path_or_skip, skip};
use crate::testutil::{Need, build_go, setting};
use crate::{needs, or_return};

/// Directory for histories and the checker.
pub const SCRATCH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tmp");

/// Reads `DQ_FAULTS_NODES`: for each node a `c` for C dqlite, or an `o` for dq.
fn kinds_from_environment() -> Option<Vec<Kind>> {
    let text = std::env::var("DQ_FAULTS_NODES").ok()?;
    let kind = |letter| match letter {
        'c' => Kind::C,
        'o' => Kind::Dq,
        _ => panic!("{letter} is not a kind of node"),
    };
    Some(text.chars().map(kind).collect())
}

/// Returns the linearizability checker, building it on first use, or `None` after reporting that the test is skipped.
///
/// # Panics
/// If it cannot be built.
pub fn checker() -> Option<&'static Path> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let go = find_in_path_or_skip("go")?;
    Some(BUILT.get_or_init(|| {
        std::fs::create_dir_all(SCRATCH).expect("a directory can be made");
        build_go(&go, "linearize", Path::new(SCRATCH)).expect("the checker can be built")
    }))
}

/// Returns the checker's exit status and output.
///
/// # Panics
/// If it cannot be started.
pub fn check(checker: &Path, history: &Path) -> (Option<i32>, String) {
    Command::new(checker).arg(history).ends()
}

/// Runs `act` under the global lock, on a separate thread that is free to enter a network namespace. If that is not
/// possible on this machine, prints why and returns false.
///
/// # Panics
/// If `act` does.
pub fn in_networks(kinds: &[Kind], act: impl FnOnce() + Send) -> bool {
    // Two runs would compete for the CPUs. A file lock, since each test may have a process of its own.
    std::fs::create_dir_all(SCRATCH).expect("the scratch directory can be created");
    let lock = std::fs::File::create(Path::new(SCRATCH).join("networks.lock"));
    let lock = lock.expect("the lock file can be created");
    lock.lock().expect("the lock file can be locked");
    in_networks_concurrently(kinds, act)
}

/// Like [`in_networks`] but without the lock, for scenarios that use little CPU.
pub fn in_networks_concurrently(kinds: &[Kind], act: impl FnOnce() + Send) -> bool {
    if let Err(why) = possible() {
        skip(&why.to_string());
        return false;
    }
    if !kinds.is_met() {
        return false;
    }
    on_own_thread(act);
    true
}

/// Runs faults and load on a cluster of these kinds, and checks the history. `DQ_FAULTS_…` in the environment sets
/// duration, seed and nodes.
///
/// # Panics
/// If an invariant is violated.
pub fn under_faults(nodes: &[Kind], replacing: bool, reads: &str, seconds: u64, seed: u64) {
    let checker = or_return!(checker());
    let shell = or_return!(find_in_path_or_skip("dqlite"));
    needs!("sqlite3");
    let reads = &std::env::var("DQ_FAULTS_READS").unwrap_or_else(|_| reads.to_owned());
    let seed = setting("DQ_SEED").unwrap_or(seed);
    let nodes = &kinds_from_environment().unwrap_or_else(|| nodes.to_vec());
    let seconds = setting("DQ_FAULTS_SECONDS").unwrap_or(seconds);
    let name: String = nodes.iter().map(|kind| format!("{kind:?}-")).collect();
    let history = Path::new(SCRATCH).join(format!("faults-{name}{reads}-{seed}.jsonl"));
    println!("{nodes:?}, {reads} reads, seed {seed}, {seconds} s, replacing {replacing}");
    let settings = Settings {
        nodes: nodes.to_vec(),
        replacing,
        reads: reads.to_owned(),
        length: Duration::from_secs(seconds),
        // Runs with C dqlite are short.
        pace: if nodes.contains(&Kind::C) { 2 } else { 1 },
        seed,
        rate: setting("DQ_FAULTS_RATE").unwrap_or(1000) as f64,
        shell,
        history: history.clone(),
    };
    let mut report = None;
    if !in_networks(nodes, || report = Some(run(&settings))) {
        return;
    }
    let report = report.expect("it has run");
    print_report(&report);
    let (code, text) = check(checker, &history);
    println!("{text}");
    let (violations, file) = (&report.violations, history.display());
    assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    assert_eq!(code, Some(0), "seed {seed}: {file} is not linearizable");
    assert!(!report.faults.is_empty(), "there was no fault at all");
    if replacing {
        let enough = 2 * nodes.len();
        assert!(report.replaced >= enough, "{} replaced", report.replaced);
    }
    let counts = report.counts;
    let offered = settings.rate as u64 * seconds;
    assert!(counts.ok > offered / 25, "too little was done: {counts:?}");
    let _ = std::fs::remove_file(history);
}

fn print_report(report: &Report) {
    let counts = report.counts;
    println!(
        "{} faults, {} nodes replaced; {:.0} requests/s done, {} in all, {} refused, {} unknown; {} packets, {} dropped",
        report.faults.len(),
        report.replaced,
        counts.ok as f64 / report.lasted.as_secs_f64(),
        counts.ok,
        counts.fail,
        counts.unknown,
        report.packets.0,
        report.packets.1,
    );
    println!("longest pause of writes: {:?}", report.longest_pause);
    println!(
        "C dqlite: {} responses were stale; exited by itself {} times {:#?}",
        report.stale,
        report.c_ended.len(),
        report.c_ended
    );
}
