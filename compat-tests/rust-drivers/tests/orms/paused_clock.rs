//! The async API in tests that pause tokio's clock. They are here because the workspace builds tokio without `test-util`.

use std::time::Duration;

use dq_server::dq_client::{Batch, ErrorKind, Result};
use dq_server::{Database, Node, TemporaryCluster};
use tokio::time::{self, Instant};

const HOUR: Duration = Duration::from_secs(3600);
const INSERT: &str = "INSERT INTO t VALUES (?)";
const COUNT: &str = "SELECT count(*) FROM t";

async fn open(node: &Node) -> Result<Database> {
    node.ready().await?;
    let db = node.database("d")?;
    db.execute("CREATE TABLE IF NOT EXISTS t (x)", ()).await?;
    Ok(db)
}

/// Writes four rows, each in another way.
async fn write(db: &Database) -> Result<()> {
    db.execute(INSERT, (1,)).await?;
    db.execute(INSERT, (vec![0u8; 100_000],)).await?;
    db.transaction(async |tx| tx.execute(INSERT, (1,)).await)
        .await?;
    let mut batch = Batch::new();
    batch.execute(INSERT, (1,));
    db.batch(batch).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn periodic_job_runs_once_for_each_tick() -> Result<()> {
    let node = Node::temporary().expect("it starts");
    let db = open(&node).await?;
    let job = db.clone();
    tokio::spawn(async move {
        loop {
            time::sleep(HOUR).await;
            write(&job).await.expect("it writes");
        }
    });
    time::sleep(HOUR * 5 + HOUR / 2).await;
    assert_eq!(db.read().query_one::<i64>(COUNT, ()).await?, 20);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cluster_fails_over_while_the_clock_keeps_to_real_time() -> Result<()> {
    let cluster = TemporaryCluster::start().expect("it starts");
    let leader = cluster.leader()?;
    let db = open(&cluster.node((leader + 1) % 3)?).await?;
    let other = cluster.node((leader + 2) % 3)?.database("d")?;
    let mut watch = other.watch(COUNT, ())?;
    let (began, really) = (Instant::now(), std::time::Instant::now());
    assert_eq!(watch.next::<i64>().await?, [0]);
    for rows in [4, 8, 12] {
        if rows == 8 {
            cluster.kill(leader)?;
        }
        write(&db).await?;
        let seen = time::timeout(HOUR, watch.next::<i64>()).await;
        assert_eq!(seen.expect("the clock does not jump")?, [rows]);
        assert_eq!(other.read().query_one::<i64>(COUNT, ()).await?, rows);
    }
    assert!(began.elapsed() <= really.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn waiting_write_outlasts_an_advance_and_lets_the_lock_holder_sleep() -> Result<()> {
    let node = Node::temporary().expect("it starts");
    let db = open(&node).await?;
    let holder = db.begin().await?;
    let hold = async {
        time::sleep(Duration::from_millis(100)).await;
        time::advance(HOUR).await;
        holder.commit().await
    };
    tokio::try_join!(db.execute(INSERT, (1,)), hold).map(drop)
}

#[tokio::test(start_paused = true)]
async fn timeout_expires_in_real_time() -> Result<()> {
    let limit = Duration::from_millis(500);
    let cluster = TemporaryCluster::start().expect("it starts");
    (0..2).try_for_each(|index| cluster.kill(index))?;
    let began = std::time::Instant::now();
    let error = cluster.node(2)?.catch_up_async(limit).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoLeader);
    assert!(began.elapsed() >= limit);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn callers_timeout_expires_while_there_is_no_leader() -> Result<()> {
    let cluster = TemporaryCluster::start().expect("it starts");
    let db = open(&cluster.node(2)?).await?;
    (0..2).try_for_each(|index| cluster.kill(index))?;
    // The first write may use up a connection to the former leader.
    for _ in 0..2 {
        let write = time::timeout(Duration::from_secs(1), db.execute(INSERT, (1,))).await;
        write.expect_err("the caller's timeout comes first");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn changes_reach_a_follower_before_the_clock_jumps() -> Result<()> {
    let cluster = TemporaryCluster::start().expect("it starts");
    let follower = cluster.node((cluster.leader()? + 1) % 3)?;
    let db = open(&follower).await?;
    let mut watch = db.watch(COUNT, ())?;
    assert_eq!(watch.next::<i64>().await?, [0]);
    let (sender, mut counts) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move { while sender.send(watch.next::<i64>().await).is_ok() {} });
    let mut changes = db.changes();
    for rows in 1..=40 {
        db.execute(INSERT, (1,)).await?;
        if rows % 2 == 0 {
            let changed = time::timeout(HOUR, changes.changed()).await;
            changed.expect("the clock does not jump")?;
        } else {
            follower.catch_up_async(HOUR).await?;
            changes.changed().await?;
        }
        let count = time::timeout(HOUR, counts.recv()).await;
        assert_eq!(
            count
                .expect("the clock does not jump")
                .expect("the task runs")?,
            [rows]
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn free_lease_and_stream_hold_the_clock() -> Result<()> {
    let node = Node::temporary().expect("it starts");
    open(&node).await?;
    let call = node.single("job", async |lease| {
        let mut rows = lease.database("d")?.read().stream::<i64>(COUNT, ());
        rows.next().await.expect("there is a row")
    });
    let count = time::timeout(HOUR, call).await;
    assert_eq!(count.expect("the clock does not jump")?, 0);
    Ok(())
}
