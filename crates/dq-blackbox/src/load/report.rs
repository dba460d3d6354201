//! The results of a run.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;

use super::Plan;
use super::process::Usage;

/// The results of a run.
#[derive(Debug, Clone)]
pub struct Report {
    pub plan: Plan,
    /// Latencies of the operations that succeeded, in microseconds.
    pub latency_us: Histogram<u64>,
    /// Failures by the server's code, including refusals that were tried again; -1 for failures
    /// without one.
    pub errors: BTreeMap<i32, u64>,
    /// Resources of the server processes during the measurement.
    pub usage: Usage,
    /// Bytes that any process wrote meanwhile to the device under [`Plan::dir`]; `None` without
    /// one.
    pub device_bytes: Option<u64>,
}

impl Report {
    /// Returns the number of successful operations.
    pub fn operations(&self) -> u64 {
        self.latency_us.len()
    }

    /// Returns the operations per second.
    pub fn rate(&self) -> f64 {
        self.operations() as f64 / self.plan.duration.as_secs_f64()
    }

    /// Returns the latency at a quantile, in milliseconds; 0 if there were no operations.
    pub fn latency_ms(&self, quantile: f64) -> f64 {
        self.latency_us.value_at_quantile(quantile) as f64 / 1000.0
    }

    /// Returns the servers' CPU time per operation, in microseconds.
    pub fn cpu_us_per_operation(&self) -> f64 {
        self.per_operation(self.usage.cpu_us)
    }

    /// Returns the bytes written to the device per operation; 0 without one.
    pub fn device_bytes_per_operation(&self) -> f64 {
        self.per_operation(self.device_bytes.unwrap_or(0))
    }

    /// Returns the failures and refusals per operation.
    pub fn failures_per_operation(&self) -> f64 {
        self.per_operation(self.errors.values().sum())
    }

    fn per_operation(&self, total: u64) -> f64 {
        total as f64 / self.operations().max(1) as f64
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} x {}: {:.0} operations/s, p50 {:.3} ms, p99 {:.3} ms, p99.9 {:.3} ms",
            self.plan.workload,
            self.plan.connections,
            self.rate(),
            self.latency_ms(0.5),
            self.latency_ms(0.99),
            self.latency_ms(0.999),
        )?;
        for (code, count) in &self.errors {
            writeln!(f, "  code {code}: {count} times")?;
        }
        if !self.plan.pids.is_empty() {
            const MIB: f64 = (1 << 20) as f64;
            writeln!(
                f,
                "  servers: {:.0} us CPU per operation, RSS {:.1} MiB (peak {:.1})",
                self.cpu_us_per_operation(),
                self.usage.rss as f64 / MIB,
                self.usage.rss_peak as f64 / MIB,
            )?;
        }
        if self.device_bytes.is_some() {
            writeln!(
                f,
                "  device: {:.0} bytes per operation",
                self.device_bytes_per_operation()
            )?;
        }
        Ok(())
    }
}
