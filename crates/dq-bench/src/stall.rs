//! Delays of writers while a snapshot of a large database is taken.
//!
//! Writers send one row each at fixed times, whether or not the one before was slow; a latency
//! counts from the time at which the row was due. So a stall delays every row that was due
//! meanwhile, and not only one row per connection. An observer lists the data directory every few
//! milliseconds: a new file of a snapshot is its beginning, a complete pair of them under their
//! final names its end.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::load::process::Usage;
use dq_blackbox::servers::{self, Server};
use dq_client::ErrorKind;
use hdrhistogram::Histogram;

use crate::document;
use crate::failover::c_version;
use crate::load::{Variant, start_cluster, variants};
use crate::size::{connect, fill, pages};

/// The load, and its limits.
#[derive(Args)]
pub(crate) struct Options {
    /// MiB of data.
    #[arg(long, value_name = "MIB", default_value_t = 300)]
    size: u64,
    /// Connections that write.
    #[arg(long, default_value_t = 4)]
    writers: u32,
    /// Milliseconds between two rows of a writer.
    #[arg(long, value_name = "MS", default_value_t = 5)]
    interval: u64,
    /// Seconds within which the snapshot must begin and end.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    patience: u64,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    /// Only this server: C or dq.
    #[arg(long, value_name = "NAME")]
    server: Option<String>,
    #[command(flatten)]
    output: document::Output,
}

/// Measured time without a snapshot, before and after it.
const QUIET: Duration = Duration::from_secs(3);

/// Pause between two listings of the directory.
const LOOK: Duration = Duration::from_millis(5);

/// A row: the time at which it was due, and its latency from then.
type Sample = (Instant, Duration);

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let columns = [
        "Duration (s)",
        "Rows",
        "p50 (ms)",
        "p99 (ms)",
        "p99.9 (ms)",
        "Max (ms)",
        "Peak RSS (MiB)",
    ];
    let mut text = format!(
        "One node with {} MiB of data. Each of {} writers inserts a 1 KiB row every {} ms.\n\n{}",
        options.size,
        options.writers,
        options.interval,
        document::head_with_labels(&["Server", "Phase"], columns)
    );
    for variant in variants()? {
        let chosen = options.server.as_deref();
        if chosen.is_none_or(|name| name == variant.name) {
            text += &measure(options, variant)?;
        }
    }
    options.output.publish("stall", &text)
}

fn measure(options: &Options, variant: Variant) -> io::Result<String> {
    let label = match variant.kind {
        servers::Kind::C => format!("C dqlite {}", c_version()?),
        servers::Kind::Dq => variant.name.to_owned(),
    };
    // By default, dq would wait for as much log as there is data.
    let setup = servers::Options::default().with(&["--snapshot-threshold=1024"]);
    let servers = start_cluster(variant, 1, &options.dir, setup);
    let server = &servers[0];
    let pool = connect(server)?;
    fill(&pool, options.size)?;
    let create = "CREATE TABLE steady (id INTEGER PRIMARY KEY, value BLOB)";
    pool.execute(create, ()).map_err(io::Error::other)?;
    let pages = pages(&pool)?;
    eprintln!("{}: {pages} pages", variant.name);
    // A snapshot from the filling is not measured.
    let settle = Instant::now() + Duration::from_secs(options.patience);
    while snapshot_under_way(&server.data_dir())? && Instant::now() < settle {
        thread::sleep(LOOK);
    }
    thread::sleep(Duration::from_secs(1));

    let stop = AtomicBool::new(false);
    let (samples, seen) = thread::scope(|scope| {
        let writers: Vec<_> = (0..options.writers)
            .map(|index| {
                let stop = &stop;
                scope.spawn(move || write_steadily(options, server, index, stop))
            })
            .collect();
        let seen = observe(options, server);
        stop.store(true, Ordering::Relaxed);
        let samples: io::Result<Vec<Vec<Sample>>> = writers
            .into_iter()
            .map(|writer| writer.join().expect("a writer does not panic"))
            .collect();
        (samples, seen)
    });
    let seen = seen?;
    let samples: Vec<Sample> = samples?.into_iter().flatten().collect();
    let mut text = String::new();
    let phases = [
        ("before", seen.start, seen.begin, seen.rss_before),
        ("snapshot", seen.begin, seen.end, seen.rss_during),
        ("after", seen.end, seen.stop, seen.rss_after),
    ];
    for (name, from, to, rss) in phases {
        let mut histogram =
            Histogram::<u64>::new_with_bounds(1, 600_000_000, 3).map_err(io::Error::other)?;
        for (due, latency) in &samples {
            if (from..to).contains(due) {
                let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
                histogram.saturating_record(us.max(1));
            }
        }
        let ms = |us: u64| us as f64 / 1000.0;
        let at = |quantile| ms(histogram.value_at_quantile(quantile));
        let cells = [
            name.to_owned(),
            format!("{:.1}", to.duration_since(from).as_secs_f64()),
            histogram.len().to_string(),
            format!("{:.2}", at(0.5)),
            format!("{:.1}", at(0.99)),
            format!("{:.1}", at(0.999)),
            format!("{:.1}", ms(histogram.max())),
            (rss >> 20).to_string(),
        ];
        text += &document::row(&label, cells);
    }
    Ok(text)
}

/// Sends one row at each due time, from the first to the stop. Rows that were due during a slow one
/// are sent right after it.
fn write_steadily(
    options: &Options,
    server: &Server,
    index: u32,
    stop: &AtomicBool,
) -> io::Result<Vec<Sample>> {
    let pool = connect(server)?;
    let mut session = pool.get().map_err(io::Error::other)?;
    let interval = Duration::from_millis(options.interval.max(1));
    let mut due = Instant::now() + interval * index / options.writers.max(1);
    let mut samples = Vec::new();
    let value = vec![b'x'; 1024];
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        loop {
            let done = session
                .prepare_cached("INSERT INTO steady (value) VALUES (?)")
                .and_then(|mut statement| statement.execute([value.as_slice()]));
            match done {
                Ok(_) => break,
                // C refuses a writer while another one writes.
                Err(error) if error.kind() == ErrorKind::Busy => {
                    thread::sleep(Duration::from_millis(1));
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        samples.push((due, due.elapsed()));
        due += interval;
    }
    Ok(samples)
}

/// The observed times of one snapshot.
struct Observations {
    start: Instant,
    begin: Instant,
    end: Instant,
    stop: Instant,
    rss_before: u64,
    rss_during: u64,
    rss_after: u64,
}

fn observe(options: &Options, server: &Server) -> io::Result<Observations> {
    let dir = server.data_dir();
    let pids = server.pid();
    let known = snapshots(&dir)?;
    let start = Instant::now();
    let deadline = start + Duration::from_secs(options.patience);
    let watch = |until: &mut dyn FnMut() -> io::Result<bool>| -> io::Result<u64> {
        let mut rss_most = 0;
        while !until()? {
            if Instant::now() > deadline {
                return Err(io::Error::other("no snapshot within --patience"));
            }
            rss_most = rss_most.max(Usage::of(pids.as_slice()).rss);
            thread::sleep(LOOK);
        }
        Ok(rss_most)
    };
    let rss_before = watch(&mut || Ok(snapshots(&dir)?.iter().any(|name| !known.contains(name))))?;
    let begin = Instant::now();
    let rss_during = watch(&mut || {
        let new = snapshots(&dir)?;
        Ok(!snapshot_under_way(&dir)?
            && (new.iter()).any(|name| name.ends_with(".meta") && !known.contains(name)))
    })?;
    let end = Instant::now();
    let rss_after = watch(&mut || Ok(end.elapsed() >= QUIET))?;
    Ok(Observations {
        start,
        begin,
        end,
        stop: Instant::now(),
        rss_before,
        rss_during,
        rss_after,
    })
}

/// Returns the names of all snapshots' files, including unfinished ones.
fn snapshots(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.contains("snapshot-") {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns whether a file of a snapshot lacks its partner or has a temporary name.
pub(crate) fn snapshot_under_way(dir: &Path) -> io::Result<bool> {
    let names = snapshots(dir)?;
    Ok(names.iter().any(|name| {
        let partner = match name.strip_suffix(".meta") {
            Some(data) => data.to_owned(),
            None => format!("{name}.meta"),
        };
        !name.starts_with("snapshot-") || !names.contains(&partner)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_under_way_until_both_files_have_their_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let under_way = || snapshot_under_way(dir.path()).expect("it can be read");
        fs::write(path("0000000000000001-0000000000000002"), b"").expect("written");
        assert!(!under_way());
        fs::write(path("tmp-snapshot-1-2-3"), b"").expect("written");
        assert!(under_way());
        fs::rename(path("tmp-snapshot-1-2-3"), path("snapshot-1-2-3")).expect("renamed");
        assert!(under_way());
        fs::write(path("snapshot-1-2-3.meta"), b"").expect("written");
        assert!(!under_way());
        assert_eq!(snapshots(dir.path()).expect("it can be read").len(), 2);
    }
}
