//! `c-node`: one node of a C dqlite library, as a process of its own.
//!
//! The library is opened at run time, so the same program runs Debian's `libdqlite.so.0`, a newer
//! build of C dqlite (`DQLITE_LIB=/path/libdqlite.so.0`) and dq's replacement of it. It prints
//! `listening on HOST:PORT` once the node has started and stops it cleanly at SIGTERM or SIGINT.
//!
//! All the unsafe code of this package is in `library.rs`.

mod library;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use nix::sys::signal::{SigSet, Signal};

use library::Library;

/// Runs one node of a C dqlite library.
#[derive(Parser)]
#[command(name = "c-node")]
struct Options {
    /// Node id; 1 bootstraps a cluster on a fresh directory.
    #[arg(long)]
    id: u64,
    /// Address that is both advertised and bound.
    #[arg(long)]
    address: String,
    /// Data directory; must exist.
    #[arg(long)]
    dir: PathBuf,
    /// Network latency in milliseconds (the library derives its timeouts from it).
    #[arg(long, value_name = "MS")]
    latency: Option<u32>,
    /// Time that a writer waits for another one's transaction, in milliseconds (1.18.2 and later).
    #[arg(long, value_name = "MS")]
    busy_timeout: Option<u32>,
    /// Entries after which a snapshot is taken.
    #[arg(long, value_name = "N", requires = "snapshot_trailing")]
    snapshot_threshold: Option<u32>,
    /// Entries to keep in the log after a snapshot; at least the threshold.
    #[arg(long, value_name = "N", requires = "snapshot_threshold")]
    snapshot_trailing: Option<u32>,
    /// Let the leader assign the roles, with up to this many standbys (not in 1.11).
    #[arg(long, value_name = "N")]
    standbys: Option<u8>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("c-node: {message}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), String> {
    // Block the signals before the library spawns its threads, which inherit the mask. A signal then stays pending
    // until `wait` below, and never interrupts one of the library's system calls.
    let mut stop_signals = SigSet::empty();
    stop_signals.add(Signal::SIGTERM);
    stop_signals.add(Signal::SIGINT);
    stop_signals
        .thread_block()
        .map_err(|errno| format!("cannot block signals: {errno}"))?;

    let path = std::env::var_os("DQLITE_LIB").unwrap_or_else(|| "libdqlite.so.0".into());
    let library = Library::open(&path)?;
    let mut node = library.create_node(options.id, &options.address, &options.dir)?;
    node.set_bind_address(&options.address)?;
    if let Some(latency_ms) = options.latency {
        node.set_network_latency_ms(latency_ms)?;
    }
    if let Some(busy_timeout_ms) = options.busy_timeout {
        node.set_busy_timeout_ms(busy_timeout_ms)?;
    }
    if let (Some(threshold), Some(trailing)) =
        (options.snapshot_threshold, options.snapshot_trailing)
    {
        node.set_snapshots(threshold, trailing)?;
    }
    if let Some(standbys) = options.standbys {
        node.manage_roles(standbys)?;
    }
    node.start()?;

    // Ignore a closed stdout: the parent process may not need this line.
    let mut stdout = std::io::stdout();
    let _ = writeln!(
        stdout,
        "listening on {} (version {})",
        options.address,
        library.version()
    );
    let _ = stdout.flush();

    stop_signals
        .wait()
        .map_err(|errno| format!("cannot wait for signals: {errno}"))?;
    node.stop()
}
