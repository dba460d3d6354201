//! The network traffic of a process, according to the kernel's TCP statistics.

use std::io;
use std::process::Command;

/// Returns the payload that a process has received on the TCP connections that it has open.
pub(super) fn bytes_received(pid: u32) -> io::Result<u64> {
    let output = Command::new("ss").arg("-tinpHO").output().ok();
    let output = output.filter(|output| output.status.success());
    let output = output.ok_or_else(|| io::Error::other("cannot run ss (package iproute2)"))?;
    let (text, owner) = (
        String::from_utf8_lossy(&output.stdout),
        format!("pid={pid},"),
    );
    let sockets = text.lines().filter(|line| line.contains(&owner));
    let words = sockets.flat_map(str::split_whitespace);
    let counts = words.filter_map(|word| word.strip_prefix("bytes_received:")?.parse::<u64>().ok());
    Ok(counts.sum())
}
