//! Writers of one process that commit together.
//!
//! On a busy machine, a turn can run out of time, and waiters can pass one whose request seems to have no leader. So tests
//! that need a certain group repeat until the proxy has seen it.

use std::cell::RefCell;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Barrier, Mutex};
use std::thread;
use std::time::Duration;

use dq_blackbox::proxy::Proxy;
use dq_blackbox::testutil::wait_for;
use dq_client::{Config, MemStore, Pool};
use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN};
use dq_wire::pages::{Notification, PageRequest};
use rusqlite::Connection;

use crate::cluster::{
    Cluster, GROUP_COMMIT, TIMEOUT, assert_intact, code, number, reason, run, script,
};
use crate::proxy::{Fault, NextFault, Resuming, behind_proxy, forward, start_with};

/// What happens to the next commit.
#[derive(Clone, Copy)]
enum Mishap {
    Fault(Fault),
    /// Another writer takes the lock, and runs this.
    Overtaken(&'static str),
    /// It is stored, but the client cannot find out.
    Unknown,
}

/// A COMMIT as the leader has received it.
#[derive(Debug, Clone, Copy)]
struct Commit {
    pages: u32,
    keeps_lock: bool,
}

#[derive(Default)]
struct Traffic {
    mishap: Option<Mishap>,
    is_resuming_refused: bool,
    commits: Vec<Commit>,
}

/// Two nodes. The writers are on the follower, and reach the leader through a proxy.
struct Lab {
    cluster: Cluster,
    traffic: Arc<Mutex<Traffic>>,
}

type Work<'a> = &'a (dyn Fn(&Connection) -> rusqlite::Result<()> + Sync);

impl Lab {
    fn start() -> Lab {
        Lab::start_with(|_| true)
    }

    /// Spares the commits that give up the lock. In these tests, a writer that got it instead would wait for the first.
    fn for_kept_locks() -> Lab {
        Lab::start_with(|commit| commit.keeps_lock)
    }

    fn start_with(is_target: fn(&Commit) -> bool) -> Lab {
        let traffic = Arc::<Mutex<Traffic>>::default();
        let seen = traffic.clone();
        let proxy = Proxy::start(move |link| {
            link.for_each_request(|frame| {
                let (fault, mut traffic) = (NextFault::default(), seen.lock().unwrap());
                let mut mishap = None;
                if let Some(Ok(PageRequest::Commit { total, next, .. })) =
                    PageRequest::from_message(&frame.header, &frame.body)
                {
                    traffic.commits.push(Commit {
                        pages: total,
                        keeps_lock: next.is_some(),
                    });
                    mishap = traffic
                        .mishap
                        .take()
                        .filter(|_| traffic.commits.last().is_some_and(is_target));
                    traffic.is_resuming_refused = matches!(mishap, Some(Mishap::Unknown));
                }
                let resuming = if traffic.is_resuming_refused {
                    Resuming::Fails
                } else {
                    Resuming::Works
                };
                drop(traffic);
                match mishap {
                    Some(Mishap::Fault(it)) => *fault.lock().unwrap() = Some(it),
                    Some(Mishap::Unknown) => *fault.lock().unwrap() = Some(Fault::LostResponse),
                    Some(Mishap::Overtaken(sql)) => {
                        let mut unlock = Vec::new();
                        PageRequest::Notify(Notification::Unlock).encode(&mut unlock);
                        link.send(&unlock)?;
                        let leader = MemStore::new([link.node.peer_addr()?.to_string()]);
                        Pool::connect(leader, "d")
                            .unwrap()
                            .execute(sql, ())
                            .unwrap();
                    }
                    None => {}
                }
                forward(link, frame, &fault, resuming)
            })?;
            link.forward_bytes(|_| {})
        });
        let cluster = start_with(&proxy, 1, 2);
        Lab { cluster, traffic }
    }

    fn open<const N: usize>(&self) -> [Connection; N] {
        [(); N].map(|()| self.cluster.open_with(1, "d", GROUP_COMMIT))
    }

    /// Starts from an empty table `t`, and runs the transactions in order. Returns their codes and the commits.
    fn round<const N: usize>(
        &self,
        dbs: &mut [Connection; N],
        mishap: Option<Mishap>,
        work: [Work<'_>; N],
    ) -> ([i32; N], Vec<Commit>) {
        let reset = "DROP TABLE IF EXISTS t; DROP TABLE IF EXISTS a; DROP TABLE IF EXISTS b; CREATE TABLE t (n UNIQUE, data)";
        self.cluster.node(0).pool("d").execute(reset, ()).unwrap();
        *self.traffic.lock().unwrap() = Traffic {
            mishap,
            ..Traffic::default()
        };
        let codes = queue_up(&self.cluster, dbs, work);
        (
            codes,
            std::mem::take(&mut *self.traffic.lock().unwrap()).commits,
        )
    }

    fn rows(&self) -> Vec<i64> {
        self.cluster
            .node(0)
            .pool("d")
            .query("SELECT n FROM t ORDER BY n", (), |row| row.get::<i64>(0))
            .unwrap()
    }
}

thread_local! {
    static QUEUED: RefCell<Option<Sender<()>>> = const { RefCell::new(None) };
}

/// Makes the transactions wait for the lock in this order, and then lets them run. Returns their codes.
fn queue_up<const N: usize>(
    cluster: &Cluster,
    dbs: &mut [Connection; N],
    work: [Work<'_>; N],
) -> [i32; N] {
    fn report_and_wait(_: i32) -> bool {
        QUEUED.take().inspect(|queued| queued.send(()).unwrap());
        thread::sleep(Duration::from_micros(200));
        true
    }
    let blocker = cluster.open(0, "d");
    run(&blocker, "BEGIN IMMEDIATE");
    thread::scope(|scope| {
        let mut dbs = dbs.iter_mut();
        let threads = work.map(|work| {
            let ((queued, is_queued), db) = (mpsc::channel(), dbs.next().unwrap());
            db.busy_handler(Some(report_and_wait)).unwrap();
            run(db, "SELECT * FROM t");
            let thread = scope.spawn(move || {
                QUEUED.set(Some(queued));
                code(work(db))
            });
            is_queued.recv().unwrap();
            thread
        });
        run(&blocker, "ROLLBACK");
        threads.map(|thread| thread.join().unwrap())
    })
}

fn insert(n: i64) -> impl Fn(&Connection) -> rusqlite::Result<()> + Sync {
    move |db| db.execute("INSERT INTO t (n) VALUES (?)", [n]).map(drop)
}

#[test]
fn waiting_writers_share_one_commit_and_a_failed_one_takes_none_with_it() {
    let lab = Lab::start();
    let mut dbs = lab.open();
    let rolls_back = |db: &Connection| script(db, "BEGIN IMMEDIATE; DELETE FROM t; ROLLBACK");
    let counts = |db: &Connection| script(db, "INSERT INTO t (n) SELECT 10 * count(*) FROM t");
    wait_for(TIMEOUT, "there is one commit", || {
        let work: [Work<'_>; 6] = [
            &insert(1),
            &insert(1),
            &insert(2),
            &rolls_back,
            &counts,
            &insert(2),
        ];
        let (codes, commits) = lab.round(&mut dbs, None, work);
        // A waiter can be passed by the others, which changes who fails and what is counted.
        let rows = lab.rows();
        assert_eq!(
            [codes[0] + codes[1], codes[2] + codes[5], codes[3], codes[4]],
            [2067, 2067, 0, 0]
        );
        assert!(matches!(rows[..], [0, 1, 2] | [1, 2, 10 | 20]), "{rows:?}");
        commits.len() == 1 && (codes, rows) == ([0, 2067, 0, 0, 0, 2067], vec![1, 2, 20])
    });
}

#[test]
fn writers_commit_alone_without_the_option_or_after_attach() {
    for (parameters, setup) in [
        ("", "SELECT 1"),
        (GROUP_COMMIT, "ATTACH ':memory:' AS other"),
    ] {
        let (_, cluster) = behind_proxy(Resuming::Works);
        cluster
            .node(0)
            .pool("d")
            .execute("CREATE TABLE t (n)", ())
            .unwrap();
        let mut dbs = [(); 3].map(|()| cluster.open_with(1, "d", parameters));
        dbs.iter().for_each(|db| run(db, setup));
        let codes = queue_up(&cluster, &mut dbs, [&insert(1), &insert(2), &insert(3)]);
        assert_eq!((codes, cluster.requests("page_commit")), ([0; 3], 3));
    }
}

#[test]
fn lone_writer_takes_one_lock_and_one_commit() {
    let lab = Lab::start();
    let [db] = lab.open();
    run(&db, "CREATE TABLE t (n); INSERT INTO t VALUES (0)");
    let requests =
        || ["page_lock", "page_commit", "page_read"].map(|kind| lab.cluster.requests(kind));
    let [locks, commits, reads] = requests();
    for _ in 0..20 {
        run(&db, "INSERT INTO t VALUES (zeroblob(3000))");
    }
    assert_eq!(requests(), [locks + 20, commits + 20, reads]);
}

#[test]
fn commit_does_not_wait_for_a_later_transaction() {
    let lab = Lab::for_kept_locks();
    let mut dbs = lab.open();
    let (reader, returned) = (Mutex::new(lab.open::<1>()), Barrier::new(2));
    let first = |db: &Connection| {
        let result = insert(1)(db);
        returned.wait();
        result
    };
    let second = |db: &Connection| {
        script(
            db,
            "BEGIN IMMEDIATE; INSERT INTO t (n) SELECT max(n) + 1 FROM t",
        )?;
        returned.wait();
        assert_eq!(
            number(&reader.lock().unwrap()[0], "SELECT sum(n) FROM t"),
            1
        );
        script(db, "COMMIT")
    };
    let faults = [
        Fault::Refusal,
        Fault::LostResponse,
        Fault::LostRequest,
        Fault::HalfOpen,
    ];
    for mishap in faults
        .map(|it| Some(Mishap::Fault(it)))
        .into_iter()
        .chain([None])
    {
        wait_for(TIMEOUT, "the lock is kept", || {
            let (codes, commits) = lab.round(&mut dbs, mishap, [&first, &second]);
            assert_eq!((codes, lab.rows()), ([0, 0], vec![1, 2]));
            commits[0].keeps_lock
        });
    }
}

#[test]
fn read_through_another_connection_loses_no_update() {
    let cluster = Cluster::start(2, |node| node);
    // sqlx takes no URI parameters, so its read pool has a VFS of its own.
    dq_sqlite::register_as(cluster.node(1), "read-pool").unwrap();
    for (writes, reads) in [
        ("local", "local"),
        ("local", "linearizable"),
        ("linearizable", "local"),
    ] {
        let name = format!("{writes}-{reads}");
        let open = || cluster.open_with(1, &name, &format!("{GROUP_COMMIT}&dq_reads={writes}"));
        run(&open(), "CREATE TABLE t AS SELECT 0 AS n");
        thread::scope(|scope| {
            for writer in [(); 6].map(|()| open()) {
                let uri = format!("file:{name}?vfs=read-pool&mode=ro&dq_reads={reads}");
                let reader = Connection::open(uri).unwrap();
                scope.spawn(move || {
                    for _ in 0..10 {
                        run(&writer, "BEGIN IMMEDIATE");
                        let n = number(&reader, "SELECT n FROM t");
                        run(&writer, &format!("UPDATE t SET n = {n} + 1; COMMIT"));
                    }
                });
            }
        });
        assert_eq!(number(&open(), "SELECT n FROM t"), 60, "{name}");
    }
}

#[test]
fn large_transaction_goes_alone() {
    let lab = Lab::start();
    let mut dbs = lab.open();
    let large = |db: &Connection| script(db, "INSERT INTO t VALUES (2, zeroblob(2000000))");
    wait_for(
        TIMEOUT,
        "the large one runs in the turn of the first",
        || {
            let (codes, commits) = lab.round(&mut dbs, None, [&insert(1), &large, &insert(3)]);
            assert_eq!((codes, lab.rows()), ([0; 3], vec![1, 2, 3]));
            let is_large = commits.iter().map(|it| it.pages > 400);
            commits[0].keeps_lock && is_large.eq([false, true, false])
        },
    );
}

#[test]
fn every_member_of_a_lost_group_gets_its_true_outcome() {
    let lab = Lab::start();
    let mut dbs = lab.open();
    let ignored = |db: &Connection| script(db, "INSERT OR IGNORE INTO t (n) VALUES (1)");
    let overtaken = Mishap::Overtaken("INSERT INTO t (n) VALUES (9)");
    for (mishap, expected, rows) in [
        (overtaken, [NOT_DONE; 3], vec![9]),
        (
            Mishap::Unknown,
            [OUTCOME_UNKNOWN, NOT_DONE, OUTCOME_UNKNOWN],
            vec![1, 2],
        ),
    ] {
        wait_for(TIMEOUT, "there is one group", || {
            let (codes, commits) =
                lab.round(&mut dbs, Some(mishap), [&insert(1), &ignored, &insert(2)]);
            let stored = lab.rows();
            for (code, n) in codes.into_iter().zip([1, 1, 2]) {
                assert!(code != 0 || stored.contains(&n), "{codes:?} {stored:?}");
            }
            assert_eq!(
                codes[2] == NOT_DONE,
                !stored.contains(&2),
                "{codes:?} {stored:?}"
            );
            !commits[0].keeps_lock && (codes, &stored) == (expected, &rows)
        });
        assert!(
            dbs.iter()
                .all(|db| db.is_autocommit() && !reason(db).is_empty())
        );
    }
}

#[test]
fn transaction_on_a_lost_group_fails_and_forgets_its_schema() {
    let lab = Lab::for_kept_locks();
    let mut dbs = lab.open();
    let returned = Barrier::new(2);
    let first = |db: &Connection| {
        let result = script(
            db,
            "BEGIN IMMEDIATE; CREATE TABLE a (n); CREATE TABLE b (n); COMMIT",
        );
        returned.wait();
        result
    };
    let second = |db: &Connection| {
        let inserted = script(
            db,
            "BEGIN IMMEDIATE; SELECT * FROM t; INSERT INTO a VALUES (1)",
        );
        if inserted.is_err() {
            run(db, "ROLLBACK");
        }
        returned.wait();
        inserted.and_then(|()| script(db, "COMMIT"))
    };
    // This gives the same schema cookie, and swaps the root pages.
    let mishap = Mishap::Overtaken("BEGIN; CREATE TABLE b (n); CREATE TABLE a (n); COMMIT");
    wait_for(TIMEOUT, "the second runs on the first", || {
        let (codes, commits) = lab.round(&mut dbs, Some(mishap), [&first, &second]);
        commits[0].keeps_lock && codes == [NOT_DONE; 2]
    });
    run(&dbs[1], "INSERT INTO a VALUES (2)");
    let pool = lab.cluster.node(0).pool("d");
    assert_eq!(
        pool.query("SELECT n FROM a", (), |row| row.get::<i64>(0))
            .unwrap(),
        [2]
    );
    assert_intact(&dbs[0]);
}

#[test]
fn lost_group_does_not_deny_the_commit_of_an_attached_database() {
    let lab = Lab::for_kept_locks();
    let mut dbs = lab.open();
    let other = lab.cluster.open(1, "other");
    run(&other, "CREATE TABLE copy (n)");
    let returned = Barrier::new(2);
    let first = |db: &Connection| {
        let result = insert(1)(db);
        returned.wait();
        result
    };
    let second = |db: &Connection| {
        run(
            db,
            "BEGIN IMMEDIATE; ATTACH 'other' AS other; DELETE FROM copy; INSERT INTO copy SELECT n FROM t",
        );
        returned.wait();
        script(db, "COMMIT")
    };
    let mishap = Mishap::Overtaken("INSERT INTO t (n) VALUES (9)");
    wait_for(TIMEOUT, "the second runs on the first", || {
        let (codes, commits) = lab.round(&mut dbs, Some(mishap), [&first, &second]);
        run(&dbs[1], "DETACH other");
        commits[0].keeps_lock && codes == [NOT_DONE, OUTCOME_UNKNOWN]
    });
    assert_eq!(number(&other, "SELECT n FROM copy"), 1);
}

#[test]
fn local_queue_keeps_the_busy_timeout() {
    let cluster = Cluster::start(1, |node| node);
    let open = |name| {
        let db = cluster.open_with(0, name, GROUP_COMMIT);
        db.busy_timeout(Duration::from_millis(100)).unwrap();
        db
    };
    // Two connections on one thread take the locks of two databases in opposite order.
    let (first, second) = (open("x"), open("y"));
    run(
        &first,
        "CREATE TABLE t (n); ATTACH 'file:y?dq_group_commit=1' AS other",
    );
    run(
        &second,
        "CREATE TABLE t (n); ATTACH 'file:x?dq_group_commit=1' AS other",
    );
    for db in [&first, &second] {
        run(db, "BEGIN; INSERT INTO main.t VALUES (1)");
    }
    for db in [&first, &second] {
        assert_eq!(code(script(db, "INSERT INTO other.t VALUES (2)")), 5);
    }
    run(&second, "ROLLBACK");
    run(&first, "INSERT INTO other.t VALUES (2); COMMIT");
    assert_eq!(
        number(
            &second,
            "SELECT main.t.n * 10 + other.t.n FROM main.t, other.t"
        ),
        21
    );
}

#[test]
fn writers_keep_their_commits_through_changes_of_leader() {
    let cluster = Cluster::start(3, |node| node);
    run(&cluster.open(0, "d"), "CREATE TABLE t (n)");
    let dbs = Vec::from_iter((0..12).map(|at| cluster.open_with(1 + at % 2, "d", GROUP_COMMIT)));
    let (results, is_done) = (Mutex::new(Vec::new()), Mutex::new(false));
    thread::scope(|scope| {
        for (at, db) in dbs.into_iter().enumerate() {
            let (results, is_done) = (&results, &is_done);
            scope.spawn(move || {
                for n in (at as i64..)
                    .step_by(12)
                    .take_while(|_| !*is_done.lock().unwrap())
                {
                    let code = code(insert(n)(&db));
                    results.lock().unwrap().push((n, code));
                }
            });
        }
        let progress = || {
            let goal = results.lock().unwrap().len() + 100;
            wait_for(TIMEOUT, "writers go on", || {
                results.lock().unwrap().len() > goal
            });
        };
        let operator =
            dq_client::Cluster::new(Config::new(), MemStore::new([cluster.node(1).address()]));
        for id in [2, 3, 1] {
            progress();
            wait_for(TIMEOUT, "the leader changes", || {
                operator.transfer(Some(id)).is_ok()
            });
        }
        progress();
        cluster.stop(0);
        progress();
        *is_done.lock().unwrap() = true;
    });
    let results = results.into_inner().unwrap();
    assert!(
        results.iter().all(|(_, code)| [0, NOT_DONE].contains(code)),
        "{results:?}"
    );
    let mut acknowledged = Vec::from_iter(
        results
            .iter()
            .filter(|(_, code)| *code == 0)
            .map(|(n, _)| *n),
    );
    acknowledged.sort_unstable();
    let stored: Vec<i64> = cluster
        .node(1)
        .pool("d")
        .query("SELECT n FROM t ORDER BY n", (), |row| row.get::<i64>(0))
        .unwrap();
    assert_eq!(stored, acknowledged);
}
