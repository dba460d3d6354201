//! Reads on a follower that holds a lease, while a write that it has received cannot commit.

use std::cell::Cell;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;

use dq_blackbox::metrics;
use dq_blackbox::proxy::{Link, Proxy};
use dq_blackbox::testutil::wait_for;
use dq_server::{BindAddr, ReadMode};
use dq_wire::raft_rpc::{Message, Preamble};
use rusqlite::Connection;

use crate::cluster::{Cluster, TIMEOUT, assert_intact, code, number, run, script};

const FLAG: &str = "SELECT n FROM flag";
const OTHER: &str = "SELECT n FROM other";

/// A leader and a follower, both with a vote.
struct Pair {
    cluster: Cluster,
    /// The leader does not learn that the follower has stored any later entry.
    stored_max: Arc<AtomicU64>,
    /// A connection on the follower.
    db: Connection,
}

fn forward_raft(link: &Link, stored_max: &AtomicU64) -> io::Result<()> {
    loop {
        let mut bytes = vec![0; Preamble::SIZE];
        (&link.client).read_exact(&mut bytes)?;
        let preamble = Preamble::decode(&bytes).unwrap();
        let mut header = vec![0; preamble.header_size as usize];
        (&link.client).read_exact(&mut header)?;
        let mut message = Message::decode(preamble.kind, &header).unwrap();
        if let Message::AppendEntriesResult(result) = &mut message {
            result.last_log_index = result.last_log_index.min(stored_max.load(SeqCst));
        }
        bytes.clear();
        message.encode(preamble.seq, &mut bytes).unwrap();
        link.send(&bytes)?;
    }
}

impl Pair {
    fn start() -> Pair {
        let stored_max = Arc::new(AtomicU64::new(u64::MAX));
        let max = stored_max.clone();
        let proxy = Proxy::start(move |link| {
            link.for_each_request(|request| link.send(&request.to_bytes()))?;
            forward_raft(link, &max)
        });
        let cluster = Cluster::start_each(2, |id, node| {
            let node = node.read_mode(ReadMode::Lease);
            match id {
                1 => {
                    (node.address(&proxy.address)).bind(BindAddr::Tcp(proxy.node.parse().unwrap()))
                }
                _ => node,
            }
        });
        let db = cluster.open(1, "d");
        run(
            &db,
            "CREATE TABLE flag AS SELECT 5 AS n; CREATE TABLE other AS SELECT 7 AS n",
        );
        Pair {
            cluster,
            stored_max,
            db,
        }
    }

    /// Runs `read` while the follower has received `write`, which commits only afterwards. Returns how many reads have begun
    /// under the lease meanwhile, and how many of those have waited.
    fn during(&self, write: &str, read: impl FnOnce()) -> [u64; 2] {
        let (leader, follower) = (self.cluster.node(0), self.cluster.node(1));
        let counts = || {
            let samples = metrics::parse(&follower.metrics().unwrap().to_string());
            ["dq_lease_reads_total", "dq_lease_reads_waited_total"].map(|it| samples[it] as u64)
        };
        wait_for(TIMEOUT, "the follower has a lease", || {
            let before = counts()[0];
            follower.catch_up(TIMEOUT).unwrap();
            counts()[0] > before
        });
        let last = leader.status().unwrap().last_index;
        self.stored_max.store(last, SeqCst);
        thread::scope(|scope| {
            let writer = scope.spawn(|| leader.pool("d").execute(write, ()));
            wait_for(TIMEOUT, "the follower has the entry", || {
                follower.status().unwrap().last_index > last
            });
            let before = counts();
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(read));
            let after = counts();
            self.stored_max.store(u64::MAX, SeqCst);
            writer.join().unwrap().unwrap();
            outcome.unwrap();
            [after[0] - before[0], after[1] - before[1]]
        })
    }

    fn set_flag(&self, n: i64) {
        let pool = self.cluster.node(0).pool("d");
        pool.execute("UPDATE flag SET n = ?", (n,)).unwrap();
    }
}

/// Repeats a scenario until it has the expected counts. On a busy machine, a lease can lapse at any moment.
#[track_caller]
fn until(expected: [u64; 2], scenario: impl Fn(&Pair) -> [u64; 2]) {
    let pair = Pair::start();
    let counts = (0..20).map(|_| {
        pair.set_flag(5);
        // This prepares the statements, which takes a read of its own.
        assert_eq!([FLAG, OTHER].map(|sql| number(&pair.db, sql)), [5, 7]);
        scenario(&pair)
    });
    let others = Vec::from_iter(counts.take_while(|counts| *counts != expected));
    assert!(others.len() < 20, "{others:?}");
    assert_intact(&pair.db);
}

#[test]
fn only_the_changed_page_waits_and_shows_what_is_committed() {
    until([2, 1], |pair| {
        let counts = pair.during("UPDATE flag SET n = 6", || {
            assert_eq!([OTHER, FLAG].map(|sql| number(&pair.db, sql)), [7, 5]);
        });
        // While the entry is in flight, the next read would drop the cache anyway.
        pair.cluster.node(1).catch_up(TIMEOUT).unwrap();
        assert_eq!(number(&pair.db, FLAG), 6, "SQLite has kept the old page");
        counts
    });
}

#[test]
fn embedded_reader_does_the_same() {
    until([2, 1], |pair| {
        let reader = pair.cluster.node(1).reader("d").unwrap().timeout(TIMEOUT);
        let read = |sql| reader.query_one::<i64>(sql, ()).unwrap();
        let counts = pair.during("UPDATE flag SET n = 6", || {
            assert_eq!([OTHER, FLAG].map(read), [7, 5]);
        });
        assert_eq!(read(FLAG), 6);
        counts
    });
}

#[test]
fn cached_version_is_not_taken_for_an_equal_one_in_flight() {
    until([1, 1], |pair| {
        pair.set_flag(6);
        pair.during("UPDATE flag SET n = 5", || {
            assert_eq!(number(&pair.db, FLAG), 6);
        })
    });
}

/// A program polls this value, and reloads its cache through another connection.
#[test]
fn data_version_changes_after_the_commit() {
    until([1, 0], |pair| {
        let polled = Cell::new(0);
        let poll = || number(&pair.db, "PRAGMA data_version");
        poll();
        let counts = pair.during("UPDATE flag SET n = 6", || polled.set(poll()));
        assert_ne!(poll(), polled.get());
        counts
    });
}

#[test]
fn size_of_the_database_is_the_committed_one() {
    until([1, 1], |pair| {
        let grow = "CREATE TABLE IF NOT EXISTS large (a)";
        pair.cluster.node(0).pool("d").execute(grow, ()).unwrap();
        let size = number(&pair.db, "PRAGMA page_count");
        pair.during("INSERT INTO large VALUES (zeroblob(9000))", || {
            assert_eq!(number(&pair.db, "PRAGMA page_count"), size);
        })
    });
}

#[test]
fn transaction_that_has_read_the_earlier_page_cannot_write() {
    until([1, 1], |pair| {
        let counts = pair.during("UPDATE flag SET n = 6", || {
            run(&pair.db, "BEGIN");
            assert_eq!(number(&pair.db, FLAG), 5);
        });
        assert_eq!(number(&pair.db, FLAG), 5);
        assert_eq!(code(script(&pair.db, "UPDATE flag SET n = n + 10")), 517);
        run(&pair.db, "ROLLBACK");
        assert_eq!(number(&pair.db, FLAG), 6);
        counts
    });
}
