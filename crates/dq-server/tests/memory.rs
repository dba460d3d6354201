//! Checks that readers do not leak memory. This is a separate test binary because it counts all allocations.

mod common;

use std::alloc::{GlobalAlloc, Layout, System};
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

#[test]
fn closed_readers_and_watches_do_not_leak() {
    const ROUNDS: isize = 2_000;
    let (node, _dir, pool) = common::alone();
    common::execute(&pool, "CREATE TABLE t AS SELECT 1 AS n");
    let reader = node.reader("d").expect("it runs");
    let bytes_after = |rounds| {
        for _ in 0..rounds {
            // A PRAGMA closes its connection.
            for sql in ["PRAGMA user_version", "-- name: one\nSELECT n FROM t"] {
                reader.query_one::<i64>(sql, ()).expect(sql);
            }
            drop((reader.changes(), reader.watch("SELECT 1", ())));
            node.status().expect("the event loop has caught up");
        }
        BYTES.load(Ordering::Relaxed)
    };
    let before = bytes_after(100);
    let kept = (bytes_after(ROUNDS) - before) / ROUNDS;
    assert!(kept < 16, "{kept} bytes are kept per round");
}
