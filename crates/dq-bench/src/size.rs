//! Memory, disk space and start times of a server with a database of some size.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Instant;

use dq_blackbox::load::process::Usage;
use dq_blackbox::servers::{Options, Server};
use dq_client::{Config, MemStore, Pool, RetryPolicy};

use crate::load::{Variant, start_cluster, variants};
use crate::measurements::{median, short};
use crate::rounds::Rounds;
use crate::{Compare, document};

/// The results of one server in one round. Sizes in MiB, times in seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    storage: &'static str,
    server: &'static str,
    /// Pages of the databases.
    data: f64,
    fill_s: f64,
    rss: f64,
    rss_peak: f64,
    /// Files of the data directory.
    dir: f64,
    /// From the start of the process to the first response about the data, after a clean stop.
    restart_s: f64,
    /// The same after SIGKILL.
    restart_killed_s: f64,
    /// After that restart.
    rss_restarted: f64,
}

const MIB: f64 = (1 << 20) as f64;

/// Rows of [`fill`] in a MiB: three of them fill a page.
pub(crate) const ROWS_PER_MIB: u64 = 256 * 3;

/// Returns the rounds of each row.
pub(crate) fn measure(options: &Compare) -> io::Result<Vec<Vec<Size>>> {
    let both = variants()?;
    let rounds = if options.quick {
        Rounds::ONE
    } else {
        options.rounds
    };
    let turn = |(storage, dir), variant| {
        measure_one(variant, storage, dir, options.size).inspect(|size| eprintln!("{size:?}"))
    };
    let sizes = rounds.run_loads(&options.storages(), |_| both.clone(), turn)?;
    Ok(sizes.concat())
}

fn measure_one(variant: Variant, storage: &'static str, dir: &Path, mib: u64) -> io::Result<Size> {
    let mut servers = start_cluster(variant, 1, dir, Options::default());
    let server = &mut servers[0];
    let start = Instant::now();
    fill(&connect(server)?, mib)?;
    let fill_s = start.elapsed().as_secs_f64();
    let data = pages(&connect(server)?)? as f64 * 4096.0 / MIB;
    let usage = Usage::of(server.pid().as_slice());
    let dir = dir_bytes(&server.data_dir())? as f64 / MIB;
    server.stop()?;
    let restart_s = restart(server)?;
    server.kill()?;
    let restart_killed_s = restart(server)?;
    let restarted = Usage::of(server.pid().as_slice());
    Ok(Size {
        storage,
        server: variant.name,
        data,
        fill_s,
        rss: usage.rss as f64 / MIB,
        rss_peak: usage.rss_peak as f64 / MIB,
        dir,
        restart_s,
        restart_killed_s,
        rss_restarted: restarted.rss as f64 / MIB,
    })
}

/// Starts the process again; returns the seconds until it has answered a query on its data.
pub(crate) fn restart(server: &mut Server) -> io::Result<f64> {
    let start = Instant::now();
    server.start_again()?;
    server.wait_leader(server.address())?;
    let pages = pages(&connect(server)?)?;
    let seconds = start.elapsed().as_secs_f64();
    match pages {
        0 | 1 => Err(io::Error::other("the data are gone")),
        _ => Ok(seconds),
    }
}

pub(crate) fn connect(server: &Server) -> io::Result<Pool> {
    Config::new()
        .pool_size(1)
        .request_timeout(None)
        .connect(MemStore::new([server.address()]), "size")
        .map_err(io::Error::other)
}

/// Writes so many MiB, in rows of 1.3 KB and transactions of 4 MiB. The data do not compress.
pub(crate) fn fill(pool: &Pool, mib: u64) -> io::Result<()> {
    let policy = || RetryPolicy::attempts(10);
    let create = "CREATE TABLE IF NOT EXISTS data (id INTEGER PRIMARY KEY, value BLOB)";
    pool.transaction(policy(), |tx| tx.execute(create, ()))
        .map_err(io::Error::other)?;
    let mut left = mib.saturating_mul(ROWS_PER_MIB);
    while left > 0 {
        let rows = left.min(4 * ROWS_PER_MIB);
        left -= rows;
        pool.transaction(policy(), |tx| {
            tx.execute(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
                 INSERT INTO data (value) SELECT randomblob(1300) FROM n",
                [rows],
            )
        })
        .map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the pages of the database.
pub(crate) fn pages(pool: &Pool) -> io::Result<u64> {
    let pages = pool.query("PRAGMA page_count", (), |row| row.get::<i64>(0));
    let pages = pages.map_err(io::Error::other)?;
    Ok(pages.first().map_or(0, |pages| pages.unsigned_abs()))
}

/// Returns the bytes of the files in a directory.
fn dir_bytes(dir: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        sum += entry?.metadata()?.len();
    }
    Ok(sum)
}

/// A column's name and its value.
type Column = (&'static str, fn(&Size) -> f64);

const COLUMNS: [Column; 8] = [
    ("data_mib", |s| s.data),
    ("fill_s", |s| s.fill_s),
    ("rss_mib", |s| s.rss),
    ("rss_peak_mib", |s| s.rss_peak),
    ("dir_mib", |s| s.dir),
    ("restart_s", |s| s.restart_s),
    ("restart_killed_s", |s| s.restart_killed_s),
    ("rss_restarted_mib", |s| s.rss_restarted),
];

pub(crate) fn csv(sizes: &[Vec<Size>]) -> String {
    let names = COLUMNS.map(|(name, _)| name).join(",");
    let mut text = format!("data_on,server,{names}\n");
    for size in sizes.iter().flatten() {
        let values = COLUMNS.map(|(_, metric)| format!("{:.3}", metric(size)));
        text += &format!("{},{},{}\n", size.storage, size.server, values.join(","));
    }
    text
}

pub(crate) fn markdown(mib: u64, sizes: &[Vec<Size>]) -> String {
    let rounds = match sizes[0].len() {
        1 => "One run".to_owned(),
        count => format!("Medians of {count} rounds"),
    };
    let columns = [
        "MiB of pages",
        "fill s",
        "RSS",
        "peak RSS",
        "MiB on disk",
        "restart s",
        "restart s after SIGKILL",
        "RSS then",
    ];
    let mut text = format!(
        "1 node, {mib} MiB of rows that do not compress, written in transactions of 4 MiB. Memory \
         in multiples of the databases' pages.\n{rounds}.\n\n{}",
        document::head_with_labels(&["data on", "server"], columns)
    );
    for rounds in sizes {
        let of = |metric: fn(&Size) -> f64| median(rounds.iter().map(metric).collect());
        let cells = [
            rounds[0].server.to_owned(),
            format!("{:.0}", of(|s| s.data)),
            short(of(|s| s.fill_s)),
            format!("{:.2}", of(|s| s.rss / s.data)),
            format!("{:.2}", of(|s| s.rss_peak / s.data)),
            format!("{:.0}", of(|s| s.dir)),
            short(of(|s| s.restart_s)),
            short(of(|s| s.restart_killed_s)),
            format!("{:.2}", of(|s| s.rss_restarted / s.data)),
        ];
        text += &document::row(rounds[0].storage, cells);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_the_median_per_storage_and_server() {
        let size = |server, rss| Size {
            storage: "disk",
            server,
            data: 100.0,
            fill_s: 1.0,
            rss,
            rss_peak: 200.0,
            dir: 300.0,
            restart_s: 0.25,
            restart_killed_s: 0.5,
            rss_restarted: 110.0,
        };
        let sizes = [
            vec![size("C", 110.0), size("C", 130.0), size("C", 120.0)],
            vec![size("dq", 150.0)],
        ];
        let text = markdown(100, &sizes);
        assert!(
            text.contains("| disk | C | 100 | 1.0 | 1.20 | 2.00 | 300 | 0.25 | 0.50 | 1.10 |"),
            "{text}"
        );
        assert_eq!(text.matches("| disk |").count(), 2, "{text}");
        assert_eq!(csv(&sizes).lines().count(), 5);
    }
}
