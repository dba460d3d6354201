//! Deterministic simulation testing of whole clusters.
//!
//! Real nodes (the state machine from `dq-server`, the log from `dq-raft`, SQLite on `dq-vfs`) run on one thread in
//! virtual time. Their disks lose unsynced writes, and their network delays, partitions and drops connections. Clients
//! speak the wire protocol and record a history of their operations.
//!
//! ```text
//!   form the cluster ─▶ chaos ─▶ heal ─▶ stop clients ─▶ read and compare everything
//!                       safety   liveness                consistency
//! ```
//!
//! A seed determines everything: the cluster size, the mix of faults and every delay. The same seed reproduces the same
//! run bit for bit, so any failure can be replayed and debugged.
//!
//! `checks::messages` runs on every message and every start, `checks` after every step of a node, `checks::directory` whenever its
//! disk is idle, and `checks::history` at the end. The `dq-mutants` crate tests these checks by deliberately introducing bugs.
//!
//! In mixed clusters, some nodes run `c_node`, a behavioural model of C dqlite. They vote, follow and briefly lead, but
//! execute no SQL.
//!
//! Not simulated: threads and sockets (the real event loop has its own tests), and C dqlite bugs that do not depend on
//! other nodes.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

mod c_node;
mod chaos;
mod checks;
mod client;
pub mod host;
mod net;
mod node;
mod page_file;
mod plan;
pub mod power_cuts;
pub mod proofs;
mod trace;
mod workload;
mod world;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use dq_raft::testing::rng::Rng;
use dq_vfs::{Vfs, World as SqlWorld};

pub use plan::{Fault, Limits, OPERATOR_ERRORS, Plan};
pub use trace::print_log;
pub use world::departures::Departure;

/// The result of a seed.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub seed: u64,
    /// Violated invariants; empty if there are none.
    pub failures: Vec<String>,
    /// Virtual time, microseconds.
    pub micros: u64,
    /// Faults by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// Fault coverage: counts by fault and node role, and by failed disk operation and kind of file.
    pub sites: BTreeMap<String, u64>,
    /// Hash of all events.
    pub hash: u64,
    /// Number of database comparisons between nodes at the same index.
    pub compared: u64,
    /// Number of events in the clients' histories.
    pub moments: u64,
    /// Number of in-process reads.
    pub program_reads: u64,
    /// Number of acknowledged database deletions.
    pub deleted: u64,
    /// Terms that began during the faults.
    pub elections: u64,
    /// Time without a leader during the faults, microseconds.
    pub leaderless: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// The time that each liveness check took, in thousandths of its limit.
    pub shares: BTreeMap<&'static str, u64>,
    /// Peak use of each memory limit, in thousandths.
    pub peaks: BTreeMap<&'static str, u64>,
}

/// A constant clock and entropy source for SQLite.
struct FixedEnvironment;

impl SqlWorld for FixedEnvironment {
    fn unix_millis(&self) -> i64 {
        1_700_000_000_000
    }

    fn randomness(&self, bytes: &mut [u8]) {
        bytes.fill(7);
    }
}

/// Returns the VFS shared by all simulated nodes, since a registered VFS lives as long as the process.
fn vfs() -> Result<Arc<Vfs>, String> {
    static VFS: OnceLock<Result<Arc<Vfs>, String>> = OnceLock::new();
    VFS.get_or_init(|| {
        Vfs::register_with(Box::new(FixedEnvironment)).map_err(|error| error.to_string())
    })
    .clone()
}

/// Returns the PRNG for a seed.
pub fn seeded(seed: u64) -> Rng {
    Rng::new(seed ^ 0x5851_f42d_4c95_7f2d)
}

/// Runs a seed with the plan that it generates.
pub fn run(seed: u64, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::new(&mut rng);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed in which some clients run their own SQLite and send page requests.
pub fn run_with_page_clients(seed: u64, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::with_page_clients(&mut rng);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed in which some clients lose responses and ask for their receipts.
pub fn run_with_receipts(seed: u64, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::with_receipts(&mut rng);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed in which one operator error is injected repeatedly.
pub fn run_with_operator_error(seed: u64, mistake: Fault, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::with_operator_error(&mut rng, mistake);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed with a custom plan.
pub fn run_plan(seed: u64, plan: Plan, rng: Rng, verbose: bool) -> Report {
    // SQLite's PRNG is process-wide, so runs must not overlap.
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let seed_sqlite = || dq_vfs::seed_randomness(seed as u32 ^ (seed >> 32) as u32 | 1);
    seed_sqlite();
    let failed = |why| Report {
        seed,
        failures: vec![why],
        ..Report::default()
    };
    let vfs = match vfs() {
        Ok(vfs) => vfs,
        Err(why) => return failed(why),
    };
    // A process's first run has just registered the VFS, which draws from that PRNG. Page clients choose their writes
    // with it. Other plans keep the numbers with which the mutants' seeds were recorded.
    if plan.page_clients > 0 || plan.receipt_clients > 0 {
        seed_sqlite();
    }
    if verbose {
        println!("{plan:#?}");
    }
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = world::World::new(seed, plan, rng, vfs, verbose);
        world.run();
        world.count_hits();
        let moments = world.moments();
        let [begun, ended] = world.checks[0].in_chunks;
        let unfinished = begun.saturating_sub(ended);
        let [pipelined, replaced] = world.checks[0].pipelined();
        let of_pages = std::mem::take(&mut world.shared.borrow_mut().pages.counts);
        let of_others = std::mem::take(&mut world.shared.borrow_mut().events);
        let running = world.nodes.iter().filter_map(|slot| slot.process.as_ref());
        let refreshed = running.map(|it| it.machine.counters().refreshes[0]).sum();
        for (what, count) in of_pages.into_iter().chain(of_others).chain([
            ("transaction-refreshed", refreshed),
            ("pipelined-entry", pipelined),
            ("pipelined-entry-replaced", replaced),
            ("entry-with-deltas", world.checks[0].with_deltas),
            ("transaction-in-pieces", ended),
            ("transaction-without-its-last-piece", unfinished),
        ]) {
            if count > 0 {
                world.sites.insert(what.to_owned(), count);
            }
        }
        Report {
            seed,
            failures: std::mem::take(&mut world.failures),
            micros: world.now,
            faults: std::mem::take(&mut world.faults),
            sites: std::mem::take(&mut world.sites),
            hash: world.hash,
            compared: world.checks[0].compared,
            moments,
            program_reads: world.program_reads_done,
            deleted: world.shared.borrow().deleted,
            elections: world.terms.map_or(0, |(first, last)| last - first),
            leaderless: world.leaderless,
            nodes: world.plan.nodes,
            shares: std::mem::take(&mut world.shares),
            peaks: world.checks[0].peaks.iter().copied().collect(),
        }
    }));
    outcome.unwrap_or_else(|panic| failed(format!("panic: {}", panic_text(&*panic))))
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no text")
}
