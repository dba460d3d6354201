//! Work on exactly one instance.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::{setting, wait_for};
use dq_client::{Batch, Config, Error, ErrorKind, Outcome, Result, RetryPolicy};
use dq_server::{Lease, Node, TemporaryCluster};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;

use crate::common::{TIMEOUT, execute};

/// So long that a test would time out if a lease had to expire.
const FOR_EVER: Duration = Duration::from_secs(7000);

#[derive(Debug)]
enum Event {
    Began(usize),
    Dropped(usize),
}

struct ReportDrop(usize, UnboundedSender<Event>);

impl Drop for ReportDrop {
    fn drop(&mut self) {
        let _ = self.1.send(Event::Dropped(self.0));
    }
}

fn compete(
    node: Node,
    index: usize,
    duration: Duration,
    events: UnboundedSender<Event>,
) -> JoinHandle<Result<()>> {
    tokio::spawn(async move {
        let work = async |_| {
            let _running = ReportDrop(index, events.clone());
            events.send(Event::Began(index)).unwrap();
            pending().await
        };
        node.single_for("job", duration, work).await
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_handed_over_at_a_stop_and_at_a_drop() {
    let cluster = TemporaryCluster::start().unwrap();
    let (sender, mut events) = unbounded_channel();
    let mut calls = Vec::from_iter(
        (0..3).map(|at| compete(cluster.node(at).unwrap(), at, FOR_EVER, sender.clone())),
    );
    let mut next = async || {
        tokio::time::timeout(TIMEOUT, events.recv())
            .await
            .unwrap()
            .unwrap()
    };
    let Event::Began(first) = next().await else {
        panic!("nothing has begun");
    };
    cluster.node(first).unwrap().stop_async().await.unwrap();
    assert_eq!(
        (&mut calls[first]).await.unwrap().unwrap_err().kind(),
        ErrorKind::Closed
    );
    let (Event::Dropped(dropped), Event::Began(second)) = (next().await, next().await) else {
        panic!("two have run at once");
    };
    assert_eq!(dropped, first);
    calls[second].abort();
    let (Event::Dropped(dropped), Event::Began(third)) = (next().await, next().await) else {
        panic!("two have run at once");
    };
    assert_eq!((dropped, first + second + third), (second, 3));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_is_cancelled_before_the_lease_passes_on() {
    let cluster = TemporaryCluster::start().unwrap();
    let (sender, mut events) = unbounded_channel();
    let call = |at| {
        compete(
            cluster.node(at).unwrap(),
            at,
            Duration::from_millis(3500),
            sender.clone(),
        )
    };
    let mut next = async || {
        tokio::time::timeout(TIMEOUT, events.recv())
            .await
            .unwrap()
            .unwrap()
    };
    let _first = call(1);
    assert!(matches!(next().await, Event::Began(1)));
    let second = call(2);
    cluster.cut_off(1).unwrap();
    assert!(matches!(
        (next().await, next().await),
        (Event::Dropped(1), Event::Began(2))
    ));
    second.abort();
    cluster.heal(1).unwrap();
    assert!(matches!(
        (next().await, next().await),
        (Event::Dropped(2), Event::Began(1))
    ));
}

#[tokio::test]
async fn stop_releases_the_lease_of_a_call_that_nobody_polls() {
    let cluster = TemporaryCluster::start().unwrap();
    let [node, other] = [1, 2].map(|index| cluster.node(index).unwrap());
    let began = tokio::sync::Notify::new();
    let mut call = std::pin::pin!(node.single_for("job", FOR_EVER, async |_| {
        began.notify_one();
        pending::<Result<()>>().await
    }));
    tokio::select! {
        ended = &mut call => panic!("{ended:?}"),
        () = began.notified() => node.clone().stop().unwrap(),
    }
    let next = other.single_for("job", FOR_EVER, async |_| Ok::<_, Error>(()));
    tokio::time::timeout(TIMEOUT, next).await.unwrap().unwrap();
    assert_eq!(call.await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_does_not_release_the_lease_of_work_that_blocks() {
    let cluster = TemporaryCluster::start().unwrap();
    let [node, other] = [1, 2].map(|index| cluster.node(index).unwrap());
    let is_running = Arc::new(AtomicBool::new(false));
    let (holder, flag) = (node.clone(), is_running.clone());
    tokio::spawn(async move {
        let work = async |_| {
            flag.store(true, SeqCst);
            tokio::task::block_in_place(|| thread::sleep(Duration::from_millis(1500)));
            flag.store(false, SeqCst);
            pending::<Result<()>>().await
        };
        holder.single("job", work).await
    });
    wait_for(TIMEOUT, "it runs", || is_running.load(SeqCst));
    let next = other.single("job", async |_| Ok::<_, Error>(is_running.load(SeqCst)));
    let (overlaps, stopped) = tokio::join!(next, node.stop_async());
    stopped.unwrap();
    assert!(!overlaps.unwrap());
}

#[tokio::test]
async fn only_the_former_holders_own_handle_is_refused() {
    let node = Node::temporary().unwrap();
    let plain = node.database("d").unwrap();
    plain.execute("CREATE TABLE t (n)", ()).await.unwrap();
    let insert = "INSERT INTO t VALUES (1)";
    let former = node
        .single("a", async |lease| lease.database("d"))
        .await
        .unwrap();
    let open = former.begin().await.unwrap();
    open.execute(insert, ()).await.unwrap();
    let open = std::sync::Mutex::new(Some(open));
    let both = node.single("a", async |a| {
        let open = open.lock().unwrap().take().unwrap();
        let mut batch = Batch::new();
        batch.execute(insert, ());
        for refused in [
            open.commit().await,
            former.execute(insert, ()).await.map(drop),
            former.batch(batch).await.map(drop),
            former
                .transaction(async |tx| tx.execute(insert, ()).await.map(drop))
                .await,
            former
                .leader()
                .query_one::<i64>("INSERT INTO t VALUES (1) RETURNING n", ())
                .await
                .map(drop),
        ] {
            let error = refused.unwrap_err();
            assert_eq!(
                (error.sqlite_code(), error.outcome()),
                (Some(8), Outcome::NotDone),
                "{error}"
            );
        }
        node.single("b", async |b| {
            for db in [a.database("d")?, b.database("d")?, plain.clone()] {
                db.execute("INSERT INTO t VALUES (10)", ()).await?;
            }
            former
                .leader()
                .query_one::<i64>("SELECT sum(n) FROM t", ())
                .await
        })
        .await
    });
    assert_eq!(both.await.unwrap(), 30);
    let unnamed = node.single("", async |_| Ok::<_, Error>(())).await;
    assert_eq!(unnamed.unwrap_err().kind(), ErrorKind::Type);
}

/// As if the holder's clock had stopped, so that the fence is the first to tell.
#[tokio::test]
async fn error_after_a_takeover_leads_back_to_standing_by() {
    let (node, runs) = (Node::temporary().unwrap(), AtomicI64::new(0));
    let work = async |lease: Lease| {
        if runs.fetch_add(1, SeqCst) == 0 {
            execute(
                &node.pool(".dq-leases"),
                "REPLACE INTO lease VALUES ('job', 'other', 0, 0)",
            );
        }
        let db = lease.database("d")?;
        db.execute("CREATE TABLE t (n)", ()).await?;
        db.execute("nonsense", ()).await
    };
    let error = node.single_for("job", FOR_EVER, work).await.unwrap_err();
    assert_eq!((error.sqlite_code(), runs.into_inner()), (Some(1), 2));
}

/// Each run leaves two threads behind that go on writing through its lease, as a holder does that was paused with its clock.
/// `DQ_SINGLE_SEED` and `DQ_SINGLE_FAULTS` choose the faults.
#[cfg(target_os = "linux")]
#[test]
fn no_write_of_a_former_holder_follows_its_successors_first() {
    let (seed, faults) = (
        setting("DQ_SINGLE_SEED").unwrap_or(1),
        setting("DQ_SINGLE_FAULTS").unwrap_or(6),
    );
    let quick = Duration::from_secs(1);
    let client = Config::new()
        .acquire_timeout(quick)
        .request_timeout(Some(quick))
        .retry(RetryPolicy::never());
    let cluster = TemporaryCluster::start_with(3, |_, node| node.client(client.clone())).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for name in ["a", "b"] {
        let pool = cluster.node(0).unwrap().pool(name);
        wait_for(TIMEOUT, "it is created", || {
            pool.execute("CREATE TABLE IF NOT EXISTS t (run)", ())
                .is_ok()
        });
    }
    let (runs, refusals) = (Arc::new(AtomicI64::new(0)), Arc::new(AtomicI64::new(0)));
    // The latest run that has written, times three, plus its node.
    let (latest, is_over) = (
        Arc::new(AtomicI64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let pauses = [(); 3].map(|()| Arc::new(std::sync::Mutex::new(())));
    let start = |index: usize| {
        let shared = (
            runs.clone(),
            refusals.clone(),
            latest.clone(),
            is_over.clone(),
        );
        let (node, pause) = (cluster.node(index).unwrap(), pauses[index].clone());
        runtime.spawn(async move {
            let work = async |lease: Lease| {
                let run = shared.0.fetch_add(1, SeqCst) + 1;
                // What the successor reads first is final, also in another database.
                let (a, b) = (lease.database("a")?, lease.database("b")?);
                let last = "SELECT coalesce(max(rowid), 0) FROM t";
                let seen: i64 = a.read().query_one(last, ()).await?;
                b.execute("INSERT INTO t VALUES (json_array(?, ?))", (run, seen))
                    .await?;
                for _ in 0..2 {
                    let (pool, (_, refusals, latest, is_over)) =
                        (a.leader().blocking().clone(), shared.clone());
                    thread::spawn(move || {
                        while !is_over.load(SeqCst) {
                            match pool.execute("INSERT INTO t VALUES (?)", (run,)) {
                                Ok(_) => drop(latest.fetch_max(3 * run + index as i64, SeqCst)),
                                Err(error) if error.sqlite_code() == Some(8) => {
                                    refusals.fetch_add(1, SeqCst);
                                    return;
                                }
                                Err(_) => thread::sleep(Duration::from_millis(20)),
                            }
                        }
                    });
                }
                loop {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    // Work that is paused in the middle of a poll cannot be cancelled, and writes when it resumes.
                    tokio::task::block_in_place(|| {
                        drop(pause.lock());
                        a.leader()
                            .blocking()
                            .execute("INSERT INTO t VALUES (?)", (run,))
                            .ok()
                    });
                }
            };
            while node
                .single_for::<(), Error, _>("job", 2 * quick, work)
                .await
                .is_err()
                && !node.is_finished()
            {}
        })
    };
    let mut calls = Vec::from_iter((0..3).map(start));
    let after = |former: i64| {
        wait_for(TIMEOUT, "a later run writes", || {
            latest.load(SeqCst) / 3 > former / 3
        });
        latest.load(SeqCst)
    };
    let mut current = after(0);
    for fault in 0..faults {
        let (holder, choice) = (
            current as usize % 3,
            xxhash_rust::xxh3::xxh3_64_with_seed(&[fault as u8], seed),
        );
        thread::sleep(Duration::from_millis(choice % 200));
        if choice >> 8 & 1 == 1 {
            let leader = cluster.node(cluster.leader().unwrap()).unwrap();
            leader.hand_over(quick);
        }
        match (fault + seed) % 3 {
            0 => {
                cluster.kill(holder).unwrap();
                current = after(current);
                cluster
                    .restart(holder)
                    .unwrap()
                    .wait_ready(TIMEOUT)
                    .unwrap();
                calls[holder] = start(holder);
            }
            1 => {
                let _paused = (fault % 2 == 1).then(|| pauses[holder].lock());
                cluster.cut_off(holder).unwrap();
                current = after(current);
                cluster.heal(holder).unwrap();
                cluster.node(holder).unwrap().wait_ready(TIMEOUT).unwrap();
            }
            _ => {
                std::mem::replace(&mut calls[holder], start(holder)).abort();
                current = after(current);
            }
        }
    }
    wait_for(TIMEOUT, "a former holder is refused", || {
        refusals.load(SeqCst) > 0
    });
    is_over.store(true, SeqCst);
    let read = |name| {
        cluster
            .node(0)
            .unwrap()
            .reader(name)
            .unwrap()
            .timeout(TIMEOUT)
    };
    let stored: Vec<i64> = read("a")
        .query("SELECT run FROM t ORDER BY rowid", (), |row| row.get(0))
        .unwrap();
    assert!(stored.is_sorted(), "seed {seed}");
    assert!(BTreeSet::from_iter(&stored).len() as u64 > faults);
    let check = |row: &dq_client::Row<'_>| {
        let (run, seen): (i64, usize) = (row.get(0)?, row.get(1)?);
        assert!(
            stored.iter().skip(seen).all(|later| *later >= run),
            "seed {seed}, run {run}"
        );
        Ok(())
    };
    read("b")
        .for_each("SELECT run ->> 0, run ->> 1 FROM t", (), check)
        .unwrap();
}
