//! The metrics of one instance.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The metrics of an instance. They are displayed in Prometheus's text format.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) active: Number,
    standbys: Number,
    pub(crate) used_bytes: Number,
    pub(crate) quota_bytes: Number,
    pub(crate) queued_bytes: Number,
    pub(crate) waiting_calls: Number,
    pub(crate) batches: Number,
    pub(crate) retries: Number,
    pub(crate) sent_bytes: Number,
    pub(crate) fetched_bytes: Number,
    pub(crate) barriers: Number,
    pub(crate) barrier_micros: Number,
    pub(crate) throttled_micros: Number,
}

impl Metrics {
    /// Records how many instances could take over. The lease is up to the caller, and so is counting them.
    pub fn set_standbys(&self, count: usize) {
        self.standbys.set(count as u64);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Number(AtomicU64);

impl Number {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [
            (
                "dq_volume_active",
                &self.active,
                "1 on the holder, and 0 on a standby.",
            ),
            (
                "dq_volume_standbys",
                &self.standbys,
                "Instances that are ready to take over.",
            ),
            (
                "dq_volume_used_bytes",
                &self.used_bytes,
                "What counts against the quota.",
            ),
            ("dq_volume_quota_bytes", &self.quota_bytes, "The quota."),
            (
                "dq_volume_queued_bytes",
                &self.queued_bytes,
                "Estimated size of the changes that are not replicated yet.",
            ),
            (
                "dq_volume_waiting_calls",
                &self.waiting_calls,
                "System calls that are waiting for the cluster.",
            ),
            (
                "dq_volume_batches_total",
                &self.batches,
                "Transactions committed.",
            ),
            (
                "dq_volume_retries_total",
                &self.retries,
                "Failed attempts to commit.",
            ),
            (
                "dq_volume_sent_bytes_total",
                &self.sent_bytes,
                "Size of the committed requests.",
            ),
            (
                "dq_volume_fetched_bytes_total",
                &self.fetched_bytes,
                "Size of the blocks fetched for the local copy.",
            ),
            (
                "dq_volume_barriers_total",
                &self.barriers,
                "System calls that promise durability.",
            ),
            (
                "dq_volume_barrier_seconds_total",
                &self.barrier_micros,
                "Time spent waiting for durability.",
            ),
            (
                "dq_volume_throttled_seconds_total",
                &self.throttled_micros,
                "Time spent waiting for room in the queue.",
            ),
        ];
        for (name, number, help) in all {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            let unit = if name.contains("_seconds") { 1e6 } else { 1.0 };
            let value = number.get() as f64 / unit;
            writeln!(
                f,
                "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}"
            )?;
        }
        Ok(())
    }
}
