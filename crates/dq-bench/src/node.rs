//! What several benchmarks do with a single server: connect to it, and wait for its snapshots.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use dq_blackbox::servers::Server;
use dq_blackbox::testutil::wait_for;
use dq_client::{Config, MemStore, Pool};

/// Rows of 1,300 bytes in a MiB: three of them fill a page.
pub(crate) const ROWS_PER_MIB: u64 = 256 * 3;

/// The longest wait for a step that takes time in proportion to the data.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) fn connect(server: &Server) -> io::Result<Pool> {
    Config::new()
        .pool_size(1)
        .request_timeout(None)
        .connect(MemStore::new([server.address()]), "size")
        .map_err(io::Error::other)
}

pub(crate) fn wait_for_snapshot(server: &Server) {
    wait_for(TIMEOUT, "no snapshot is being written", || {
        snapshot_under_way(&server.data_dir()).is_ok_and(|is| !is)
    });
}

/// Returns the names of all snapshots' files, including unfinished ones.
fn snapshots(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.contains("snapshot-") {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns whether a file of a snapshot lacks its partner or has a temporary name.
fn snapshot_under_way(dir: &Path) -> io::Result<bool> {
    let names = snapshots(dir)?;
    Ok(names.iter().any(|name| {
        let partner = match name.strip_suffix(".meta") {
            Some(data) => data.to_owned(),
            None => format!("{name}.meta"),
        };
        !name.starts_with("snapshot-") || !names.contains(&partner)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_under_way_until_both_files_have_their_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let under_way = || snapshot_under_way(dir.path()).expect("it can be read");
        fs::write(path("0000000000000001-0000000000000002"), b"").expect("written");
        assert!(!under_way());
        fs::write(path("tmp-snapshot-1-2-3"), b"").expect("written");
        assert!(under_way());
        fs::rename(path("tmp-snapshot-1-2-3"), path("snapshot-1-2-3")).expect("renamed");
        assert!(under_way());
        fs::write(path("snapshot-1-2-3.meta"), b"").expect("written");
        assert!(!under_way());
        assert_eq!(snapshots(dir.path()).expect("it can be read").len(), 2);
    }
}
