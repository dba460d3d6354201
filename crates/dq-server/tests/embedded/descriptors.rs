//! A node whose application has used up the file descriptors of the process.

use std::fs::File;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::in_own_process;
use dq_server::Node;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::common::{alone, execute};

/// More megabytes than fit in the log segments that are already open.
const ROWS: usize = 32;

/// Longer than a node waits for a descriptor while it starts or stops.
const STALL: Duration = Duration::from_secs(3);

/// No file can be opened while this exists, even if others are closed.
pub(crate) struct Shortage(u64, u64);

impl Shortage {
    pub(crate) fn begin() -> Shortage {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
        setrlimit(Resource::RLIMIT_NOFILE, 3, hard).expect("lowered");
        File::open("/dev/null").expect_err("no descriptor is left");
        Shortage(soft, hard)
    }
}

impl Drop for Shortage {
    fn drop(&mut self) {
        setrlimit(Resource::RLIMIT_NOFILE, self.0, self.1).expect("restored");
    }
}

/// Writes during a shortage until the log stalls. Returns the number of acknowledged rows, and a channel with a message
/// for each further one.
fn stall(pool: dq_client::Pool) -> (Shortage, usize, Receiver<()>) {
    execute(&pool, "CREATE TABLE t (x)");
    let mut connection = pool.get().expect("a connection");
    let shortage = Shortage::begin();
    let (acknowledge, acknowledged) = mpsc::channel();
    thread::spawn(move || {
        let insert = "INSERT INTO t VALUES (zeroblob(1000000))";
        (0..ROWS).try_for_each(|_| {
            connection.execute(insert, ()).ok()?;
            acknowledge.send(()).ok()
        })
    });
    let mut rows = 0;
    loop {
        match acknowledged.recv_timeout(STALL) {
            Ok(()) => rows += 1,
            Err(RecvTimeoutError::Timeout) => return (shortage, rows, acknowledged),
            Err(RecvTimeoutError::Disconnected) => panic!("the writer ended after {rows} rows"),
        }
    }
}

#[test]
fn shortage_is_waited_out() {
    in_own_process(|| {
        let (node, _dir, pool) = alone();
        let (shortage, rows, acknowledged) = stall(pool);
        drop(shortage);
        assert_eq!(rows + acknowledged.iter().count(), ROWS);
        node.stop().expect("it has not failed");
    });
}

#[test]
fn shortage_does_not_block_a_stop() {
    in_own_process(|| {
        let (node, dir, pool) = alone();
        let again = Node::builder(dir.path()).id(1).address(node.address());
        let (shortage, rows, acknowledged) = stall(pool);
        node.stop().expect_err("the log cannot be closed");
        drop(shortage);
        let rows = rows + acknowledged.iter().count();
        let node = again.start().expect("it starts");
        let stored = node
            .pool("d")
            .query_one::<usize>("SELECT count(*) FROM t", ());
        assert!(stored.expect("read") >= rows);
    });
}
