//! Tests of `AsyncPool` against a fake server: cancellation at any time, and transactions.

use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use dq_client::{AsyncPool, Config, Error, ErrorKind, Outcome, RetryPolicy};
use dq_wire::Request;
use tokio::time::timeout;

use crate::fake::{
    self, Action, FakeServer, LEADERSHIP_LOST, NOT_LEADER, config, kind_and_outcome, lost_then,
    refuse,
};

const SOON: Duration = Duration::from_millis(50);

/// A single-connection pool, so that leaking the connection fails the test.
async fn pool(server: &FakeServer) -> AsyncPool {
    let pool = config().pool_size(1).connect_async(server.store(), "db");
    pool.await.expect("connects")
}

/// A server that never responds to the statement `slow`, and optionally not to INTERRUPT either.
fn slow(answers_interrupts: bool) -> FakeServer {
    FakeServer::start(move |request| match request {
        Request::QuerySql { sql: b"slow", .. } => Some(Action::Send(Vec::new())),
        Request::ExecSql { sql: b"slow", .. } => Some(Action::Send(Vec::new())),
        Request::Interrupt { .. } if !answers_interrupts => Some(Action::Send(Vec::new())),
        _ => None,
    })
}

/// Drops a call that does not end by itself, once the server has received `sql` from it.
async fn cancel_at(server: &FakeServer, sql: &str, call: impl Future) {
    let before = server.count(sql);
    let mut call = pin!(call);
    loop {
        let has_arrived = server.count(sql) > before;
        assert!(timeout(SOON, &mut call).await.is_err(), "{sql} has ended");
        if has_arrived {
            return;
        }
    }
}

#[tokio::test]
async fn cancelled_query_keeps_its_connection() {
    let server = slow(true);
    let pool = pool(&server).await;
    for _ in 0..3 {
        let query = pool.query::<i64>("slow", ());
        cancel_at(&server, "slow", query).await;
        let one: i64 = pool.query_one("SELECT 1", ()).await.expect("read");
        assert_eq!(one, 1);
    }
    assert_eq!(server.opened(), 1);
}

#[tokio::test]
async fn unanswered_interrupt_closes_the_connection() {
    let server = slow(false);
    let pool = pool(&server).await;
    cancel_at(&server, "slow", pool.execute("slow", ())).await;
    pool.execute("INSERT", ())
        .await
        .expect("another connection");
    assert_eq!(server.opened(), 2);
}

#[tokio::test]
async fn cancelled_transaction_rolls_back() {
    // SQLite itself rolls back a transaction whose statement is interrupted, if that writes.
    for sql in ["slow", "fast"] {
        let server = slow(true);
        let pool = pool(&server).await;
        let kept = Mutex::new(None);
        let transaction = pool.transaction(async |tx| {
            *kept.lock().expect("not poisoned") = Some(tx.clone());
            tx.query::<i64>(sql, ()).await?;
            std::future::pending::<Result<(), Error>>().await
        });
        cancel_at(&server, sql, transaction).await;
        pool.execute("INSERT", ()).await.expect("executed");
        let kept = kept.into_inner().expect("not poisoned").expect("a handle");
        let late = kept.execute("late", ()).await.expect_err("it has ended");
        assert_eq!(
            kind_and_outcome(&late),
            (ErrorKind::Closed, Outcome::NotDone)
        );
        let want = ["BEGIN IMMEDIATE", sql, "ROLLBACK", "INSERT"];
        assert_eq!(server.statements(), want);
        assert_eq!(server.opened(), 1);
    }
}

#[derive(Debug)]
enum AppError {
    Poor,
    Database(Error),
}

impl From<Error> for AppError {
    fn from(error: Error) -> AppError {
        AppError::Database(error)
    }
}

#[tokio::test]
async fn transaction_retries_only_if_not_done() {
    for (at, code, tries) in [
        ("BEGIN IMMEDIATE", 5, 2),
        ("INSERT", NOT_LEADER, 2),
        ("INSERT", LEADERSHIP_LOST, 2),
        ("INSERT", 19, 1),
        ("COMMIT", NOT_LEADER, 2),
        ("COMMIT", LEADERSHIP_LOST, 1),
    ] {
        let server = FakeServer::once_at(at, refuse(code, "failed once"));
        let pool = pool(&server).await;
        // Spawn it to check that the future is `Send`, as a server's tasks require.
        let transaction = tokio::spawn(async move {
            let sql = String::from("INSERT");
            let done = pool.transaction(async |tx| {
                tx.execute(&sql, ()).await?;
                Ok::<_, AppError>(())
            });
            done.await
        });
        let result = transaction.await.expect("no panic");
        assert_eq!(result.is_ok(), tries == 2, "{at} {code}: {result:?}");
        assert_eq!(server.count("BEGIN IMMEDIATE"), tries, "{at} {code}");
        if let Err(AppError::Database(error)) = result {
            let want = if at == "COMMIT" {
                Outcome::Unknown
            } else {
                Outcome::NotDone
            };
            assert_eq!(error.outcome(), want, "{at} {code}");
        }
    }
}

#[tokio::test]
async fn application_error_rolls_back() {
    let server = FakeServer::start(|_| None);
    let pool = pool(&server).await;
    let runs = AtomicU32::new(0);
    let result: Result<(), AppError> = pool
        .transaction(async |tx| {
            runs.fetch_add(1, Ordering::Relaxed);
            let amount: i64 = tx.query_one("SELECT amount", ()).await?;
            assert_eq!(amount, 1);
            Err(AppError::Poor)
        })
        .await;
    assert!(matches!(result, Err(AppError::Poor)));
    assert_eq!(runs.load(Ordering::Relaxed), 1);
    assert_eq!(
        server.statements(),
        ["BEGIN IMMEDIATE", "SELECT amount", "ROLLBACK"]
    );
}

#[tokio::test]
async fn panic_propagates_and_releases_the_connection() {
    let server = FakeServer::start(|_| None);
    let pool = pool(&server).await;
    let clone = pool.clone();
    let task = tokio::spawn(async move { clone.call::<()>(|_| panic!("on purpose")).await });
    assert!(task.await.expect_err("a panic").is_panic());
    pool.execute("INSERT", ()).await.expect("executed");
    assert_eq!(server.opened(), 1);
}

#[tokio::test]
async fn transaction_guard_commits_or_rolls_back() {
    let server = FakeServer::start(|_| None);
    let pool = pool(&server).await;
    let tx = pool.begin().await.expect("begun");
    tx.execute("one", ()).await.expect("executed");
    tx.commit().await.expect("committed");
    let tx = pool.begin().await.expect("begun");
    tx.execute("two", ()).await.expect("executed");
    drop(tx);
    let tx = pool.begin().await.expect("begun, when the other has ended");
    tx.rollback().await;
    pool.execute("three", ()).await.expect("executed");
    assert_eq!(
        server.statements(),
        [
            "BEGIN IMMEDIATE",
            "one",
            "COMMIT",
            "BEGIN IMMEDIATE",
            "two",
            "ROLLBACK",
            "BEGIN IMMEDIATE",
            "ROLLBACK",
            "three"
        ]
    );
    assert_eq!(server.opened(), 1);
}

#[tokio::test]
async fn self_deadlock_fails_immediately() {
    let server = FakeServer::start(|_| None);
    let pool = AsyncPool::from(server.connect(Config::new().pool_size(2)));
    let other = AsyncPool::connect(server.store(), "other").await;
    let other = other.expect("connects");
    let done = pool.transaction(async |tx| {
        let refused = [
            pool.execute("INSERT", ()).await.expect_err("it waits"),
            pool.execute("PRAGMA user_version = 1", ())
                .await
                .expect_err("it waits"),
            pool.execute("PRAGMA main.user_version(1)", ())
                .await
                .expect_err("it waits"),
            pool.begin().await.expect_err("it waits"),
            pool.transaction(async |tx| tx.execute("INSERT", ()).await)
                .await
                .expect_err("it waits"),
        ];
        for error in refused {
            assert!(error.message().contains("own methods"), "{error}");
            assert_eq!(error.outcome(), Outcome::NotDone);
        }
        // Readers do not wait, and other databases have other locks.
        for sql in [
            "SELECT 1",
            "PRAGMA user_version",
            "PRAGMA table_info(t)",
            "EXPLAIN DELETE FROM t",
        ] {
            let _: i64 = pool.query_one(sql, ()).await?;
        }
        other.execute("INSERT other", ()).await?;
        tx.execute("INSERT", ()).await
    });
    // A concurrent write outside the closure is allowed to wait for the transaction.
    let concurrent = pool.execute("INSERT concurrent", ());
    let (done, concurrent) = tokio::join!(done, concurrent);
    done.expect("committed");
    concurrent.expect("executed");
    pool.execute("INSERT after", ()).await.expect("executed");

    let blocking = pool.blocking().clone();
    let done = tokio::task::spawn_blocking(move || {
        blocking.transaction(RetryPolicy::default(), |tx| {
            let error = blocking.execute("INSERT", ()).expect_err("it waits");
            assert!(error.message().contains("own methods"), "{error}");
            tx.execute("INSERT", ())
        })
    });
    done.await.expect("no panic").expect("committed");
}

#[tokio::test]
async fn idempotent_call_is_retried() {
    let mut failed = 0;
    let server = FakeServer::start(move |request| match request {
        Request::ExecSql { sql: b"INSERT", .. } if failed < 2 => {
            failed += 1;
            Some(refuse(LEADERSHIP_LOST, "failed"))
        }
        _ => None,
    });
    let pool = pool(&server).await;
    let once = pool.execute("INSERT", ()).await.expect_err("not repeated");
    assert_eq!(once.outcome(), Outcome::Unknown);
    let twice = pool.idempotent().execute("INSERT", ()).await;
    twice.expect("repeated");
}

#[tokio::test]
async fn failed_retry_keeps_an_unknown_outcome() {
    let server = lost_then("INSERT", refuse(19, "UNIQUE"));
    let error = pool(&server).await.idempotent().execute("INSERT", ()).await;
    let want = (ErrorKind::Constraint, Outcome::Unknown);
    assert_eq!(kind_and_outcome(&error.expect_err("fails")), want);

    // The closure's second run conflicts with the row that the first run committed.
    let mut commits = 0;
    let server = FakeServer::start(move |request| match fake::sql(request)? {
        b"COMMIT" => {
            commits += 1;
            Some(Action::Close)
        }
        b"INSERT" if commits > 0 => Some(refuse(19, "UNIQUE")),
        _ => None,
    });
    let pool = pool(&server).await.idempotent();
    let error = pool.transaction(async |tx| tx.execute("INSERT", ()).await);
    assert_eq!(error.await.expect_err("fails").outcome(), Outcome::Unknown);
    assert_eq!(server.count("INSERT"), 2);
}

#[tokio::test]
async fn failed_reconnect_keeps_an_unknown_outcome() {
    let mut is_down = false;
    let server = FakeServer::start(move |request| {
        is_down |= fake::sql(request).is_some();
        is_down.then_some(Action::Close)
    });
    let config = config().acquire_timeout(Duration::from_secs(1));
    let pool = AsyncPool::from(server.connect(config)).idempotent();
    let error = pool.execute("INSERT", ()).await.expect_err("no leader");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::NoLeader, Outcome::Unknown)
    );
}

#[tokio::test]
async fn row_error_has_the_outcome_of_its_transaction() {
    let server = FakeServer::start(|_| None);
    let pool = pool(&server).await;
    let sql = "INSERT RETURNING n";
    let rolled_back = pool.transaction(async |tx| tx.query_one::<String>(sql, ()).await);
    let error = rolled_back.await.expect_err("not a string");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::Type, Outcome::NotDone)
    );

    let committed =
        pool.transaction(async |tx| Ok::<_, Error>(tx.query_one::<String>(sql, ()).await));
    let error = committed.await.expect("committed").expect_err("ignored");
    assert_eq!(kind_and_outcome(&error), (ErrorKind::Type, Outcome::Done));
}

#[test]
fn dropped_call_does_not_leave_its_failure_to_the_rollback() {
    // Occupy the only blocking thread, so the future is dropped after the failure arrives but before it is read.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let server = FakeServer::at("fail", refuse(1, "no such table"));
        let pool = pool(&server).await;
        let tx = pool.begin().await.expect("begun");
        let (release, busy) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || busy.recv());
        cancel_at(&server, "fail", tx.execute("fail", ())).await;
        drop((release, tx));
        assert_eq!(pool.query_one::<i64>("SELECT 1", ()).await.ok(), Some(1));
        let want = ["BEGIN IMMEDIATE", "fail", "ROLLBACK", "SELECT 1"];
        assert_eq!(server.statements(), want);
    });
}

#[tokio::test]
async fn unsent_commit_keeps_the_outcome_of_an_earlier_one() {
    let server = FakeServer::at("COMMIT", Action::Close);
    let tx = pool(&server).await.begin().await.expect("begun");
    tx.execute("COMMIT", ()).await.expect_err("lost");
    let error = tx.commit().await.expect_err("closed");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn read_error_has_the_outcome_of_the_transaction_that_returns_it() {
    let server = FakeServer::start(|_| None);
    let (pool, other) = (pool(&server).await, pool(&server).await);
    for (sql, outcome) in [
        ("SELECT 1", Outcome::NotDone),
        // The rollback does not undo this write.
        ("INSERT RETURNING n", Outcome::Done),
    ] {
        let rolled_back = pool.transaction(async |_| other.query_one::<String>(sql, ()).await);
        let error = rolled_back.await.expect_err("not a string");
        assert_eq!(
            kind_and_outcome(&error),
            (ErrorKind::Type, outcome),
            "{sql}"
        );
        let outside = other.query_one::<String>(sql, ()).await;
        assert_eq!(outside.expect_err(sql).outcome(), Outcome::Done);
    }
}

#[tokio::test]
async fn dropped_call_commits_only_if_the_outcome_allows_it() {
    for (before, after, outcome) in [
        ("COMMIT", "INSERT", Outcome::Unknown),
        ("INSERT", "COMMIT", Outcome::NotDone),
    ] {
        let server = FakeServer::start(|_| None);
        let tx = pool(&server).await.begin().await.expect("begun");
        let (began, has_begun) = tokio::sync::oneshot::channel();
        let (ended, has_ended) = tokio::sync::oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let call = tx.call(move |session| {
            began.send(session.execute_batch(before)).expect("sent");
            released.recv().expect_err("released");
            ended.send(session.execute_batch(after)).expect("sent");
            Ok(())
        });
        tokio::select! {
            result = call => panic!("{result:?}"),
            result = has_begun => result.expect("received").expect(before),
        }
        assert_eq!(tx.commit().await.expect_err("dropped").outcome(), outcome);
        drop(release);
        has_ended.await.expect("received").expect_err(after);
        assert_eq!(server.statements()[..2], ["BEGIN IMMEDIATE", before]);
        assert!(server.statements().iter().all(|sql| sql != after));
    }
}

#[tokio::test]
async fn commit_is_unknown_after_statements_outside_its_transaction() {
    let server = FakeServer::start(|_| None);
    let pool = pool(&server).await;
    for texts in [&["ROLLBACK; INSERT"][..], &["COMMIT; BEGIN", "ROLLBACK"]] {
        let tx = pool.begin().await.expect("begun");
        for sql in texts {
            tx.execute(sql, ()).await.expect(sql);
        }
        let error = tx.commit().await.expect_err("rolled back");
        assert_eq!(error.outcome(), Outcome::Unknown, "{texts:?}");
    }
}
