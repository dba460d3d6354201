//! How much memory this process may use, for the sizes that must be smaller on a small machine.
//!
//! Limits are read from cgroup v1 or v2, for the process's own group and all its ancestors. In a container the
//! process's own path may not exist, in which case the root group is the container's.

use std::fs::read_to_string;
use std::path::Path;

/// Returns how many bytes a single piece of bulk work may keep on the heap, such as a log entry that is being received.
///
/// Half of the memory holds pages, and a quarter is left to the kernel's cache and the application. A node needs 32 MiB of
/// the rest whatever it does.
pub fn for_bulk_work() -> usize {
    let bytes = allowed(Path::new("/")).map_or(u64::MAX, |all| (all / 4).saturating_sub(32 << 20));
    usize::try_from(bytes.max(8 << 20)).unwrap_or(usize::MAX)
}

/// Returns how many bytes a node can keep on the heap for a moment, at the cost of the kernel's cache.
pub fn beside_pages() -> usize {
    let bytes = allowed(Path::new("/")).map_or(u64::MAX, |all| (all / 2).saturating_sub(32 << 20));
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the machine's memory in bytes.
fn machine(root: &Path) -> Option<u64> {
    let text = read_to_string(root.join("proc/meminfo")).ok()?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib = total.trim().strip_suffix("kB")?.trim();
    Some(kib.parse::<u64>().ok()? << 10)
}

/// Asks the kernel for the machine's memory in bytes.
#[cfg(target_os = "linux")]
fn machine_by_system_call() -> Option<u64> {
    Some(nix::sys::sysinfo::sysinfo().ok()?.ram_total())
}

#[cfg(target_os = "macos")]
fn machine_by_system_call() -> Option<u64> {
    use sysctl::{Ctl, Sysctl};

    let size = Ctl::new("hw.memsize").and_then(|it| it.value_string());
    size.ok()?.parse().ok()
}

/// Returns the memory available to this process under the machine's and the cgroups' limits, in bytes. `root` is the root of the
/// file system.
pub fn allowed(root: &Path) -> Option<u64> {
    // systemd's `ProcSubset=pid` hides the file. It comes first because LXCFS shows a container's limit there.
    let machine = machine(root).or_else(machine_by_system_call);
    cgroups(root).into_iter().chain(machine).min()
}

/// Returns the lowest limit of the process's cgroups in bytes.
fn cgroups(root: &Path) -> Option<u64> {
    let groups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        if controllers.is_empty() {
            // Above `memory.high` the kernel throttles the process.
            let limit = |file| lowest(&root.join("sys/fs/cgroup"), path, file);
            limit("memory.max")
                .into_iter()
                .chain(limit("memory.high"))
                .min()
        } else if controllers.split(',').any(|name| name == "memory") {
            lowest(
                &root.join("sys/fs/cgroup/memory"),
                path,
                "memory.limit_in_bytes",
            )
        } else {
            None
        }
    });
    limits.min()
}

/// Returns the lowest limit of this cgroup and its ancestors.
fn lowest(top: &Path, path: &str, file: &str) -> Option<u64> {
    let group = top.join(path.trim_start_matches('/'));
    let groups = group.ancestors().take_while(|group| group.starts_with(top));
    // If there is no limit, the file contains `max` or does not exist.
    let limits =
        groups.filter_map(|group| read_to_string(group.join(file)).ok()?.trim().parse().ok());
    limits.min()
}
