//! Embedded nodes, and the faults that they meet.

use std::fs::{self, File};
use std::io;
use std::process::Command;
use std::sync::Arc;

use dq_server::Node;
use tempfile::TempDir;

use super::network::{Dialer, Network};
use super::{TIMEOUT, retry, voters};

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    network: Arc<Network>,
    dir: TempDir,
}

impl Cluster {
    pub(super) fn start(size: u64) -> Cluster {
        Cluster::start_in(tempfile::tempdir().unwrap(), size)
    }

    fn start_in(dir: TempDir, size: u64) -> Cluster {
        let network = Arc::<Network>::default();
        let nodes = voters::start(dir.path(), size, |node, address| {
            let network = network.clone();
            node.dialer(Dialer { network, address })
        });
        Cluster {
            nodes,
            network,
            dir,
        }
    }

    /// Returns the leader or a follower, and another node.
    pub(super) fn pick(&self, leads: bool) -> (&Node, &Node) {
        for node in &self.nodes {
            node.wait_ready(TIMEOUT).unwrap();
        }
        let fits = |node: &Node| node.status().is_some_and(|it| it.leading == leads);
        let index = retry(|| self.nodes.iter().position(fits).ok_or("no such node"));
        (
            &self.nodes[index],
            &self.nodes[(index + 1) % self.nodes.len()],
        )
    }

    pub(super) fn cut_off(&self, node: &Node) {
        self.network.isolate(Some(node.address()));
    }

    pub(super) fn heal(&self) {
        self.network.isolate(None);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.heal();
    }
}

/// A single node on a file system of its own. Mounting that needs root.
pub(super) struct SmallDisk {
    pub(super) cluster: Cluster,
}

impl SmallDisk {
    pub(super) fn start() -> SmallDisk {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", "size=64m", "tmpfs"])
            .arg(dir.path());
        assert!(mount.status().unwrap().success(), "{mount:?}");
        SmallDisk {
            cluster: Cluster::start_in(dir, 1),
        }
    }

    /// Fills the disk, and then the space that the node has allocated in advance.
    pub(super) fn fill(&self) {
        let pool = self.cluster.nodes[0].pool("filler");
        retry(|| pool.execute("CREATE TABLE IF NOT EXISTS t (data)", ()));
        let mut file = File::create(self.cluster.dir.path().join("filler")).unwrap();
        let error = io::copy(&mut io::repeat(1), &mut file).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        for size in [500_000, 20_000, 1] {
            retry(
                || match pool.execute("INSERT INTO t VALUES (randomblob(?))", (size,)) {
                    Err(error) if error.sqlite_code() == Some(13) => Ok(()),
                    other => Err(other),
                },
            );
        }
    }

    pub(super) fn free(&self) {
        fs::remove_file(self.cluster.dir.path().join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        self.cluster.nodes.clear();
        let _ = Command::new("umount")
            .arg("-l")
            .arg(self.cluster.dir.path())
            .status();
    }
}
