//! Benchmarks the cost of writes while queries are being watched. It starts three nodes in this process, with the
//! watches on one of them.
//!
//! `cargo run --release -p dq-server --features tokio --example watches` prints a Markdown table.

mod common;

use std::error::Error;
use std::time::{Duration, Instant};

use dq_server::{Database, Node, ReadMode};
use nix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

const ROWS: u64 = 100_000;

/// The number of rows in each watched result.
const EACH: u64 = 10;

const DURATION: Duration = Duration::from_secs(3);

/// The number of rounds. The median is reported.
const ROUNDS: usize = 5;

const SCHEMA: &str = "CREATE TABLE note (id INTEGER PRIMARY KEY, tag INTEGER, text TEXT);
                      CREATE INDEX note_by_tag ON note (tag)";
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < ?1 - 1) \
                    INSERT INTO note SELECT i, i / ?2, 'note ' || i || hex(zeroblob(50)) FROM n";
const WATCHED: &str = "SELECT id, text FROM note WHERE tag = ?";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let nodes = common::three_nodes(dir.path(), ReadMode::Quorum)?;
    let writer = nodes[0].database("notes")?;
    writer.execute(SCHEMA, ()).await?;
    writer.execute(FILL, (ROWS, EACH)).await?;

    println!("Medians of {ROUNDS} rounds of {} s.\n", DURATION.as_secs());
    println!("| Watches | CPU time per write (µs) | Notifications per write |\n|---:|---:|---:|");
    for count in [0, 100, 10_000] {
        let (time, results) = measure(&writer, &nodes[1], count).await?;
        println!("| {count} | {time:.0} | {results:.2} |");
    }
    Ok(())
}

/// Returns the process's CPU time per write in microseconds, and the number of watch results per write.
async fn measure(writer: &Database, node: &Node, count: u64) -> Result<(f64, f64), Box<dyn Error>> {
    let db = node.database("notes")?;
    let results = || {
        node.metrics()
            .map_or(0, |metrics| metrics.shell.watch_results)
    };
    let before = results();
    let mut watches = JoinSet::new();
    for tag in 0..count {
        let mut watch = db.watch(WATCHED, (tag,))?;
        watches.spawn(async move {
            loop {
                if let Err(error) = watch.next::<(i64, String)>().await {
                    break error;
                }
            }
        });
    }
    while results() - before < count {
        if let Some(ended) = watches.try_join_next() {
            return Err(ended?.into());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let (began, used, before) = (Instant::now(), cpu_time()?, results());
        let mut writes = 0;
        while began.elapsed() < DURATION {
            let id = writes * 7919 % ROWS;
            writer
                .execute("UPDATE note SET text = text || '.' WHERE id = ?", (id,))
                .await?;
            writes += 1;
        }
        let time = (cpu_time()? - used).as_secs_f64() * 1e6 / writes as f64;
        rounds.push((time, (results() - before) as f64 / writes as f64));
    }
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    // Watches count towards the node's limit until their tasks have finished.
    watches.shutdown().await;
    Ok(rounds[ROUNDS / 2])
}

fn cpu_time() -> nix::Result<Duration> {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(Duration::from)
}
