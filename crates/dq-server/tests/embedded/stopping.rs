//! What the application sees when its node ends.

#![cfg(feature = "tokio")]

use std::pin::{Pin, pin};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use dq_client::{Batch, Config, ErrorKind, Outcome, Result};
use dq_server::Node;

use crate::common::{TIMEOUT, alone, builder, connect, execute};

const INSERT: &str = "INSERT INTO t VALUES (1)";

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(TIMEOUT, future).await;
    result.expect("the deadline has expired")
}

fn is_pending(future: Pin<&mut impl Future>) -> bool {
    future
        .poll(&mut Context::from_waker(Waker::noop()))
        .is_pending()
}

#[track_caller]
fn check_closed<T>(result: Result<T>) {
    let error = result.err().expect("it is refused");
    let found = (error.kind(), error.outcome());
    assert_eq!(found, (ErrorKind::Closed, Outcome::NotDone), "{error}");
}

/// Starts a leader and a follower. The follower's pools have one connection each.
async fn pair() -> ([Node; 2], [tempfile::TempDir; 2]) {
    let (leader, leader_dir, pool) = alone();
    execute(&pool, "CREATE TABLE t (x)");
    let (follower, dir) = builder(2);
    let follower = follower
        .join([leader.address()])
        .client(Config::new().pool_size(1));
    let follower = follower.start().expect("it starts");
    in_time(follower.ready()).await.expect("it joins");
    ([leader, follower], [leader_dir, dir])
}

#[tokio::test]
async fn follower_finishes_its_own_calls_and_refuses_new_ones() {
    let ([leader, follower], _dirs) = pair().await;
    let db = follower.database("d").expect("it opens");
    let other = follower.pool("d");
    let open = db.begin().await.expect("begun");
    open.execute(INSERT, ()).await.expect("inserted");
    // These wait for the pool's only connection.
    let mut statement = pin!(db.execute(INSERT, ()));
    let mut closure = pin!(db.transaction(async |tx| tx.execute(INSERT, ()).await));
    let mut batch = Batch::new();
    batch.execute(INSERT, ());
    let mut batch = pin!(db.batch(batch));
    assert!(is_pending(statement.as_mut()) && is_pending(closure.as_mut()));
    assert!(is_pending(batch.as_mut()));

    let began = Instant::now();
    let stop = tokio::spawn(follower.clone().stop_async());
    in_time(async {
        while other.get().is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    check_closed(other.execute(INSERT, ()));
    check_closed(db.execute(INSERT, ()).await);
    check_closed(db.transaction(async |_| Ok(())).await);
    check_closed(db.batch(Batch::new()).await);
    check_closed(db.begin().await);
    check_closed(db.leader().get().await);
    check_closed(db.leader().call(|_| Ok(())).await);

    // A read only succeeds while the node runs, which it must unless its wait has expired.
    let count = "SELECT count(*) FROM t";
    let check_rows = async |expected: i64| match db.read().query_one::<i64>(count, ()).await {
        Ok(rows) => assert_eq!(rows, expected),
        Err(error) => assert!(began.elapsed() >= Duration::from_secs(5), "{error}"),
    };
    open.commit().await.expect("committed");
    check_rows(1).await;
    statement.await.expect("inserted");
    check_rows(2).await;
    closure.await.expect("committed");
    check_rows(3).await;
    batch.await.expect("committed");
    in_time(stop).await.expect("no panic").expect("it stops");
    let rows = connect(&leader).query_one::<i64>(count, ());
    assert_eq!(rows.expect(count), 4);
}

#[tokio::test]
async fn forgotten_transaction_does_not_block_a_stop() {
    let node = Node::temporary().expect("it starts");
    let db = node.database("d").expect("it opens");
    let open = db.begin().await.expect("begun");
    let stopped = tokio::spawn(node.stopped());
    in_time(node.stop_async()).await.expect("it stops");
    in_time(stopped).await.expect("no panic").expect("cleanly");
    open.commit().await.expect_err("the node is gone");
}

#[tokio::test]
async fn dropped_follower_closes_its_database() {
    let ([_leader, follower], _dirs) = pair().await;
    let db = follower.database("d").expect("it opens");
    db.execute(INSERT, ()).await.expect("inserted");
    let mut stopped = pin!(follower.stopped());
    assert!(is_pending(stopped.as_mut()));
    drop(follower);
    in_time(stopped).await.expect("cleanly");
    check_closed(db.execute(INSERT, ()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failure_is_reported_to_every_waiter() {
    let (node, dir, pool) = alone();
    let waiters = [(); 2].map(|()| tokio::spawn(node.stopped()));
    tokio::task::yield_now().await;
    // The log cannot create its next segment, whatever its number. Some of these exist already.
    for number in 1..20 {
        let _ = std::fs::create_dir(dir.path().join(format!("open-{number}")));
    }
    let mut connection = pool.get().expect("a connection");
    // The last write would otherwise wait for another leader to tell its outcome.
    let (handle, stopped) = (connection.interrupt_handle(), node.stopped());
    tokio::spawn(async move {
        let _ = stopped.await;
        handle.close();
    });
    let fill =
        |n| connection.execute_batch(&format!("CREATE TABLE t{n} AS SELECT zeroblob(4000000)"));
    (0..20).try_for_each(fill).expect_err("the log fails");

    let why = in_time(node.stopped())
        .await
        .expect_err("failed")
        .to_string();
    assert!(why.contains("open-"), "{why}");
    assert!(node.is_finished());
    for waiter in waiters {
        let result = in_time(waiter).await.expect("no panic");
        assert_eq!(result.expect_err("failed").to_string(), why);
    }
    assert_eq!(node.stop().expect_err("failed").to_string(), why);
}
