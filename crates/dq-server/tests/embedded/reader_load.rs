//! Reads with many tasks, statements and tables.
#![cfg(feature = "tokio")]

use std::ffi::{c_char, c_int, c_void};
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use dq_blackbox::schemas::many_tables;
use dq_client::{FromRow, Result, Row};
use dq_server::{Extension, Node};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::common::{self, TIMEOUT};

/// A row whose conversion takes as many milliseconds as its value says.
struct Pause;

impl FromRow for Pause {
    fn from_row(row: &Row<'_>) -> Result<Pause> {
        thread::sleep(Duration::from_millis(row.get(0)?));
        Ok(Pause)
    }
}

#[tokio::test]
async fn many_tasks_share_few_connections() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    extern "C" fn count(_: *mut c_void, _: *mut *mut c_char, _: *const c_void) -> c_int {
        OPENED.fetch_add(1, Ordering::Relaxed);
        0
    }

    // SAFETY: `count` does not use its arguments.
    let (node, _dir, _) = common::alone_with(|it| it.extension(unsafe { Extension::new(count) }));
    let mut tasks = JoinSet::new();
    for db in vec![node.database("d").unwrap(); 200] {
        tasks.spawn(async move {
            for _ in 0..3 {
                db.read().query_one::<Pause>("SELECT 2", ()).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    // On a busy machine, a few reads are interrupted for so long that they lose their turn.
    let most = 40 + 2 * thread::available_parallelism().unwrap().get();
    assert!(OPENED.load(Ordering::Relaxed) <= most, "{OPENED:?}");
}

#[tokio::test]
async fn unfinished_reads_hold_up_no_other() {
    static GATE: tokio::sync::RwLock<()> = tokio::sync::RwLock::const_new(());
    struct Blocked;
    impl FromRow for Blocked {
        fn from_row(_: &Row<'_>) -> Result<Blocked> {
            drop(GATE.blocking_read());
            Ok(Blocked)
        }
    }

    let node = Node::temporary().unwrap();
    let reader = node.database("d").unwrap().read().local();
    let (closed, sql) = (GATE.write().await, "SELECT abs(-7)");
    // As in a buffered stream, these are started and then not polled for a while.
    let mut slow = Vec::from_iter((0..100).map(|_| Box::pin(reader.query_one::<Blocked>(sql, ()))));
    for read in &mut slow {
        assert!(poll_fn(|context| Poll::Ready(read.as_mut().poll(context).is_pending())).await);
    }
    let short = timeout(TIMEOUT, reader.query_one::<i64>(sql, ())).await;
    assert_eq!(short.unwrap().unwrap(), 7);
    drop(closed);
    for read in slow {
        read.await.unwrap();
    }
}

#[test]
fn statements_stay_prepared_beside_a_large_schema() {
    let (node, _dir, pool) = common::alone();
    common::execute(&pool, &many_tables(300));
    let reader = node.reader("d").unwrap();
    for table in (0..300).cycle().take(3 * 300) {
        let sql = format!("SELECT name FROM t{table} WHERE id = ?");
        reader.query_optional::<String>(&sql, (1,)).unwrap();
        pool.query_optional::<String>(&sql, (1,)).unwrap();
    }
    // A statement is kept from its second use at the latest.
    let reused = "SELECT count(*) FROM sqlite_stmt WHERE sql LIKE 'SELECT name %' AND run >= 2";
    assert_eq!(reader.query_one::<i64>(reused, ()).unwrap(), 300);
    assert_eq!(pool.query_one::<i64>(reused, ()).unwrap(), 300);
}

#[test]
fn statement_cache_is_bounded_and_keeps_what_recurs() {
    let node = Node::temporary().unwrap();
    let reader = node.reader("d").unwrap();
    for memory in [0..1 << 20, 2 << 20..5 << 20] {
        for n in 0..500 {
            for sql in ["SELECT 1", &format!("SELECT length('{n:8000}')")] {
                reader.query_one::<i64>(sql, ()).unwrap();
            }
        }
        let used = node.metrics().unwrap().levels.sqlite_memory;
        assert!(memory.contains(&used), "{used}");
    }
    let runs = "SELECT run FROM sqlite_stmt WHERE sql = 'SELECT 1'";
    assert_eq!(reader.query_one::<i64>(runs, ()).unwrap(), 1000);
}

#[tokio::test]
async fn slow_read_is_logged_once() {
    let (node, _dir, _) = common::alone_with(|it| it.slow_statements(Duration::from_millis(10)));
    let db = node.database("d").unwrap();
    db.read().query_one::<Pause>("SELECT 20", ()).await.unwrap();
    let logged = node.metrics().unwrap().levels.slow_statements;
    assert_eq!(
        Vec::from_iter(logged.iter().map(|it| (&*it.database, &*it.sql))),
        [("d", "SELECT 20")]
    );
    assert!(logged[0].duration_us >= 20_000);
}
