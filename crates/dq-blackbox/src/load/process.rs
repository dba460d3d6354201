//! Resource usage of server processes, read from `/proc`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use libc::{major, minor};

/// Ticks per second in `/proc/PID/stat`: a constant of Linux's interface, independent of the
/// kernel's clock.
const TICKS_PER_SECOND: u64 = 100;

/// The resources of a set of processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// User and system CPU time of all threads, in microseconds, with a resolution of 10 ms.
    pub cpu_us: u64,
    /// Resident set size, in bytes.
    pub rss: u64,
    /// Peak resident set size, in bytes.
    pub rss_peak: u64,
    /// Bytes written to disk according to the kernel, which charges a whole page cache folio (up to several MiB on
    /// newer file systems) for each write to it. Accurate for direct I/O, but far too high otherwise. Use
    /// [`device_bytes_written`] for comparisons.
    pub disk_bytes: u64,
    /// Threads now.
    pub threads: u64,
    /// File descriptors now.
    pub files: u64,
}

impl Usage {
    /// Returns the sum over the given processes. A process that cannot be read counts as zero.
    pub fn of(pids: &[u32]) -> Usage {
        pids.iter().fold(Usage::default(), |sum, &pid| {
            let one = Usage::of_one(pid).unwrap_or_default();
            Usage {
                cpu_us: sum.cpu_us + one.cpu_us,
                rss: sum.rss + one.rss,
                rss_peak: sum.rss_peak + one.rss_peak,
                disk_bytes: sum.disk_bytes + one.disk_bytes,
                threads: sum.threads + one.threads,
                files: sum.files + one.files,
            }
        })
    }

    /// Returns the usage since `start`. Memory, threads and files are gauges, so they keep their current values.
    pub fn since(self, start: &Usage) -> Usage {
        Usage {
            cpu_us: self.cpu_us.saturating_sub(start.cpu_us),
            disk_bytes: self.disk_bytes.saturating_sub(start.disk_bytes),
            ..self
        }
    }

    fn of_one(pid: u32) -> Option<Usage> {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let ticks = cpu_ticks(&read("stat")?)?;
        let (status, io) = (read("status")?, read("io")?);
        Some(Usage {
            cpu_us: ticks * (1_000_000 / TICKS_PER_SECOND),
            rss: field(&status, "VmRSS:")? * 1024,
            rss_peak: field(&status, "VmHWM:")? * 1024,
            disk_bytes: field(&io, "write_bytes:")?,
            threads: field(&status, "Threads:")?,
            files: fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
        })
    }
}

/// Returns the bytes that any process has written to the device of a directory; `None` if that is
/// no block device, as for file systems in memory.
pub fn device_bytes_written(dir: &Path) -> Option<u64> {
    /// The unit of the kernel's block statistics, for every device.
    const SECTOR_SIZE: u64 = 512;
    let device = fs::metadata(dir).ok()?.dev() as libc::dev_t;
    let (major, minor) = (major(device), minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    let sectors: u64 = stat.split_ascii_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * SECTOR_SIZE)
}

/// Returns user and system time: the 14th and 15th field. The 2nd is the program's name in
/// parentheses and may contain anything, so fields are counted from the last closing one.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Returns the number after a label at the start of a line.
fn field(text: &str, label: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_ticks_handles_parentheses_in_the_name() {
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 100 0 0 0 7 5 0 0 20 0 1 0 100 0 0";
        assert_eq!(cpu_ticks(stat), Some(12));
        assert_eq!(cpu_ticks("42 (short) S 1"), None);
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn field_matches_only_at_line_start() {
        let io = "rchar: 5\nwchar: 6\ncancelled_write_bytes: 9\nwrite_bytes: 8\n";
        assert_eq!(field(io, "write_bytes:"), Some(8));
        assert_eq!(field(io, "absent:"), None);
    }

    #[test]
    fn usage_is_zero_for_a_missing_process() {
        assert!(Usage::of(&[std::process::id()]).rss > 0);
        assert_eq!(Usage::of(&[u32::MAX]), Usage::default());
        assert_eq!(Usage::of(&[]), Usage::default());
    }
}
