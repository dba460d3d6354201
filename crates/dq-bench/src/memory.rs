//! Speed of dq with more data than memory: a node in a control group, and databases of several times its limit.
//!
//! Another client asks for a value that needs no page, every few milliseconds. Its slowest response shows how long the event
//! loop was held up at most, and with it heartbeats.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{self, Kind, Server};
use dq_blackbox::testutil::start;
use dq_client::Connection;

use crate::document;
use crate::measurements::short;
use crate::size::{ROWS_PER_MIB, connect, fill, restart};
use crate::stall::snapshot_under_way;

/// The sizes to measure.
#[derive(Args)]
pub(crate) struct Options {
    /// MiB that the node may use, including the kernel's cache of its files.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    allowed: u64,
    /// Sizes of the data, in multiples of that.
    #[arg(
        long,
        value_name = "N,N",
        value_delimiter = ',',
        default_value = "0.5,1,2,4"
    )]
    sizes: Vec<f64>,
    /// Seconds that each load is measured.
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    duration: u64,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

/// Clients of each load.
const CLIENTS: u64 = 4;

/// Pause between two requests of the client that watches the event loop.
const PULSE: Duration = Duration::from_millis(5);

/// The labels of the table's rows, in the order in which [`measure`] returns their values.
const MEASUREMENTS: [&str; 9] = [
    "Bulk load (MiB/s)",
    "Inserts per second",
    "Reads by key per second, uniform",
    "Reads by key per second, 90% of them on 10% of the rows",
    "Reads by key per second, all on 10% of the rows",
    "Full scan (MiB/s)",
    "Restart after SIGKILL (s)",
    "Longest snapshot (s)",
    "Slowest query that reads no pages (ms)",
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let mut columns = Vec::new();
    for factor in &options.sizes {
        let values = measure(options, *factor)?.map(short);
        eprintln!("{factor}: {values:?}");
        columns.push(values);
    }
    let mut text = format!(
        "One node limited to {} MiB, including the kernel's page cache, with {CLIENTS} clients. One run, with {} s for each rate.\n\n{}",
        options.allowed,
        options.duration.max(1),
        document::head("Data size, as a multiple of that limit", &options.sizes)
    );
    for (at, label) in MEASUREMENTS.iter().enumerate() {
        text += &document::row(label, columns.iter().map(|it| &it[at]));
    }
    options.output.publish("memory", &text)
}

fn measure(options: &Options, factor: f64) -> io::Result<[f64; MEASUREMENTS.len()]> {
    let group = MemoryGroup::new_or_skip(options.allowed << 20)
        .ok_or_else(|| io::Error::other("a control group is needed, which takes root"))?;
    let mib = (options.allowed as f64 * factor) as u64;
    let setup = servers::Options {
        parent_dir: Some(options.dir.clone()),
        memory_group: Some(group.members()),
        ..servers::Options::default()
    };
    // So that the inserts cause a snapshot of all the data. By default, the only one comes early in the bulk load.
    let mut server = start(Kind::Dq, setup.with(&["--snapshot-threshold=1024"]));
    let rows = (mib * ROWS_PER_MIB) as usize;
    let period = Duration::from_secs(options.duration.max(1));
    let done = AtomicBool::new(false);
    let (values, watched) = thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(&server, &done));
        let values = loads(&server, mib, rows, period);
        done.store(true, Ordering::Relaxed);
        let watched = watcher.join().expect("the watcher does not panic");
        (values, watched)
    });
    let (values, (slowest, snapshot)) = (values?, watched?);
    server.kill()?;
    let restart_s = restart(&mut server)?;
    let [fill, inserts, uniform, mostly, hot, scan] = values;
    let (snapshot_s, slowest_ms) = (snapshot.as_secs_f64(), slowest.as_secs_f64() * 1000.0);
    Ok([
        fill, inserts, uniform, mostly, hot, scan, restart_s, snapshot_s, slowest_ms,
    ])
}

/// Returns MiB/s of filling, rates of inserts, of reads of any row, mostly of the same rows and only of these, and MiB/s
/// of a scan.
fn loads(server: &Server, mib: u64, rows: usize, period: Duration) -> io::Result<[f64; 6]> {
    let begin = Instant::now();
    fill(&connect(server)?, mib)?;
    let filled = mib as f64 / begin.elapsed().as_secs_f64();
    let read = |connection: &mut Connection, id: usize| {
        let sql = "SELECT length(value) FROM data WHERE id = ?";
        let mut statement = connection.prepare_cached(sql)?;
        let found = statement.query([id as u64])?.next()?.is_some();
        assert!(found, "row {id} is gone");
        Ok(())
    };
    let uniform = rate(server, CLIENTS, period, |connection, random| {
        read(connection, 1 + random.below(rows))
    })?;
    let mostly = rate(server, CLIENTS, period, |connection, random| {
        let among = if random.below(10) < 9 {
            rows / 10
        } else {
            rows
        };
        read(connection, 1 + random.below(among))
    })?;
    let hot = rate(server, CLIENTS, period, |connection, random| {
        read(connection, 1 + random.below(rows / 10))
    })?;
    let inserts = rate(server, CLIENTS, period, |connection, _| {
        let sql = "INSERT INTO data (value) VALUES ('small')";
        connection.prepare_cached(sql)?.execute(()).map(drop)
    })?;
    let begin = Instant::now();
    let sum: i64 = connect(server)?
        .query_one("SELECT sum(length(value)) FROM data", ())
        .map_err(io::Error::other)?;
    let scan = sum as f64 / f64::from(1 << 20) / begin.elapsed().as_secs_f64();
    Ok([filled, inserts, uniform, mostly, hot, scan])
}

/// Returns how many times per second these clients together can do this.
pub(crate) fn rate(
    server: &Server,
    clients: u64,
    period: Duration,
    work: impl Fn(&mut Connection, &mut Rng) -> dq_client::Result<()> + Sync,
) -> io::Result<f64> {
    let client = |seed| {
        let mut random = Rng::new(seed);
        let mut connection = connect(server)?.get().map_err(io::Error::other)?;
        let (begin, mut count) = (Instant::now(), 0);
        while begin.elapsed() < period {
            work(&mut connection, &mut random).map_err(io::Error::other)?;
            count += 1;
        }
        Ok(f64::from(count) / begin.elapsed().as_secs_f64())
    };
    Ok(crate::in_parallel(0..clients, client)?.iter().sum())
}

/// Returns the longest time of a response that needs no page, and of a snapshot.
fn watch(server: &Server, done: &AtomicBool) -> io::Result<(Duration, Duration)> {
    let pool = connect(server)?;
    let (mut slowest, mut longest) = (Duration::ZERO, Duration::ZERO);
    let mut snapshot_since = None;
    while !done.load(Ordering::Relaxed) || snapshot_since.is_some() {
        let begin = Instant::now();
        let _: i64 = pool.query_one("SELECT 7", ()).map_err(io::Error::other)?;
        slowest = slowest.max(begin.elapsed());
        // A listing that meets a file being renamed fails; the next one is soon.
        if snapshot_under_way(&server.data_dir()).unwrap_or(snapshot_since.is_some()) {
            snapshot_since.get_or_insert(begin);
        } else if let Some(since) = snapshot_since.take() {
            longest = longest.max(since.elapsed());
        }
        thread::sleep(PULSE);
    }
    Ok((slowest, longest))
}
