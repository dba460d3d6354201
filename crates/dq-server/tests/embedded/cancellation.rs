//! Cancel safety of the async client: futures are dropped at random points, against a real node behind an unreliable
//! network.
//!
//! For a different run: `DQ_SEED=7 DQ_CANCEL_CALLS=5000 cargo test --workspace --test embedded cancellation::`.
#![cfg(feature = "tokio")]

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::thread;
use std::time::Duration;

use dq_blackbox::proxy::Proxy;
use dq_blackbox::testutil::setting;
use dq_client::{AsyncConnection, AsyncPool, Config, ErrorKind, MemStore, Outcome, Result};
use dq_server::{BindAddr, Node};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::common;

const TASKS: u64 = 4;

/// Rows of a large result, which takes several messages.
const LARGE: usize = 1_500;

const INSERT: &str = "INSERT INTO t VALUES (?1 * 10000 + ?2, ?1)";

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        self.0 % bound
    }

    fn fork(&mut self) -> Rng {
        Rng(!self.below(u64::MAX))
    }
}

/// Starts a node whose address is that of a proxy, which delays, splits and cuts its responses.
fn node_behind_proxy(rng: Rng) -> (Node, TempDir) {
    let rng = Mutex::new(rng);
    let proxy = Proxy::start_with(
        |link| link.forward_bytes(|_| {}),
        move |link| {
            let rng = rng.lock().expect("not poisoned").fork();
            pass_responses(&link.node, &link.client, rng)
        },
    );
    let (builder, dir) = common::builder(1);
    let builder = builder
        .address(proxy.address)
        .bind(BindAddr::parse(&proxy.node).expect("an address"));
    (builder.start().expect("it starts"), dir)
}

fn pass_responses(mut server: &TcpStream, mut client: &TcpStream, mut rng: Rng) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    while let count @ 1.. = server.read(&mut buffer)? {
        // Split at a word boundary, so that it often falls between two messages.
        let split = rng.below(count as u64) as usize / 8 * 8;
        client.write_all(&buffer[..split])?;
        match rng.below(100) {
            0..2 => break,
            2..50 => thread::sleep(Duration::from_micros(rng.below(2_000))),
            _ => {}
        }
        client.write_all(&buffer[split..count])?;
    }
    Ok(())
}

/// Drops a future after it has been pending `polls` times: at once, or when it is next woken.
async fn drop_after<T>(polls: u64, at_once: bool, future: impl Future<Output = T>) -> Option<T> {
    let (mut future, mut left) = (pin!(future), polls);
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if left == 0 && at_once => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Insert,
    Prepared,
    Select,
    LargeSelect,
    LargeReturning,
    Failing,
    Transaction,
    /// A statement between its two rows fails, and the transaction continues.
    TransactionPastFailure,
    /// Its function returns the error of a statement.
    FailingTransaction,
    DroppedTransaction,
}

impl Call {
    const ALL: [Call; 10] = [
        Call::Insert,
        Call::Prepared,
        Call::Select,
        Call::LargeSelect,
        Call::LargeReturning,
        Call::Failing,
        Call::Transaction,
        Call::TransactionPastFailure,
        Call::FailingTransaction,
        Call::DroppedTransaction,
    ];

    /// Returns the number of rows that the call writes if it takes effect.
    fn rows(self) -> usize {
        match self {
            Call::Insert | Call::Prepared => 1,
            Call::Transaction | Call::TransactionPastFailure => 2,
            Call::LargeReturning => LARGE,
            _ => 0,
        }
    }

    /// Makes the call, and checks that each of its results carries the token.
    async fn run(self, db: &AsyncPool, token: i64) -> Result<()> {
        let numbers =
            format!("WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {LARGE})");
        match self {
            Call::Insert => {
                let done = db.execute(INSERT, (token, 0)).await?;
                assert_eq!(done.last_insert_id, token * 10000);
            }
            Call::Prepared => {
                let done = db.call(move |session| session.prepare(INSERT)?.execute((token, 0)));
                assert_eq!(done.await?.last_insert_id, token * 10000);
            }
            Call::Select => assert_eq!(db.query_one::<i64>("SELECT ?", (token,)).await?, token),
            Call::LargeSelect | Call::LargeReturning => {
                let sql = match self {
                    Call::LargeSelect => "SELECT ? FROM n",
                    _ => "INSERT INTO t SELECT ?1 * 10000 + i, ?1 FROM n RETURNING token",
                };
                let rows: Vec<i64> = db.query(&format!("{numbers} {sql}"), (token,)).await?;
                assert!(rows == [token; LARGE], "{token} got {:?}", rows.first());
            }
            Call::Failing => return Err(fail(&db.get().await?, token).await),
            Call::DroppedTransaction => insert(&*db.begin().await?, token, 0).await?,
            _ => {
                let transaction = db.transaction(async |tx| {
                    insert(&tx, token, 0).await?;
                    match self {
                        Call::FailingTransaction => return Err(fail(&tx, token).await),
                        Call::TransactionPastFailure => drop(fail(&tx, token).await),
                        _ => {}
                    }
                    insert(&tx, token, 1).await
                });
                transaction.await?;
            }
        }
        Ok(())
    }
}

async fn insert(connection: &AsyncConnection, token: i64, part: i64) -> Result<()> {
    let done = connection.execute(INSERT, (token, part)).await?;
    assert_eq!(done.last_insert_id, token * 10000 + part);
    Ok(())
}

/// Runs a statement whose error carries the token.
async fn fail(connection: &AsyncConnection, token: i64) -> dq_client::Error {
    let sql = format!("DELETE FROM missing_{token}");
    let error = connection.execute(&sql, ()).await.expect_err(&sql);
    check_error(&error, token);
    error
}

/// Checks that an error is the caller's own, or that of a cut connection.
#[track_caller]
fn check_error(error: &dq_client::Error, token: i64) {
    let is_cut = matches!(error.kind(), ErrorKind::Io | ErrorKind::Closed);
    let is_own = error.message() == format!("no such table: missing_{token}");
    assert!(is_cut || is_own, "{token} got {error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_drops_leave_each_caller_its_own_result() {
    let mut rng = Rng(setting("DQ_SEED").unwrap_or(1));
    let calls = setting("DQ_CANCEL_CALLS").unwrap_or(400);
    let (node, _dir) = node_behind_proxy(rng.fork());
    let local = node.database("d").expect("it opens");
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, token INTEGER)";
    local.execute(table, ()).await.expect("created");
    // Use fewer connections than tasks, so that each is reused immediately.
    let config = Config::new().pool_size(2);
    let db = AsyncPool::from(config.connect_lazy(MemStore::new([node.address()]), "d"));

    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..TASKS {
        let (db, mut rng) = (db.clone(), rng.fork());
        tasks.spawn(async move {
            let mut history = Vec::new();
            for token in (0..calls).map(|number| (1 + number * TASKS + task) as i64) {
                let call = Call::ALL[rng.below(Call::ALL.len() as u64) as usize];
                let polls = [1, 2, 2, 3, 4, 5 + rng.below(6), u64::MAX, u64::MAX];
                let polls = polls[rng.below(8) as usize];
                let result = drop_after(polls, rng.below(2) == 0, call.run(&db, token)).await;
                let outcome = result.map(|result| match result {
                    Ok(()) => Outcome::Done,
                    Err(error) => {
                        check_error(&error, token);
                        error.outcome()
                    }
                });
                history.push((token, call, outcome));
            }
            history
        });
    }
    let history = tasks.join_all().await.concat();

    // This also shows that no dropped transaction has kept the write lock.
    let tx = local.begin().await.expect("begun");
    let counts = tx.query("SELECT token, count(*) FROM t GROUP BY token", ());
    let written: BTreeMap<i64, usize> = counts.await.expect("read").into_iter().collect();
    for &(token, call, outcome) in &history {
        let rows = written.get(&token).copied().unwrap_or(0);
        let is_true = match outcome {
            Some(Outcome::Done) => rows == call.rows(),
            Some(Outcome::NotDone) => rows == 0,
            Some(Outcome::Unknown) | None => rows == 0 || rows == call.rows(),
        };
        assert!(is_true, "{call:?} {token} is {outcome:?}, with {rows} rows");
    }
    let [committed, not_committed, unknown] = node.metrics().expect("it runs").counters.resolutions;
    assert!(committed + not_committed > 0, "no write was cut off");
    assert_eq!(unknown, 0);
    for outcome in [Some(Outcome::Done), Some(Outcome::NotDone), None] {
        let occurs = history.iter().any(|call| call.2 == outcome);
        assert!(occurs, "no call was {outcome:?}");
    }
}

#[test]
fn dropped_transaction_releases_the_lock_without_the_runtime() {
    let (node, _dir, pool) = common::alone();
    common::execute(&pool, "CREATE TABLE t (id INTEGER PRIMARY KEY, token)");
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    let db = node.database("d").expect("it opens");
    for has_running_clone in [false, true] {
        runtime.block_on(async {
            let tx = db.begin().await.expect("begun");
            insert(&tx, 1, 0).await.expect("inserted");
            if has_running_clone {
                let clone = AsyncConnection::clone(&tx);
                let endless =
                    "WITH n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n";
                tokio::spawn(async move { clone.query_one::<i64>(endless, ()).await });
                tokio::task::yield_now().await;
            }
        });
        let deleted = pool.execute("DELETE FROM t", ()).expect("the lock is free");
        assert_eq!(deleted.rows_affected, 0);
    }
}
