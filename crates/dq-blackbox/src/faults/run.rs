//! One run: starts a cluster and clients, injects faults, then checks the invariants.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use super::history::{Counts, History, OpOutcome};
use super::http;
use super::load::{self, DATABASE, Load, MONEY};
use super::namespace::Namespace;
use super::network::Rule;
use super::observations::Observations;
use super::pauses::{Pauses, pause_max};
use super::plan::{Fault, Step, Target, plan};
use super::sqlite_api;
use super::testbed::{CUT, LATENCY_MS, Testbed};
use crate::rng::Rng;
use crate::servers::Kind;
use crate::testutil::{StopOnDrop, TIMEOUT, kill_all, retry};

/// Number of clients with `dq-client`.
const CLIENTS: usize = 32;

/// Settings of a run.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    /// The kinds of the nodes, all of them voters; at least 3.
    pub(super) nodes: Vec<Kind>,
    /// Whether to switch one node to the other implementation, in place, during or after each fault. Nodes are picked
    /// round-robin.
    pub(super) replacing: bool,
    /// The read mode of dq nodes: `quorum` or `lease`.
    pub(super) reads: String,
    /// Duration of the faults.
    pub(super) length: Duration,
    /// Speed of the faults, as a factor.
    pub(super) pace: u32,
    /// Seed of faults and requests.
    pub(super) seed: u64,
    /// Requests per second of all clients together.
    pub(super) rate: f64,
    /// The stock shell, which is one more client.
    pub(super) shell: PathBuf,
    /// File for the history.
    pub(super) history: PathBuf,
}

/// The results of a run.
#[derive(Debug)]
pub(super) struct Report {
    /// Violated invariants; empty if all is well.
    pub(super) violations: Vec<String>,
    /// The operations.
    pub(super) counts: Counts,
    /// Time for which clients made requests.
    pub(super) lasted: Duration,
    /// The longest time without a write while a majority was connected; zero with C dqlite.
    pub(super) longest_pause: Duration,
    pub(super) faults: Vec<Step>,
    /// Number of nodes that were replaced by one of the other kind.
    pub(super) replaced: usize,
    /// Crashes of C dqlite nodes.
    pub(super) c_ended: Vec<String>,
    /// Stale reads served by C dqlite.
    pub(super) stale: u64,
    /// Packets forwarded and packets dropped.
    pub(super) packets: (u64, u64),
}

/// Checks that a run is possible here.
///
/// # Errors
/// Not root, or no namespaces, or no TUN devices, or no `ip`.
pub fn possible() -> io::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Err(io::Error::other("network namespaces need root"));
    }
    Namespace::new(0).map(drop)
}

/// Runs the load with faults, heals the cluster, and checks the invariants.
///
/// The calling thread stays in the clients' namespace.
///
/// # Panics
/// If the cluster cannot be started, or does not recover after the faults.
pub(super) fn run(settings: &Settings) -> Report {
    let mut rng = Rng::new(settings.seed ^ 0x5eed);
    // Snapshot often, so that returning nodes find the log compacted and need a snapshot transfer.
    let c_arguments = ["--snapshot-threshold", "256", "--snapshot-trailing", "256"];
    let http_address = format!("0.0.0.0:{}", http::PORT);
    // Odd seeds meet checkpoints, unless C dqlite has to take the directories over.
    let has_checkpoints = settings.seed % 2 == 1 && !settings.replacing;
    let above = if has_checkpoints { "0K" } else { "never" };
    let arguments = [
        &["--checkpoint-above", above][..],
        &["--roles", "off", "--reads", &settings.reads],
        &["--http", &http_address, "--http-sql", "on"],
        &c_arguments,
    ]
    .concat();
    // C dqlite has no HTTP API, and may crash.
    let is_all_dq = !settings.replacing && !settings.nodes.contains(&Kind::C);
    let (mut longest_pause, mut pauses) = (Duration::ZERO, Vec::new());
    let arguments = (&arguments[..], &c_arguments[..]);
    let mut testbed = Testbed::start_kinds(&settings.nodes, 0, arguments, LATENCY_MS, rng.word());
    let addresses = testbed.addresses();
    load::set_up(&load::pool(&addresses)).expect("the tables can be made");
    let load = load_of(settings, addresses);
    let library = is_all_dq.then(sqlite_api::library).flatten();
    let start = Instant::now();
    let mut faults = Vec::new();
    let mut replaced = 0;
    let observations = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for process in 0..CLIENTS {
            let (load, seed) = (&load, rng.word());
            threads.push(scope.spawn(move || load.client(process, seed)));
        }
        let (load, seed) = (&load, rng.word());
        threads.push(scope.spawn(move || load.shell(CLIENTS, &settings.shell, seed)));
        for node in (0..settings.nodes.len()).filter(|_| is_all_dq) {
            let seed = rng.word();
            threads.push(scope.spawn(move || load.http_client(CLIENTS + 1 + node, node, seed)));
            if let Some(library) = &library {
                threads.push(scope.spawn(move || load.sqlite_client(library, node, !seed)));
            }
        }
        // Stop the clients even on a panic, or the scope would wait for them forever.
        let stop = StopOnDrop(&load.stop);
        let count = settings.nodes.len();
        for step in plan(settings.seed, count, settings.length, settings.pace) {
            std::thread::sleep(step.quiet);
            testbed.revive();
            let (cleanly, sooner) = (rng.percent(50), rng.percent(50));
            let mut replace = |testbed: &mut Testbed| {
                let node = replaced % testbed.servers.len();
                let address = testbed.servers[node].address().to_owned();
                load.set_kind(&address, None);
                testbed.replace(node, cleanly);
                let kind = testbed.servers[node].kind();
                load.set_kind(&address, Some(kind));
                println!("           node {} is {kind:?}", node + 1);
                replaced += 1;
            };
            let during = settings.replacing && step.fault.lets_nodes_start() && sooner;
            let after = settings.replacing && !during;
            let must_write = is_all_dq && step.fault.spares_majority();
            if inflict(&mut testbed, &step, start.elapsed(), |testbed| {
                if during {
                    replace(testbed);
                }
                if must_write {
                    // Wait for a write before healing, which would otherwise hide a failover that never happened.
                    std::thread::sleep(step.lasting);
                    load.pauses.await_write();
                }
            }) {
                faults.push(step);
            }
            if must_write {
                let pause = load.pauses.take_longest();
                longest_pause = longest_pause.max(pause);
                pauses.extend(
                    (pause > pause_max()).then(|| format!("no write for {pause:?}, {step}")),
                );
            } else {
                load.pauses.restart();
            }
            testbed.revive();
            if after {
                replace(&mut testbed);
            }
        }
        wait_for_writes(&mut testbed);
        drop(stop);
        let mut all = Observations::default();
        for thread in threads {
            all.add(thread.join().expect("no client panics"));
        }
        all
    });
    let lasted = start.elapsed();

    let mut violations = [observations.violations, pauses].concat();
    check_content(&load.addresses, &observations.elements, &mut violations);
    let done = load.transfers_done.load(Ordering::SeqCst);
    let possible = done..=done + observations.transfers_unknown;
    check_transfers(&load.addresses, possible, &mut violations);
    testbed.revive();
    violations.extend(testbed.check_equal(DATABASE).err());
    check_logs(&mut testbed, &mut violations);
    let ends = testbed.c_ended.iter().filter(|end| !is_its_own(end));
    violations.extend(ends.map(|end| format!("C dqlite ended: {end}")));
    Report {
        violations,
        counts: load.history.finish().expect("the history can be written"),
        lasted,
        longest_pause,
        faults,
        replaced,
        c_ended: testbed.c_ended,
        stale: observations.stale,
        packets: testbed.network.counts(),
    }
}

fn load_of(settings: &Settings, addresses: Vec<String>) -> Load {
    let nodes = addresses.iter().zip(&settings.nodes);
    let proves = nodes.map(|(address, kind)| {
        let proves = AtomicBool::new(*kind == Kind::Dq);
        (address.clone(), proves)
    });
    Load {
        history: History::create(&settings.history).expect("the history can be made"),
        stop: AtomicBool::new(false),
        pauses: Pauses::default(),
        proves: proves.collect(),
        addresses,
        rate: settings.rate / CLIENTS as f64,
        next: AtomicI64::new(1),
        lately: Mutex::new(Vec::new()),
        transfers_seen: AtomicI64::new(0),
        transfers_done: AtomicI64::new(0),
    }
}

/// Injects a fault, waits, and heals it. Returns false if the fault cannot be injected here.
fn inflict(
    testbed: &mut Testbed,
    step: &Step,
    at: Duration,
    meanwhile: impl FnOnce(&mut Testbed),
) -> bool {
    let count = testbed.servers.len();
    let leader = testbed.leader(Duration::from_secs(5)).unwrap_or(0);
    let number = |target| match target {
        Target::Leader => leader,
        Target::Follower(after) => (leader + after) % count,
    };
    println!(
        "  {:6.1} s  node {} leads; {step}",
        at.as_secs_f64(),
        leader + 1
    );
    match step.fault {
        Fault::Kill(target) => testbed.kill(number(target)),
        Fault::KillAll => kill_all(&mut testbed.servers),
        Fault::Freeze(target) => testbed.servers[number(target)]
            .pause()
            .expect("it can be frozen"),
        Fault::DiskFull => {
            // Only the last node has a small disk. C dqlite may crash when its disk is full.
            if testbed.servers[count - 1].kind() == Kind::C || !testbed.fill_disk() {
                return false;
            }
        }
        Fault::CutFromNodes(target) => testbed.cut_from_nodes(number(target), true, true),
        Fault::CutFromAll(target) => testbed.cut_from_all(number(target)),
        Fault::Mute(target) => testbed.cut_from_nodes(number(target), true, false),
        Fault::Deaf(target) => testbed.cut_from_nodes(number(target), false, true),
        Fault::Split(with) => {
            let side = |node: usize| (node + count - leader) % count <= with;
            for a in 0..count {
                for b in (0..count).filter(|&b| side(a) != side(b)) {
                    testbed.network.set(a + 1, b + 1, CUT);
                }
            }
        }
        Fault::CutPair => {
            let (a, b) = ((leader + 1) % count, (leader + 2) % count);
            testbed.network.set(a + 1, b + 1, CUT);
            testbed.network.set(b + 1, a + 1, CUT);
        }
        Fault::Slow {
            delay_ms,
            jitter_ms,
        } => testbed.network.set_all(Rule {
            delay_us: delay_ms * 1000,
            jitter_us: jitter_ms * 1000,
            ..Rule::default()
        }),
        Fault::Lossy(loss_percent) => testbed.network.set_all(Rule {
            loss_percent,
            ..Rule::default()
        }),
    }
    let end = Instant::now() + step.lasting;
    meanwhile(testbed);
    std::thread::sleep(end.saturating_duration_since(Instant::now()));
    match step.fault {
        Fault::Kill(target) => testbed.start_again(number(target)),
        Fault::KillAll => (0..count).for_each(|node| testbed.start_again(node)),
        Fault::Freeze(target) => testbed.servers[number(target)]
            .resume()
            .expect("it resumes"),
        Fault::DiskFull => testbed.empty_disk(),
        _ => testbed.heal(),
    }
    true
}

/// Returns whether C dqlite is known to fail this way regardless of dq's messages or files: with an assertion failure,
/// which its users also report, or by hanging at shutdown. Memory errors and refusals to start are not excused.
fn is_its_own(end: &str) -> bool {
    end.contains("Assertion") || end.contains("did not stop")
}

/// Checks that no dq process has crashed.
fn check_logs(testbed: &mut Testbed, violations: &mut Vec<String>) {
    testbed.revive();
    for server in &mut testbed.servers {
        let ended = server.exit_status().expect("it is our child");
        let log = server.log();
        if ended.is_some() || log.contains("panicked") {
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            violations.push(format!("node {} ended: {ended:?} {tail:#?}", server.id()));
        }
    }
}

/// Waits until the cluster accepts writes again.
fn wait_for_writes(testbed: &mut Testbed) {
    let deadline = Instant::now() + TIMEOUT;
    let pool = load::pool(&testbed.addresses());
    while let Err(error) = pool.execute("CREATE TABLE IF NOT EXISTS healed (id)", ()) {
        assert!(
            Instant::now() < deadline,
            "no writes although all is well: {error}"
        );
        testbed.revive();
    }
}

/// Checks that each acknowledged transfer was counted exactly once, and each indeterminate one at most once.
fn check_transfers(
    addresses: &[String],
    possible: RangeInclusive<i64>,
    violations: &mut Vec<String>,
) {
    let count = query(addresses, "SELECT count FROM transfers");
    if !matches!(count[..], [count] if possible.contains(&count)) {
        violations.push(format!("{count:?} transfers, not {possible:?}"));
    }
}

/// Retries a query until it succeeds.
fn query(addresses: &[String], sql: &str) -> Vec<i64> {
    let pool = load::pool(addresses);
    retry(TIMEOUT, || pool.query(sql, (), |row| row.get(0)))
}

/// Checks that acknowledged elements are there and refused ones are not, and the sum of the accounts.
fn check_content(
    addresses: &[String],
    elements: &[(i64, OpOutcome)],
    violations: &mut Vec<String>,
) {
    let there = BTreeSet::from_iter(query(addresses, "SELECT id FROM elements"));
    let wrong = |outcome: OpOutcome, want: bool| -> Vec<i64> {
        let of_kind = elements.iter().filter(|(_, t)| *t == outcome);
        of_kind
            .map(|(element, _)| *element)
            .filter(|element| there.contains(element) != want)
            .collect()
    };
    let lost = wrong(OpOutcome::Ok, true);
    if !lost.is_empty() {
        violations.push(format!("acknowledged and lost: {lost:?}"));
    }
    let undead = wrong(OpOutcome::Fail, false);
    if !undead.is_empty() {
        violations.push(format!("refused, but there: {undead:?}"));
    }
    let sum = query(addresses, "SELECT sum(balance) FROM accounts");
    if sum != [MONEY] {
        violations.push(format!("in the end the bank has {sum:?}"));
    }
}
