//! Checks that readers do not leak memory. This is a separate test binary because it counts all allocations.

mod common;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Mutex;
use std::sync::atomic::{AtomicIsize, Ordering};

struct Counting;

static BYTES: AtomicIsize = AtomicIsize::new(0);

// SAFETY: the system's allocator does the work.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        BYTES.fetch_add(layout.size().cast_signed(), Ordering::Relaxed);
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        BYTES.fetch_sub(layout.size().cast_signed(), Ordering::Relaxed);
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The tests must not count each other's allocations.
static ALONE: Mutex<()> = Mutex::new(());

#[cfg(feature = "tokio")]
#[test]
fn stream_of_a_gigabyte_stays_a_few_batches_ahead() {
    let _alone = ALONE.lock();
    let node = dq_server::Node::temporary().expect("it starts");
    let db = node.database("d").expect("it runs");
    let sql = "WITH RECURSIVE c(x) AS (VALUES (1) UNION ALL SELECT x + 1 FROM c LIMIT 100000) SELECT x, zeroblob(10000) FROM c";
    let runtime = tokio::runtime::Runtime::new().expect("it starts");
    let (before, mut most, mut bytes) = (BYTES.load(Ordering::Relaxed), 0, 0);
    let mut rows = db.read().stream::<(i64, Vec<u8>)>(sql, ());
    while let Some(row) = runtime.block_on(rows.next()) {
        let (number, blob) = row.expect("it reads");
        if number == 1 {
            // A query without back-pressure would run ahead meanwhile.
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        (most, bytes) = (
            most.max(BYTES.load(Ordering::Relaxed) - before),
            bytes + blob.len(),
        );
    }
    assert_eq!(bytes, 1_000_000_000);
    assert!(most < 16 << 20, "{most} bytes");
}

#[test]
fn closed_readers_and_watches_do_not_leak() {
    const ROUNDS: isize = 2_000;
    let _alone = ALONE.lock();
    let (node, _dir, pool) = common::alone();
    common::execute(&pool, "CREATE TABLE t AS SELECT 1 AS n");
    let reader = node.reader("d").expect("it runs");
    let bytes_after = |rounds| {
        for _ in 0..rounds {
            // A PRAGMA closes its connection.
            for sql in ["PRAGMA user_version", "-- name: one\nSELECT n FROM t"] {
                reader.query_one::<i64>(sql, ()).expect(sql);
            }
            drop((
                reader.changes(),
                reader.snapshot(),
                reader.watch("SELECT 1", ()),
            ));
            node.status().expect("the event loop has caught up");
        }
        BYTES.load(Ordering::Relaxed)
    };
    let before = bytes_after(100);
    let kept = (bytes_after(ROUNDS) - before) / ROUNDS;
    assert!(kept < 16, "{kept} bytes are kept per round");
}
