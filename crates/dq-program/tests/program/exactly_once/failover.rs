//! Tasks write through two embedded nodes, while a third node leads and is killed, paused or cut off.
//!
//! `DQ_KILLS` sets the number of faults.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use dq_blackbox::faults::{self, Testbed, namespace};
use dq_blackbox::servers::{Kind, Options, needs_system, skip};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, patient, retry, setting, wait_for};
use dq_client::{Batch, Error, Result, Role};
use dq_server::{Database, Node};

const TASKS: usize = 64;
const LATENCY_MS: u32 = 100;

const INCREMENT: &str = "UPDATE counter SET n = n + 1 WHERE task = ?";
const INSERT: &str = "INSERT INTO item (task) VALUES (?) RETURNING id, task, random";

type Item = (i64, i64, i64);

/// Increments a task's counter and inserts an item, in one of three ways.
async fn write(db: &Database, task: i64) -> Result<Item> {
    match task % 8 {
        0 => {
            db.transaction(async |tx| {
                tx.execute(INCREMENT, (task,)).await?;
                tx.query_one(INSERT, (task,)).await
            })
            .await
        }
        1..4 => {
            let mut batch = Batch::new();
            batch.execute_one(INCREMENT, (task,));
            let item = batch.query_one(INSERT, (task,));
            db.batch(batch).await?.get(item)
        }
        _ => {
            assert_eq!(db.execute(INCREMENT, (task,)).await?.rows_affected, 1);
            db.leader().query_one(INSERT, (task,)).await
        }
    }
}

/// Starts the node that suffers the faults, and the two that survive them.
fn start(dir: &std::path::Path) -> (Testbed, [Node; 2]) {
    let seed = setting("DQ_SEED").unwrap_or(1);
    let mut testbed = Testbed::start_kinds(&[Kind::Dq], 0, (&[], &[]), LATENCY_MS, seed);
    // The testbed's own busy timeout is too short for a slow machine.
    let options = Options::default().with(&["--busy-timeout-ms", &TIMEOUT.as_millis().to_string()]);
    let options = options.with(&["--peers", testbed.servers[0].address()]);
    testbed.kill(0);
    testbed.servers[0].set_arguments(options.arguments);
    testbed.start_again(0);
    let nodes = [2, 3].map(|id| {
        let builder = Node::builder(dir.join(id.to_string()))
            .id(id)
            .address(format!("{}:900{id}", namespace::address(0)))
            .insecure(true)
            .bootstrap(false)
            .roles(None)
            .network_latency(Duration::from_millis(LATENCY_MS.into()))
            .busy_timeout(TIMEOUT)
            .client(patient().pool_size(TASKS));
        let node = builder.start().expect("it starts");
        let added = cluster(&testbed.servers).add(id, node.address(), Role::Voter);
        added.expect("it becomes a voter");
        node
    });
    (testbed, nodes)
}

#[test]
#[ignore = "needs root"]
fn no_write_fails_with_its_leader() {
    needs_system("root");
    if let Err(why) = faults::possible() {
        return skip(&why.to_string());
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (mut testbed, nodes) = start(dir.path());
    let pool = nodes[0].pool("app");
    pool.run("CREATE TABLE counter (task INTEGER PRIMARY KEY, n)");
    pool.run("CREATE TABLE item (id INTEGER PRIMARY KEY, task, random DEFAULT (random()))");
    let rows: Vec<_> = (0..TASKS).map(|task| format!("({task}, 0)")).collect();
    pool.run(&format!("INSERT INTO counter VALUES {}", rows.join(",")));

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let databases = nodes
        .each_ref()
        .map(|node| node.database("app").expect("it opens"));
    let stop = Arc::new(AtomicBool::new(false));
    let counts = Arc::new([const { AtomicI64::new(0) }; TASKS]);
    let tasks: [_; TASKS] = std::array::from_fn(|task| {
        let (db, stop, counts) = (
            databases[2 * task / TASKS].clone(),
            stop.clone(),
            counts.clone(),
        );
        runtime.spawn(async move {
            let mut items = Vec::new();
            while !stop.load(SeqCst) {
                items.push(write(&db, task as i64).await?);
                counts[task].fetch_add(1, SeqCst);
            }
            Ok::<_, Error>(items)
        })
    });
    let counts = || counts.each_ref().map(|count| count.load(SeqCst));
    let progress = || {
        let before = counts();
        wait_for(TIMEOUT, "every task writes", || {
            let now = counts();
            (0..TASKS).all(|task| now[task] > before[task] + 1 || tasks[task].is_finished())
        });
    };
    for round in 0..setting("DQ_KILLS").unwrap_or(3) {
        retry(TIMEOUT, || match pool.cluster().leader() {
            Ok(leader) if leader.id == 1 => Ok(()),
            _ => Err(pool.cluster().transfer(Some(1))),
        });
        progress();
        match round % 3 {
            0 => testbed.kill(0),
            1 => testbed.servers[0].pause().expect("paused"),
            _ => testbed.cut_from_all(0),
        }
        progress();
        match round % 3 {
            0 => testbed.start_again(0),
            1 => testbed.servers[0].resume().expect("resumed"),
            _ => testbed.heal(),
        }
    }
    stop.store(true, SeqCst);

    let results = tasks.map(|task| runtime.block_on(task).expect("no panic"));
    let mut returned = results.map(|items| items.expect("no call fails")).concat();
    returned.sort_unstable();
    assert_eq!(
        pool.rows::<Item>("SELECT * FROM item ORDER BY id"),
        returned
    );
    assert_eq!(
        pool.rows::<i64>("SELECT n FROM counter ORDER BY task"),
        counts()
    );
    let resolutions = nodes
        .each_ref()
        .map(|node| node.metrics().expect("it runs").counters.resolutions);
    assert_ne!(resolutions, [[0; 3]; 2], "no fault has hit a write");
    println!("{} items, resolutions {resolutions:?}", returned.len());
}
