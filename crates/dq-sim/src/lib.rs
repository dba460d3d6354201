//! A seeded simulator of whole clusters.
//!
//! Real nodes (the state machine of `dq-server`, the log of `dq-raft`, SQLite on `dq-vfs`) run in one thread and in
//! virtual time, on disks that lose what was not synced, over a network that delays, cuts and breaks, under clients
//! that speak the wire protocol and record the answers.
//!
//! ```text
//!   form the cluster ─▶ chaos ─▶ heal ─▶ clients end ─▶ read all, compare all
//!                       safe?    live?                  consistent?
//! ```
//!
//! A seed decides everything: the size of the cluster, the mix of faults, every delay. The same seed
//! gives the same run, bit by bit, so that a failure can be looked at for as long as it takes.
//!
//! The checks: `message_checks` at every message and every start, `checks` after every step of a node, `files`
//! whenever its disk is idle, `history` at the end. The crate `dq-mutants` breaks rules of the product on purpose, to
//! test the checks.
//!
//! Some of the nodes are C dqlite's, which vote, follow and lead in mixed clusters: `c_node` is the model of one,
//! after its behaviour. They lead only for a while, and execute no SQL.
//!
//! Left out: threads and sockets (the real event loop has tests of its own), and the defects of C dqlite that do not
//! depend on the other nodes.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "not published")]

mod c_node;
mod chaos;
mod checks;
mod client;
mod files;
mod history;
pub mod host;
mod interrupts;
mod members;
mod message_checks;
mod net;
mod node;
mod pipeline;
mod plan;
pub mod proofs;
mod registers;
mod sticky_client;
mod trace;
mod workload;
mod world;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use dq_raft::rng::Rng;
use dq_vfs::{Vfs, World as SqlWorld};

pub use plan::{Fault, Limits, PEOPLE, Plan};
pub use trace::print_log;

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
    /// Counts of faults by kind and role of the node, and of failed operations by kind of file.
    pub sites: BTreeMap<String, u64>,
    /// Hash of all events.
    pub hash: u64,
    /// Databases of two nodes compared at the same index.
    pub compared: u64,
    /// Recorded operations of clients.
    pub moments: u64,
    /// Reads of programs in their nodes' processes.
    pub program_reads: u64,
    /// Deletions of databases that were acknowledged.
    pub deleted: u64,
    /// Terms that began during the faults.
    pub elections: u64,
    /// Time without a leader during the faults, microseconds.
    pub leaderless: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// The time that each awaited event took, as a share of its limit, in thousandths.
    pub shares: BTreeMap<&'static str, u64>,
    /// The largest share of its bound that each use of memory has reached, in thousandths.
    pub reached: BTreeMap<&'static str, u64>,
}

/// SQLite's time and randomness in the simulation, both constant.
struct Still;

impl SqlWorld for Still {
    fn unix_millis(&self) -> i64 {
        1_700_000_000_000
    }

    fn randomness(&self, bytes: &mut [u8]) {
        bytes.fill(7);
    }
}

/// Returns the VFS of all simulated nodes: SQLite keeps state of a VFS as long as the process lasts.
fn vfs() -> Result<Arc<Vfs>, String> {
    static VFS: OnceLock<Result<Arc<Vfs>, String>> = OnceLock::new();
    VFS.get_or_init(|| Vfs::register_with(Box::new(Still)).map_err(|error| error.to_string()))
        .clone()
}

/// Returns the generator of a seed.
pub fn seeded(seed: u64) -> Rng {
    Rng::new(seed ^ 0x5851_f42d_4c95_7f2d)
}

/// Runs a seed with its own plan.
pub fn run(seed: u64, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::new(&mut rng);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed in which operators repeat one mistake.
pub fn run_with_people(seed: u64, mistake: Fault, verbose: bool) -> Report {
    let mut rng = seeded(seed);
    let plan = Plan::with_people(&mut rng, mistake);
    run_plan(seed, plan, rng, verbose)
}

/// Runs a seed with another plan.
pub fn run_plan(seed: u64, plan: Plan, rng: Rng, verbose: bool) -> Report {
    // SQLite has one generator of random numbers per process, so there is one run at a time.
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    dq_vfs::seed_randomness(seed as u32 ^ (seed >> 32) as u32 | 1);
    let failed = |why| Report {
        seed,
        failures: vec![why],
        ..Report::default()
    };
    let vfs = match vfs() {
        Ok(vfs) => vfs,
        Err(why) => return failed(why),
    };
    if verbose {
        println!("{plan:#?}");
    }
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = world::World::new(seed, plan, rng, vfs, verbose);
        world.run();
        world.count_hits();
        let moments = world.moments();
        let [begun, ended] = world.checks[0].in_pieces;
        let unfinished = begun.saturating_sub(ended);
        for (what, count) in [
            ("transaction-in-pieces", ended),
            ("transaction-without-its-last-piece", unfinished),
        ] {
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
            reached: world.checks[0].reached.iter().copied().collect(),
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
