//! How costs grow with the data: restarts, catching up, small writes and disk space.
//!
//! One node holds a table whose rows compress to about half. The *long log* has 0.8 times the size of the data, as shortly
//! before a snapshot. Files are still in the page cache when a node restarts. Bytes are counted at the block device, so
//! nothing else may write to it.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use dq_blackbox::load::process::{Usage, device_bytes_written};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{self, Server};
use dq_blackbox::testutil::{Sql, cluster, start_as, wait_for};
use dq_blackbox::{directory, http};
use dq_client::{Pool, Role};

use crate::document;
use crate::measurements::short;
use crate::node::{ROWS_PER_MIB, TIMEOUT, connect, restart, snapshot_under_way, wait_for_snapshot};

/// Rows that a statement inserts or updates at a time.
const BATCH_ROWS: u64 = 64;

/// The most updates whose cost is measured one by one.
const LONE_UPDATES: u64 = 1000;

const UPDATE: &str = "UPDATE data SET amount = amount + 1 WHERE id";

/// The labels of the table's rows, in the order in which [`measure`] returns their values.
const MEASUREMENTS: [&str; 11] = [
    "Restart after a snapshot (s)",
    "Restart after a snapshot, CPU (s)",
    "Restart after a crash, with a long log (s)",
    "Restart after a crash, with a long log, CPU (s)",
    "Written for a lone update (KiB)",
    "CPU for a lone update (µs)",
    "Disk space with a long log (times the data)",
    "A new member gets the data (s)",
    "It restarts and catches up (s)",
    "It restarts and catches up, CPU (s)",
    "Snapshots that it needs for that",
];

/// The amount of data, and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Sizes of the database.
    #[arg(
        long,
        value_name = "MIB,MIB",
        value_delimiter = ',',
        default_value = "100,1000"
    )]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    sizes: Vec<u64>,
    /// Random updates that a member misses.
    #[arg(long, default_value_t = 10_000)]
    writes: u64,
    /// Directory with space for twelve times the largest size.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let (mut names, mut columns) = (Vec::new(), Vec::new());
    for variant in ["", ", tenth", ", deltas"] {
        for &mib in &options.sizes {
            let tenth = format!("--memory={}M", mib.div_ceil(10));
            let arguments = match variant {
                "" => vec![],
                ", tenth" => vec![tenth.as_str()],
                _ => vec!["--page-deltas"],
            };
            let values = measure(options, mib, &arguments)?;
            eprintln!("{mib} MiB{variant}: {values:.2?}");
            names.push(format!("{mib} MiB{variant}"));
            columns.push(values);
        }
    }
    let mut text = format!(
        "One run. *Tenth* has a tenth of the data as `--memory`, and *deltas* has `--page-deltas`. The member misses {} updates.\n\n{}",
        options.writes,
        document::head("Data", names)
    );
    for (at, label) in MEASUREMENTS.iter().enumerate() {
        text += &document::row(label, columns.iter().map(|it| short(it[at])));
    }
    options.output.publish("growth", &text)
}

/// Returns a column of the table.
fn measure(options: &Options, mib: u64, arguments: &[&str]) -> io::Result<Vec<f64>> {
    let mut setup = servers::Options::default().parent_dir(&options.dir);
    setup.deadline = TIMEOUT;
    let setup = setup.with(arguments);
    let mut server = start_as(1, &setup);
    let mut table = Table::fill(&server, mib)?;
    table.write_until_snapshot(&server)?;
    server.stop()?;
    let mut values = vec![restart(&mut server)?, cpu_seconds(&server)];

    let lone = LONE_UPDATES.min(table.rows / 100) as f64;
    let before = (written(&options.dir)?, cpu_seconds(&server));
    table.update(&connect(&server)?, lone as u64, 1);
    let kib = (written(&options.dir)? - before.0) as f64 / 1024.0 / lone;
    let micros = (cpu_seconds(&server) - before.1) * 1e6 / lone;

    let pages = mib * 256 * 8 / 10 - lone as u64;
    table.update(&connect(&server)?, pages / BATCH_ROWS, BATCH_ROWS);
    let space = directory::disk_bytes(&server.data_dir(), server.pid().unwrap_or(0));
    let space = space as f64 / (mib << 20) as f64;
    server.kill()?;
    values.extend([restart(&mut server)?, cpu_seconds(&server)]);
    values.extend([kib, micros, space]);

    let (mut member, address) = http::start_with(setup.id(2));
    let began = Instant::now();
    let added = cluster([&server]).add(member.id(), member.address(), Role::Standby);
    added.map_err(io::Error::other)?;
    wait_until_current(&address);
    values.push(began.elapsed().as_secs_f64());
    wait_for_snapshot(&member);
    member.kill()?;
    table.update(&connect(&server)?, options.writes, 1);
    wait_for_snapshot(&server);
    let installed = |member: &Server| member.log().matches("arrived").count();
    let (began, before) = (Instant::now(), installed(&member));
    member.start_again()?;
    wait_until_current(&address);
    values.extend([began.elapsed().as_secs_f64(), cpu_seconds(&member)]);
    values.push((installed(&member) - before) as f64);
    Ok(values)
}

struct Table {
    rows: u64,
    random: Rng,
}

impl Table {
    fn fill(server: &Server, mib: u64) -> io::Result<Table> {
        let pool = connect(server)?;
        pool.run("CREATE TABLE data (id INTEGER PRIMARY KEY, amount INT, random BLOB, zeros BLOB)");
        for _ in 0..mib {
            pool.run_with(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
                 INSERT INTO data SELECT NULL, 1000, randomblob(600), zeroblob(700) FROM n",
                [ROWS_PER_MIB],
            );
        }
        Ok(Table {
            rows: mib * ROWS_PER_MIB,
            random: Rng::new(mib),
        })
    }

    /// Runs so many statements, each of which changes a number in so many random rows.
    fn update(&mut self, pool: &Pool, statements: u64, rows: u64) {
        for _ in 0..statements {
            let ids = (0..rows).map(|_| self.random.between(1, self.rows).to_string());
            pool.run(&format!("{UPDATE} IN ({})", Vec::from_iter(ids).join(",")));
        }
    }

    /// Leaves the node with a snapshot of all data, and hardly any log after it.
    fn write_until_snapshot(&mut self, server: &Server) -> io::Result<()> {
        wait_for_snapshot(server);
        let (pool, dir) = (connect(server)?, server.data_dir());
        let newest = || directory::snapshots(&dir).pop();
        let before = newest();
        while newest() == before && !snapshot_under_way(&dir).unwrap_or(true) {
            self.update(&pool, 1, BATCH_ROWS);
        }
        wait_for_snapshot(server);
        Ok(())
    }
}

fn cpu_seconds(server: &Server) -> f64 {
    Usage::of(server.pid().as_slice()).cpu_us as f64 / 1e6
}

/// Returns the bytes written to the device, once everything has reached it.
fn written(dir: &Path) -> io::Result<u64> {
    nix::unistd::syncfs(File::open(dir)?)?;
    device_bytes_written(dir).ok_or_else(|| io::Error::other("--dir is not on a block device"))
}

/// Waits until the node with this HTTP address has applied every acknowledged write.
fn wait_until_current(address: &str) {
    wait_for(TIMEOUT, "the member is current", || {
        TcpStream::connect(address).is_ok() && http::get(address, "/readyz?sync").status == 200
    });
}
