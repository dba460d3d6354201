//! A single node on a file system of its own. Mounting that needs root.

use std::fs::{self, File};
use std::io;
use std::process::Command;

use dq_server::internals::BoundSocket;
use dq_server::{BindAddr, Node};
use tempfile::TempDir;

use super::retry;

pub(super) struct SmallDisk {
    /// The one node.
    pub(super) nodes: Vec<Node>,
    dir: TempDir,
}

impl SmallDisk {
    pub(super) fn start() -> SmallDisk {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", "size=64m", "tmpfs"])
            .arg(dir.path());
        assert!(mount.status().unwrap().success(), "{mount:?}");
        let socket = BoundSocket::bind(&BindAddr::parse("127.0.0.1:0").unwrap()).unwrap();
        let builder = Node::builder(dir.path().join("1")).id(1);
        let builder = builder.address(socket.local_addr().to_string());
        let nodes = vec![builder.start_on(socket).unwrap()];
        SmallDisk { nodes, dir }
    }

    /// Fills the disk, and then the space that the node has allocated in advance.
    pub(super) fn fill(&self) {
        let pool = self.nodes[0].pool("filler");
        retry(|| pool.execute("CREATE TABLE IF NOT EXISTS t (data)", ()));
        let mut file = File::create(self.dir.path().join("filler")).unwrap();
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
        fs::remove_file(self.dir.path().join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = Command::new("umount")
            .arg("-l")
            .arg(self.dir.path())
            .status();
    }
}
