//! The asynchronous pool of `dq-client` against one node of dq, with cancelled tasks.

use std::time::Duration;

use dq_blackbox::servers::Server;
use dq_blackbox::testutil;
use dq_client::{AsyncPool, Error, RetryPolicy};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const NUMBERS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

async fn pool(server: &Server, size: usize) -> AsyncPool {
    // Without a request timeout, only cancellation can free a connection.
    let config = testutil::patient().request_timeout(None).pool_size(size);
    let config = config.retry(RetryPolicy::attempts(50));
    let pool = config.connect_async(testutil::store([server]), "test.db");
    pool.await.expect("connects")
}

#[tokio::test]
async fn endless_queries_end_with_their_futures() {
    let server = testutil::single(&[]);
    let pool = pool(&server, 1).await;
    for sql in ["SELECT i FROM n", "SELECT count(*) FROM n"] {
        let sql = format!("{NUMBERS} {sql}");
        let query = pool.query::<i64>(&sql, ());
        timeout(Duration::from_millis(100), query)
            .await
            .expect_err("it has no end");
        let one = pool.query_one::<i64>("SELECT 1", ()).await;
        assert_eq!(one.expect("the only connection"), 1);
    }
}

/// Tasks move money between accounts, and are cancelled at any moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_transactions_are_atomic() {
    const TASKS: u64 = 8;
    const TRANSFERS: u64 = 25;
    let server = testutil::single(&[]);
    let pool = pool(&server, 4).await;
    for sql in [
        "CREATE TABLE account (id INTEGER PRIMARY KEY, amount, moves)",
        "INSERT INTO account VALUES (1, 0, 0), (2, 0, 0)",
    ] {
        pool.execute(sql, ()).await.expect(sql);
    }
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let pool = pool.clone();
        tasks.spawn(async move {
            let mut done = 0u64;
            for number in 0..TRANSFERS {
                let transfer = pool.transaction(async |tx| {
                    let sql =
                        "UPDATE account SET amount = amount + ?, moves = moves + 1 WHERE id = ?";
                    tx.execute(sql, (-1, 1)).await?;
                    sleep(Duration::from_micros(200)).await;
                    tx.execute(sql, (1, 2)).await?;
                    Ok::<_, Error>(())
                });
                // From much too short to long enough on a loaded machine.
                let time_limit = match number + 1 {
                    TRANSFERS => testutil::TIMEOUT,
                    _ => Duration::from_micros((task * TRANSFERS + number) * 200),
                };
                if let Ok(result) = timeout(time_limit, transfer).await {
                    result.expect("committed");
                    done += 1;
                }
            }
            done
        });
    }
    let done: u64 = tasks.join_all().await.iter().sum();
    let sql = "SELECT sum(amount), min(moves), max(moves) FROM account";
    let (sum, min, max): (i64, u64, u64) = pool.query_one(sql, ()).await.expect("read");
    assert_eq!((sum, min), (0, max));
    assert!(
        (done..=TASKS * TRANSFERS).contains(&max),
        "{done} known, {max} done"
    );
    assert!(
        done > 0 && done < TASKS * TRANSFERS,
        "{done} were not cancelled"
    );
    // No transaction still holds the write lock, which the node would have to take away.
    let deleted = pool.execute("DELETE FROM account", ()).await;
    deleted.expect("deleted");
    assert!(!server.log().contains("idle in an open transaction"));
}
