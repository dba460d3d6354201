//! What remains in the process after a test with registered nodes.

use std::process::Command;
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::wait_until;
use dq_server::TemporaryCluster;
use rusqlite::Connection;

use crate::cluster::{number, run};

/// Less than the time for which a database keeps its sessions after its last connection.
const SOON: Duration = Duration::from_secs(8);

/// Returns the numbers of descriptors, threads and temporary files.
fn resources() -> [usize; 3] {
    let places = [
        "/proc/self/fd".into(),
        "/proc/self/task".into(),
        std::env::temp_dir(),
    ];
    places.map(|place| place.read_dir().unwrap().count())
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn dropped_cluster_leaves_no_descriptor_thread_or_file() {
    const IS_CHILD: &str = "DQ_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_none() {
        let dir = tempfile::tempdir().unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", thread::current().name().unwrap()])
            .env(IS_CHILD, "1")
            .env("TMPDIR", dir.path())
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        return assert!(printed.contains(" 1 passed"), "{printed}");
    }
    let (before, cluster) = (resources(), TemporaryCluster::start().unwrap());
    let pools = [0, 1, 2].map(|index| {
        let node = cluster.node(index).unwrap();
        dq_sqlite::register_as(&node, &format!("dq{index}")).unwrap();
        let db = Connection::open(format!("file:d?vfs=dq{index}")).unwrap();
        run(&db, &format!("CREATE TABLE t{index} AS SELECT 1"));
        assert_eq!(number(&db, "SELECT * FROM t0"), 1);
        let pool = node.pool("d");
        pool.execute("UPDATE t0 SET \"1\" = 1", ()).unwrap();
        pool
    });
    drop(cluster);
    wait_until(SOON, resources, |now| *now == before);
    drop(pools);
}
