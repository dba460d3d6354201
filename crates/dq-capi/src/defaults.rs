//! Defaults for settings that applications written for C dqlite do not know about or leave unset.
//!
//! A writer waits for another client's transaction, where C dqlite fails it immediately. A leader serves reads without
//! contacting its peers, as in C dqlite, but only while it holds a lease, and only where its clock cannot stop unnoticed.
//! Environment variables override both. Their values are spelled as for the options of `dq-server run`.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use dq_server::ReadMode;
use dq_server::internals::{options, page_memory};

/// How long a writer waits for another client's open transaction. 0 behaves like C dqlite.
const BUSY_TIMEOUT: &str = "DQ_BUSY_TIMEOUT_MS";

/// How long a client may leave its transaction idle while others wait to write. 0 means no limit, as in C dqlite.
const IDLE_TRANSACTION_TIMEOUT: &str = "DQ_IDLE_TRANSACTION_TIMEOUT_MS";

/// Whether a stale transaction is refreshed instead of getting code 517.
const REFRESH_TRANSACTIONS: &str = "DQ_REFRESH_TRANSACTIONS";

/// Whether changed rows are reported before earlier commits are durable.
const EARLY_RESULTS: &str = "DQ_EARLY_RESULTS";

/// The read mode: `lease`, `quorum` or `leader`.
const READS: &str = "DQ_READS";

/// Whether a corrupt end of the log is dropped. By default, it is unless the node is the only voter.
const AUTO_RECOVERY: &str = "DQ_AUTO_RECOVERY";

/// The IP address and port at which to serve metrics.
const METRICS_ADDRESS: &str = "DQ_METRICS_ADDRESS";

/// Whether the log carries page deltas.
const PAGE_DELTAS: &str = "DQ_PAGE_DELTAS";

/// The size of the data above which snapshots are checkpoints, such as `4G`, or `never`.
const CHECKPOINT_ABOVE: &str = "DQ_CHECKPOINT_ABOVE";

/// Whether to reset the process's connections to a silent former leader.
const RESET_SILENT_LEADER: &str = "DQ_RESET_SILENT_LEADER";

/// The default busy timeout. The environment or the application can override it.
const BUSY_TIMEOUT_MS: u64 = 5000;

/// The default idle transaction timeout. The environment can override it.
const IDLE_TRANSACTION_TIMEOUT_MS: u64 = 60_000;

/// Parses an environment variable. Returns `None` if it is unset or, with a warning, if it is invalid.
fn value<T, E: Display>(name: &str, parse: impl Fn(&str) -> Result<T, E>) -> Option<T> {
    let text = std::env::var_os(name)?;
    let text = text.to_string_lossy();
    parse(&text)
        .inspect_err(|why| log::warn!("{name}={text}: invalid value, using the default: {why}"))
        .ok()
}

fn timeout(name: &str, default_ms: u64) -> Duration {
    Duration::from_millis(value(name, options::timeout_ms).unwrap_or(default_ms))
}

fn is_on(name: &str) -> bool {
    value(name, dq_os::parse_switch).unwrap_or(false)
}

pub(crate) fn auto_recovery() -> Option<bool> {
    value(AUTO_RECOVERY, dq_os::parse_switch)
}

pub(crate) fn busy_timeout() -> Duration {
    timeout(BUSY_TIMEOUT, BUSY_TIMEOUT_MS)
}

pub(crate) fn idle_transaction_timeout() -> Duration {
    timeout(IDLE_TRANSACTION_TIMEOUT, IDLE_TRANSACTION_TIMEOUT_MS)
}

pub(crate) fn refresh_transactions() -> bool {
    is_on(REFRESH_TRANSACTIONS)
}

pub(crate) fn early_results() -> bool {
    is_on(EARLY_RESULTS)
}

/// Returns the mode that the environment asks for.
pub(crate) fn read_mode() -> Option<ReadMode> {
    let mode = value(READS, options::read_mode);
    mode.inspect(|mode| log::info!("read mode: {mode:?}, as {READS} says"))
}

/// A hypervisor can pause a machine together with its clock, and a lease then outlasts the promises behind it.
pub(crate) fn read_mode_for_this_machine() -> ReadMode {
    if is_bare_metal(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()) {
        log::info!("a leader serves reads under its lease, since this machine has no hypervisor");
        return ReadMode::Lease;
    }
    log::info!(
        "a leader confirms reads with a quorum, since a hypervisor may be able to stop this machine's clock. If it is never \
         paused, {READS}=lease makes reads faster"
    );
    ReadMode::Quorum
}

/// Only x86 lists `flags`, and reports a hypervisor among them. Other processors cannot tell.
fn is_bare_metal(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|flags| flags.split_whitespace().all(|flag| flag != "hypervisor"))
}

pub(crate) fn metrics_address() -> Option<SocketAddr> {
    value(METRICS_ADDRESS, str::parse)
}

pub(crate) fn page_deltas() -> bool {
    is_on(PAGE_DELTAS)
}

pub(crate) fn reset_silent_leader() -> bool {
    is_on(RESET_SILENT_LEADER)
}

/// C dqlite cannot load a checkpoint, so by default only data that exceeds the memory limit gets one.
pub(crate) fn checkpoint_above() -> u64 {
    value(CHECKPOINT_ABOVE, page_memory::parse_threshold).unwrap_or_else(page_memory::default_limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_apply_without_variables() {
        // No test of this process sets the variables.
        assert_eq!(busy_timeout(), Duration::from_secs(5));
        assert_eq!(idle_transaction_timeout(), Duration::from_secs(60));
        assert_eq!((read_mode(), auto_recovery()), (None, None));
        assert!(!page_deltas());
        assert!(!reset_silent_leader());
    }

    #[test]
    fn machine_that_cannot_tell_counts_as_virtual() {
        assert!(is_bare_metal("processor\t: 0\nflags\t\t: fpu sse2 vmx\n"));
        assert!(!is_bare_metal("flags\t\t: fpu hypervisor lahf_lm\n"));
        assert!(!is_bare_metal("processor\t: 0\nFeatures\t: fp asimd\n"));
        assert!(!is_bare_metal(""));
    }
}
