//! One run: starts a cluster and clients, injects faults, then checks the invariants.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use super::bed::{Bed, CUT, LATENCY_MS};
use super::history::{Counts, History, Told};
use super::http;
use super::load::{self, DATABASE, Load, MONEY};
use super::namespace::Namespace;
use super::pauses::{PAUSE_MAX, Pauses};
use super::plan::{Fault, Step, Target, plan};
use super::seen::Seen;
use super::wire::Rule;
use crate::kit::{PATIENCE, StopOnDrop, kill_all, retry};
use crate::rng::Rng;
use crate::servers::Kind;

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
    let arguments = [
        ["--roles", "off", "--reads", &settings.reads],
        ["--http", &http_address, "--http-sql", "on"],
        c_arguments,
    ]
    .concat();
    // C dqlite has no HTTP API, and may crash.
    let is_all_dq = !settings.replacing && !settings.nodes.contains(&Kind::C);
    let (mut longest_pause, mut pauses) = (Duration::ZERO, Vec::new());
    let arguments = (&arguments[..], &c_arguments[..]);
    let mut bed = Bed::start_kinds(&settings.nodes, 0, arguments, LATENCY_MS, rng.word());
    let addresses = bed.addresses();
    load::set_up(&load::pool(&addresses)).expect("the tables can be made");
    let load = load_of(settings, addresses);
    let start = Instant::now();
    let mut faults = Vec::new();
    let mut replaced = 0;
    let seen = std::thread::scope(|scope| {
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
        }
        // Stop the clients even on a panic, or the scope would wait for them forever.
        let stop = StopOnDrop(&load.stop);
        let count = settings.nodes.len();
        for step in plan(settings.seed, count, settings.length, settings.pace) {
            std::thread::sleep(step.quiet);
            bed.revive();
            let (cleanly, sooner) = (rng.percent(50), rng.percent(50));
            let mut replace = |bed: &mut Bed| {
                let node = replaced % bed.servers.len();
                let address = bed.servers[node].address().to_owned();
                load.set_kind(&address, None);
                bed.replace(node, cleanly);
                let kind = bed.servers[node].kind();
                load.set_kind(&address, Some(kind));
                println!("           node {} is {kind:?}", node + 1);
                replaced += 1;
            };
            let during = settings.replacing && step.fault.lets_nodes_start() && sooner;
            let after = settings.replacing && !during;
            let must_write = is_all_dq && step.fault.spares_majority();
            if inflict(&mut bed, &step, start.elapsed(), |bed| {
                if during {
                    replace(bed);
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
                pauses
                    .extend((pause > PAUSE_MAX).then(|| format!("no write for {pause:?}, {step}")));
            } else {
                load.pauses.restart();
            }
            bed.revive();
            if after {
                replace(&mut bed);
            }
        }
        wait_for_writes(&mut bed);
        drop(stop);
        let mut all = Seen::default();
        for thread in threads {
            all.add(thread.join().expect("no client panics"));
        }
        all
    });
    let lasted = start.elapsed();

    let mut violations = [seen.violations, pauses].concat();
    check_content(&load.addresses, &seen.elements, &mut violations);
    let done = load.transfers_done.load(Ordering::SeqCst);
    let possible = done..=done + seen.transfers_unknown;
    check_transfers(&load.addresses, possible, &mut violations);
    bed.revive();
    violations.extend(bed.check_equal(DATABASE).err());
    check_logs(&mut bed, &mut violations);
    let ends = bed.c_ended.iter().filter(|end| !is_its_own(end));
    violations.extend(ends.map(|end| format!("C dqlite ended: {end}")));
    Report {
        violations,
        counts: load.history.finish().expect("the history can be written"),
        lasted,
        longest_pause,
        faults,
        replaced,
        c_ended: bed.c_ended,
        stale: seen.stale,
        packets: bed.wire.counts(),
    }
}

fn load_of(settings: &Settings, addresses: Vec<String>) -> Load {
    let nodes = addresses.iter().zip(&settings.nodes);
    let proves = nodes.map(|(address, kind)| {
        let proves = AtomicBool::new(*kind == Kind::Ours);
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
fn inflict(bed: &mut Bed, step: &Step, at: Duration, meanwhile: impl FnOnce(&mut Bed)) -> bool {
    let count = bed.servers.len();
    let leader = bed.leader(Duration::from_secs(5)).unwrap_or(0);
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
        Fault::Kill(target) => bed.kill(number(target)),
        Fault::KillAll => kill_all(&mut bed.servers),
        Fault::Freeze(target) => bed.servers[number(target)]
            .pause()
            .expect("it can be frozen"),
        Fault::DiskFull => {
            // Only the last node has a small disk. C dqlite may crash when its disk is full.
            if bed.servers[count - 1].kind() == Kind::C || !bed.fill_disk() {
                return false;
            }
        }
        Fault::CutFromNodes(target) => bed.cut_from_nodes(number(target), true, true),
        Fault::CutFromAll(target) => bed.cut_from_all(number(target)),
        Fault::Mute(target) => bed.cut_from_nodes(number(target), true, false),
        Fault::Deaf(target) => bed.cut_from_nodes(number(target), false, true),
        Fault::Split(with) => {
            let side = |node: usize| (node + count - leader) % count <= with;
            for a in 0..count {
                for b in (0..count).filter(|&b| side(a) != side(b)) {
                    bed.wire.set(a + 1, b + 1, CUT);
                }
            }
        }
        Fault::CutPair => {
            let (a, b) = ((leader + 1) % count, (leader + 2) % count);
            bed.wire.set(a + 1, b + 1, CUT);
            bed.wire.set(b + 1, a + 1, CUT);
        }
        Fault::Slow {
            delay_ms,
            jitter_ms,
        } => bed.wire.set_all(Rule {
            delay_us: delay_ms * 1000,
            jitter_us: jitter_ms * 1000,
            ..Rule::default()
        }),
        Fault::Lossy(loss_percent) => bed.wire.set_all(Rule {
            loss_percent,
            ..Rule::default()
        }),
    }
    let end = Instant::now() + step.lasting;
    meanwhile(bed);
    std::thread::sleep(end.saturating_duration_since(Instant::now()));
    match step.fault {
        Fault::Kill(target) => bed.start_again(number(target)),
        Fault::KillAll => (0..count).for_each(|node| bed.start_again(node)),
        Fault::Freeze(target) => bed.servers[number(target)].resume().expect("it goes on"),
        Fault::DiskFull => bed.empty_disk(),
        _ => bed.heal(),
    }
    true
}

/// Returns whether C dqlite is known to fail this way regardless of dq's messages or files: with an assertion failure,
/// which its users also report, or by hanging at shutdown. Memory errors and refusals to start are not excused.
fn is_its_own(end: &str) -> bool {
    end.contains("Assertion") || end.contains("did not stop")
}

/// Checks that no dq process has crashed.
fn check_logs(bed: &mut Bed, violations: &mut Vec<String>) {
    bed.revive();
    for server in &mut bed.servers {
        let ended = server.exit_status().expect("it is our child");
        let log = server.log();
        if ended.is_some() || log.contains("panicked") {
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            violations.push(format!("node {} ended: {ended:?} {tail:#?}", server.id()));
        }
    }
}

/// Waits until the cluster accepts writes again.
fn wait_for_writes(bed: &mut Bed) {
    let deadline = Instant::now() + PATIENCE;
    let pool = load::pool(&bed.addresses());
    while let Err(error) = pool.execute("CREATE TABLE IF NOT EXISTS healed (id)", ()) {
        assert!(
            Instant::now() < deadline,
            "no writes although all is well: {error}"
        );
        bed.revive();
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
    retry(PATIENCE, || pool.query(sql, (), |row| row.get(0)))
}

/// Checks that acknowledged elements are there and refused ones are not, and the sum of the accounts.
fn check_content(addresses: &[String], elements: &[(i64, Told)], violations: &mut Vec<String>) {
    let there = BTreeSet::from_iter(query(addresses, "SELECT id FROM elements"));
    let wrong = |told: Told, want: bool| -> Vec<i64> {
        let of_kind = elements.iter().filter(|(_, t)| *t == told);
        of_kind
            .map(|(element, _)| *element)
            .filter(|element| there.contains(element) != want)
            .collect()
    };
    let lost = wrong(Told::Ok, true);
    if !lost.is_empty() {
        violations.push(format!("acknowledged and lost: {lost:?}"));
    }
    let undead = wrong(Told::Fail, false);
    if !undead.is_empty() {
        violations.push(format!("refused, but there: {undead:?}"));
    }
    let sum = query(addresses, "SELECT sum(balance) FROM accounts");
    if sum != [MONEY] {
        violations.push(format!("in the end the bank has {sum:?}"));
    }
}
