//! dq beside plain SQLite, with more data than memory: each runs in a control group whose limit includes the page cache.
//!
//! They take turns, so the disk holds one of them at a time. Each is a process that gets the same statements from one
//! client: dq over its protocol, and SQLite through a pipe. Files are dropped from the page cache before each start.
//!
//! Bytes come from `/proc/PID/io`, so other processes do not distort them. The kernel charges a whole folio for each write
//! to it, which makes the bytes written an upper bound. Requests are counted by the disk, so they include those of other processes.

pub(crate) mod plain;
mod store;
mod workload;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::directory::disk_bytes;
use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::rng::Rng;

use crate::document;
use crate::measurements::{median, short};
use plain::Plain;
use store::{Cost, Dq, Store};
use workload::{Query, Workload};

/// The limit, and the sizes to measure.
#[derive(Args)]
pub(crate) struct Options {
    /// MiB that dq or SQLite may use, including the kernel's cache of its files.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    allowed: u32,
    /// Sizes of the data, in multiples of that.
    #[arg(
        long,
        value_name = "N,N",
        value_delimiter = ',',
        default_value = "0.5,6"
    )]
    sizes: Vec<f64>,
    /// Seconds that each kind of short read is measured.
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = crate::seconds)]
    duration: Duration,
    /// Directory on a disk.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

const MIB: f64 = (1 << 20) as f64;

/// The pause between two measurements of the disk space.
const LOOK: Duration = Duration::from_millis(20);

/// The results of one store at one size, with the labels of their rows.
#[derive(Default)]
struct Column(Vec<(String, f64)>);

impl Column {
    fn add(&mut self, what: &str, unit: &str, value: f64) {
        // A large run takes long enough to be watched.
        eprintln!("  {what} ({unit}): {}", short(value));
        self.0.push((format!("{what} ({unit})"), value));
    }

    /// Runs queries for `duration`, and at least one. Adds the mean cost of one.
    fn add_reads(
        &mut self,
        what: &str,
        store: &mut dyn Store,
        duration: Duration,
        mut next: impl FnMut() -> Query,
    ) -> io::Result<()> {
        let requests_before = store::read_requests(&store.dir())?;
        let (before, began, mut count) = (Cost::of(store.pid())?, Instant::now(), 0);
        while count == 0 || began.elapsed() < duration {
            next().run(store)?;
            count += 1;
        }
        let millis = millis_since(began);
        let kib = (Cost::of(store.pid())?.read - before.read) / 1024.0;
        self.add(what, "ms", millis / f64::from(count));
        self.add(what, "KiB read", kib / f64::from(count));
        let requests = store::read_requests(&store.dir())? - requests_before;
        self.add(what, "disk requests", requests / f64::from(count));
        Ok(())
    }

    /// Starts a store that is not running, and adds its cost up to the first response about the data.
    fn add_start(&mut self, what: &str, store: &mut dyn Store) -> io::Result<()> {
        store::drop_from_cache(&store.dir())?;
        let began = Instant::now();
        store.start()?;
        Query::by_key(1).run(store)?;
        let (millis, cost) = (millis_since(began), Cost::of(store.pid())?);
        self.add(what, "ms", millis);
        self.add(what, "ms of CPU time", cost.cpu_ms);
        self.add(what, "MiB read", cost.read / MIB);
        self.add(what, "MiB written", cost.written / MIB);
        Ok(())
    }
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let limit = u64::from(options.allowed);
    let sizes = options.sizes.iter().map(|factor| limit as f64 * factor);
    let workloads = sizes.map(|mib| Workload::new(mib as u64, limit));
    let (mut names, mut columns) = (Vec::new(), Vec::new());
    for workload in workloads.collect::<io::Result<Vec<_>>>()? {
        for name in ["SQLite", "dq"] {
            let group = MemoryGroup::new_or_skip(limit << 20)
                .ok_or_else(|| io::Error::other("a control group is needed, which takes root"))?;
            let mut store: Box<dyn Store> = match name {
                "dq" => Box::new(Dq::new(&options.dir, &group)?),
                _ => Box::new(Plain::new(&options.dir, &group)?),
            };
            let name = format!("{name}, {} MiB", workload.mib);
            eprintln!("{name}:");
            columns.push(measure(&mut *store, &workload, options.duration)?);
            names.push(name);
        }
    }
    let mut text = format!(
        "One node and SQLite {}, each limited to {limit} MiB, including the kernel's page cache. One run with one client, and {} s for each kind of short read.\n\n{}",
        rusqlite::version(),
        options.duration.as_secs_f64(),
        document::head("Measurement", names)
    );
    for (at, (label, _)) in columns.iter().take(1).flat_map(|it| &it.0).enumerate() {
        text += &document::row(label, columns.iter().map(|it| short(it.0[at].1)));
    }
    options.output.publish("memory", &text)
}

fn measure(store: &mut dyn Store, workload: &Workload, duration: Duration) -> io::Result<Column> {
    let (mut column, mut random) = (Column::default(), Rng::new(1));
    let began = Instant::now();
    workload.load().try_for_each(|sql| store.execute(&sql))?;
    let seconds = began.elapsed().as_secs_f64();
    let data = store.query("PRAGMA page_count")? as f64 * 4096.0;
    column.add("Loading", "MiB/s", data / MIB / seconds);
    store.settle();
    let space = disk_bytes(&store.dir(), store.pid()) as f64;
    column.add("Disk space after loading", "times the data", space / data);

    store.stop()?;
    column.add_start("A start after a stop", store)?;
    // Reads should not compete with what the start has left to write.
    store.settle();
    nix::unistd::syncfs(std::fs::File::open(store.dir())?)?;

    column.add_reads("A row by key", store, duration, || {
        Query::by_key(workload.any_key(&mut random))
    })?;
    // Both stores get the same keys from here on, however many reads they have managed.
    let mut random = Rng::new(2);
    let hot = workload.hot_keys(&mut random);
    // The kernel protects a page from eviction once it has been used twice.
    for &key in hot.iter().chain(&hot) {
        Query::by_key(key).run(store)?;
    }
    column.add_reads("A hot row", store, duration, || {
        Query::by_key(*random.pick(&hot))
    })?;
    let mut random = Rng::new(3);
    column.add_reads("20 rows through an index", store, duration, || {
        workload.through_index(&mut random)
    })?;
    let once = Duration::ZERO;
    column.add_reads("A scan of a quarter", store, once, || workload.scan())?;
    column.add_reads("A cold scan through random keys", store, once, || {
        workload.scan_through_random_keys()
    })?;

    let (times, peak) = update(store, workload)?;
    let longest = times.iter().copied().fold(0.0, f64::max);
    column.add("Median update of 64 rows", "ms", median(times));
    column.add("Longest update of 64 rows", "ms", longest);
    column.add(
        "Peak disk space under updates",
        "times the data",
        peak as f64 / data,
    );
    column.add_reads("A scan of a quarter after the updates", store, once, || {
        workload.scan()
    })?;

    store.kill()?;
    column.add_start("A start after SIGKILL", store)?;

    store.execute("VACUUM")?;
    store.settle();
    store.stop()?;
    store::drop_from_cache(&store.dir())?;
    store.start()?;
    column.add_reads("A cold scan of a quarter after VACUUM", store, once, || {
        workload.scan()
    })?;
    Ok(column)
}

/// Runs the updates. Returns the milliseconds of each, and the most disk space that was in use, in bytes.
fn update(store: &mut dyn Store, workload: &Workload) -> io::Result<(Vec<f64>, u64)> {
    let (dir, pid) = (store.dir(), store.pid());
    let (running, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let watcher = scope.spawn(move || {
            let mut peak = disk_bytes(&dir, pid);
            while ended.recv_timeout(LOOK) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(disk_bytes(&dir, pid));
            }
            peak.max(disk_bytes(&dir, pid))
        });
        let time = |sql: String| {
            let began = Instant::now();
            store.execute(&sql).map(|()| millis_since(began))
        };
        let times = workload.updates().map(time).collect::<io::Result<_>>()?;
        // The peak comes at the end of a snapshot.
        store.settle();
        drop(running);
        Ok((times, watcher.join().expect("the watcher does not panic")))
    })
}

fn millis_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1000.0
}
