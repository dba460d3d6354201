//! Benchmarks point reads: in a node's process at each read level, and as a client over loopback.
//!
//! `cargo run --release -p dq-server --features tokio --example reads` starts three nodes in this process and prints
//! microseconds per read, for one thread and for four.

mod common;

use std::error::Error;
use std::time::{Duration, Instant};

use dq_server::ReadMode;

const ROWS: i64 = 10_000;
const SQL: &str = "SELECT text FROM note WHERE id = ?";
const DURATION: Duration = Duration::from_secs(1);

/// Reads rows by their key.
type Read<'a> = &'a (dyn Fn(i64) -> dq_client::Result<Vec<String>> + Sync);

const SCHEMA: &str = "CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT)";
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
                    INSERT INTO note SELECT i, 'note ' || i FROM n";

fn main() -> Result<(), Box<dyn Error>> {
    println!(
        "{:<42} {:>10} {:>10}",
        "µs per read", "1 thread", "4 threads"
    );
    let runtime = tokio::runtime::Runtime::new()?;
    for (label, mode) in [("quorum", ReadMode::Quorum), ("lease", ReadMode::Lease)] {
        let dir = tempfile::tempdir()?;
        let nodes = common::three_nodes(dir.path(), mode)?;
        let pool = nodes[0].pool("notes");
        pool.execute(SCHEMA, ())?;
        pool.execute(FILL, (ROWS,))?;

        println!("{label} mode:");
        measure("  network client", &|id| {
            pool.query(SQL, (id,), |row| row.get(0))
        })?;
        for (name, node) in [("leader", &nodes[0]), ("follower", &nodes[1])] {
            let tasks = node.database("notes")?.read().local();
            let read = |id| runtime.block_on(tasks.query(SQL, (id,)));
            measure(&format!("  {name}, local, in a tokio task"), &read)?;
            let newest = node.reader("notes")?;
            let read = |id| newest.query(SQL, (id,), |row| row.get(0));
            measure(&format!("  {name}, linearizable"), &read)?;
            let recent = newest.at_most(Duration::from_millis(100));
            let read = |id| recent.query(SQL, (id,), |row| row.get(0));
            measure(&format!("  {name}, at most 100 ms stale"), &read)?;
            let local = newest.local();
            let read = |id| local.query(SQL, (id,), |row| row.get(0));
            measure(&format!("  {name}, local"), &read)?;
        }
        drop(pool);
    }
    Ok(())
}

/// Reads on one thread and on four, and prints how long one read takes.
fn measure(name: &str, read: Read<'_>) -> dq_client::Result<()> {
    print!("{name:<42}");
    for threads in [1, 4] {
        let count = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..threads)
                .map(|thread| scope.spawn(move || reads(read, thread)))
                .collect();
            let counts = threads
                .into_iter()
                .map(|thread| thread.join().expect("no panic"));
            counts.sum::<dq_client::Result<u64>>()
        })?;
        let micros = DURATION.as_secs_f64() * 1e6 * f64::from(threads) / count as f64;
        print!(" {micros:>10.1}");
    }
    println!();
    Ok(())
}

/// Returns how many reads one thread completes in `DURATION`.
fn reads(read: Read<'_>, thread: i32) -> dq_client::Result<u64> {
    // Warm up the connections.
    read(1)?;
    let began = Instant::now();
    let mut count = 0;
    while began.elapsed() < DURATION {
        let id = (i64::from(thread) * 2503 + count as i64 * 7919) % ROWS + 1;
        assert_eq!(read(id)?.len(), 1, "each row is there");
        count += 1;
    }
    Ok(count)
}
