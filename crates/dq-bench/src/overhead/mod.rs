//! What dq adds to SQLite: the same work on one embedded node and on a plain WAL file, with the same SQLite in one process.
//!
//! Both keep their files in memory, so that only the processor counts. Plain SQLite has one connection, which caches all
//! statements. For the long queries it also maps its file, which is its fastest way to scan.

mod loads;
mod streams;

use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::schemas::many_tables;
use dq_client::Batch;
use dq_server::{Database, Node};
use nix::time::ClockId;
use rusqlite::Connection;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use self::loads::{Load, Operation, key};
use crate::document;
use crate::measurements::{median, median_ratio, short};
use crate::rounds::Rounds;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

type Item = (i64, i64, String);

/// The duration, and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds of each load on either side; an odd number has a median.
    #[arg(long, default_value = "5")]
    rounds: Rounds,
    /// Seconds that each load runs in a round.
    #[arg(long, value_name = "SECONDS", default_value_t = 3.0)]
    duration: f64,
    /// Directory in memory.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    memory: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

/// Measures both tables.
pub(crate) fn run(options: &Options) -> io::Result<()> {
    let table = table(options, loads::SHOP, loads::of_service());
    options
        .output
        .publish("overhead", &table.map_err(io::Error::other)?)?;
    run_long_queries(options)
}

pub(crate) fn run_long_queries(options: &Options) -> io::Result<()> {
    let table = table(options, loads::CUSTOMERS, loads::long_queries());
    options
        .output
        .publish("sql", &table.map_err(io::Error::other)?)
}

pub(crate) fn run_streams(options: &Options) -> io::Result<()> {
    let table = streams::table(options).map_err(io::Error::other)?;
    options.output.publish("streams", &table)
}

fn table(options: &Options, data: &str, loads: Vec<Load>) -> Result<String> {
    let (dir, runtime) = (tempfile::tempdir_in(&options.memory)?, Runtime::new()?);
    let builder = Node::builder(dir.path().join("node"));
    let node = builder.id(1).address("127.0.0.1:0").start()?;
    let duration = Duration::try_from_secs_f64(options.duration)?;
    let sqlite = format!("SQLite {} (µs)", rusqlite::version());
    let mut table = format!(
        "Time for one operation. Medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration,
        document::head("Load", [&sqlite, "dq (µs)", "Ratio", "Ratio of CPU time"])
    );
    let mut databases = BTreeMap::new();
    for load in loads.into_iter().map(Arc::new) {
        let (plain, db) = match databases.entry(load.tables) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(create(&node, dir.path(), data, &load)?),
        };
        if on_plain(plain, &load, 0)? != runtime.block_on(on_dq(db, &load, 0))? {
            return Err(format!("{}: the results differ", load.name).into());
        }
        let costs = options.rounds.run([false, true], |is_dq| {
            let (began, cpu_before) = (Instant::now(), cpu_time()?);
            let count = if is_dq {
                runtime.block_on(repeat_on_dq(db, &load, began + duration))?
            } else {
                repeat_on_plain(plain, &load, began + duration)?
            };
            let each = |total: Duration| total.as_secs_f64() * 1e6 / count as f64;
            Result::Ok((each(began.elapsed()), each(cpu_time()? - cpu_before)))
        })?;
        let side = |at: usize| -> (Vec<f64>, Vec<f64>) { costs[at].iter().copied().unzip() };
        let ((plain_time, plain_cpu), (time, cpu)) = (side(0), side(1));
        let (ratio, cpu_ratio) = (
            median_ratio(&time, &plain_time),
            median_ratio(&cpu, &plain_cpu),
        );
        let cells = [median(plain_time), median(time), ratio, cpu_ratio];
        table += &document::row(&load.name, cells.map(short));
    }
    Ok(table)
}

fn cpu_time() -> Result<Duration> {
    Ok(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into())
}

/// Creates the database of a load on either side.
fn create(node: &Node, dir: &Path, data: &str, load: &Load) -> Result<(Connection, Database)> {
    let (name, script) = (
        load.tables.to_string(),
        format!("{data}; {}", many_tables(load.tables)),
    );
    let plain = Connection::open(dir.join(&name))?;
    plain.set_prepared_statement_cache_capacity(1000);
    plain.pragma_update(None, "journal_mode", "wal")?;
    if let Operation::Query = load.operation {
        plain.pragma_update(None, "mmap_size", 1 << 30)?;
    }
    plain.execute_batch(&format!("{script}; PRAGMA wal_checkpoint(TRUNCATE)"))?;
    node.pool(&name).execute(&script, ())?;
    Ok((plain, node.database(&name)?))
}

/// Returns the number of operations.
fn repeat_on_plain(plain: &Connection, load: &Load, end: Instant) -> Result<i64> {
    let mut count = 0;
    while Instant::now() < end {
        on_plain(plain, load, count)?;
        count += 1;
    }
    Ok(count)
}

/// Returns the number of operations of all tasks.
async fn repeat_on_dq(db: &Database, load: &Arc<Load>, end: Instant) -> Result<i64> {
    let mut tasks = JoinSet::new();
    for task in 0..load.tasks {
        let (db, load) = (db.clone(), load.clone());
        tasks.spawn(async move {
            let mut count = 0;
            while Instant::now() < end {
                on_dq(&db, &load, count * load.tasks + task).await?;
                count += 1;
            }
            Result::Ok(count)
        });
    }
    tasks.join_all().await.into_iter().sum()
}

fn on_plain(plain: &Connection, load: &Load, number: i64) -> Result<i64> {
    let mut statement = plain.prepare_cached(load.sql(number))?;
    Ok(match load.operation {
        Operation::Read => {
            let rows = statement.query_map([key(number)], |row| Item::try_from(row))?;
            rows.collect::<rusqlite::Result<Vec<_>>>()?.len() as i64
        }
        Operation::Batch(count) => {
            plain.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
            let changed = (0..count).map(|at| statement.execute([key(number + at)]));
            let changed = changed.sum::<rusqlite::Result<usize>>()?;
            plain.prepare_cached("COMMIT")?.execute([])?;
            changed as i64
        }
        Operation::Query => statement.query_row([], |row| row.get(0))?,
    })
}

async fn on_dq(db: &Database, load: &Load, number: i64) -> Result<i64> {
    let sql = load.sql(number);
    Ok(match load.operation {
        Operation::Read => db.read().query::<Item>(sql, (key(number),)).await?.len() as i64,
        Operation::Batch(count) => {
            let mut batch = Batch::new();
            for at in 0..count {
                batch.execute_one(sql, (key(number + at),));
            }
            db.batch(batch).await?;
            count
        }
        Operation::Query => db.leader().query_one(sql, ()).await?,
    })
}
