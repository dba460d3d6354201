//! How long a killed follower takes to restart, and to catch up with writes that it has missed, with and without page
//! deltas. Its files are still in the page cache.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::directory;
use dq_blackbox::load::process::Usage;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{self, Server};
use dq_blackbox::testutil::{wait_for, wait_until_current};

use crate::load::{DQ_DEFAULT, DQ_DELTAS, Variant, start_cluster};
use crate::measurements::short;
use crate::{document, size};

const CLIENTS: u64 = 64;

const TIMEOUT: Duration = Duration::from_secs(600);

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
    /// Random updates before the restart, and again while the follower is down.
    #[arg(long, default_value_t = 64_000)]
    writes: u64,
    /// Directory with space for twelve times the largest size.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let columns = [
        "Restart (s)",
        "Restart, CPU (s)",
        "Catch-up (s)",
        "Catch-up, CPU (s)",
    ];
    let mut text = format!(
        "From the start of a killed follower until it serves a linearizable read: after {} random updates, and after missing as many.\n\n{}",
        options.writes,
        document::head("Database", columns)
    );
    for &mib in &options.sizes {
        for variant in [DQ_DEFAULT, DQ_DELTAS] {
            let cells = measure(options, variant, mib)?.into_iter().map(short);
            let row = document::row(&format!("{mib} MiB, {}", variant.name), cells);
            eprint!("{row}");
            text += &row;
        }
    }
    options.output.publish("restart", &text)
}

/// Returns a row of the table.
fn measure(options: &Options, variant: Variant, mib: u64) -> io::Result<Vec<f64>> {
    let setup = servers::Options {
        deadline: TIMEOUT,
        ..servers::Options::default()
    };
    let mut servers = start_cluster(variant, 3, &options.dir, setup);
    let mut random = Rng::new(mib);
    size::fill(&size::connect(&servers[0])?, mib)?;
    update(&servers[0], mib, options.writes, &mut random)?;
    let mut row = Vec::new();
    for missed in [0, options.writes] {
        wait_until_current(&servers[2]);
        wait_for_snapshots(&servers);
        servers[2].kill()?;
        update(&servers[0], mib, missed, &mut random)?;
        wait_for_snapshots(&servers[..2]);
        let began = Instant::now();
        servers[2].start_again()?;
        wait_until_current(&servers[2]);
        row.push(began.elapsed().as_secs_f64());
        row.push(Usage::of(servers[2].pid().as_slice()).cpu_us as f64 / 1e6);
    }
    Ok(row)
}

/// Changes 100 bytes in each of so many random rows.
fn update(server: &Server, mib: u64, writes: u64, random: &mut Rng) -> io::Result<()> {
    let sql =
        "UPDATE data SET value = CAST(randomblob(100) || substr(value, 101) AS BLOB) WHERE id = ?";
    let clients = (0..CLIENTS.min(writes)).map(|first| (first, random.fork()));
    crate::in_parallel(clients, |(first, mut random)| {
        let pool = size::connect(server)?;
        for _ in (first..writes).step_by(CLIENTS as usize) {
            let id = random.between(1, mib * size::ROWS_PER_MIB);
            pool.execute(sql, [id]).map_err(io::Error::other)?;
        }
        Ok(())
    })?;
    Ok(())
}

fn wait_for_snapshots(servers: &[Server]) {
    wait_for(TIMEOUT, "no snapshot is being written", || {
        let mut names = servers
            .iter()
            .flat_map(|it| directory::names(&it.data_dir()));
        !names.any(|name| name.starts_with("tmp-"))
    });
}
