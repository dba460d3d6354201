//! Reads of a row by its key: by a client of C dqlite, and in the process of a node of dq, as its example `reads` measures
//! them.

use std::io;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{self, Kind};
use dq_blackbox::testutil::start;
use dq_client::Connection;

use crate::document;
use crate::failover::c_version;
use crate::measurements::short;
use crate::memory::rate;
use crate::size::connect;

/// The output.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    output: document::Output,
}

const ROWS: usize = 10_000;

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let mut text = format!(
        "Mean latency of a read by key, in one run of 1 s. Three dq voters in one process, compared with one C dqlite node.\n\n{}",
        document::head("Read", ["1 thread (µs)", "4 threads (µs)"])
    );
    let mut row = |name: &str, times: [f64; 2]| text += &document::row(name, times.map(short));
    let client = format!("C dqlite {}: network client", c_version()?);
    row(&client, c_dqlite()?);
    let mut part = String::new();
    for line in example("reads")?.lines().skip(1) {
        let mut words = line.split_whitespace().rev();
        let mut number = || words.next()?.parse::<f64>().ok();
        match (number(), number()) {
            (Some(four), Some(one)) => {
                let name = line.split("   ").find(|name| !name.is_empty());
                row(
                    &format!("{part}{}", name.unwrap_or_default().trim()),
                    [one, four],
                );
            }
            // This line begins a part of the table.
            _ => part = format!("dq, {} ", line.trim()),
        }
    }
    options.output.publish("reads", &text)
}

/// Runs an example of dq, and returns its output.
pub(crate) fn example(name: &str) -> io::Result<String> {
    let examples = std::env::current_exe()?.with_file_name("examples");
    let output = Command::new(examples.join(name)).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the time of a read, µs, by one thread and by four.
fn c_dqlite() -> io::Result<[f64; 2]> {
    let server = start(Kind::C, servers::Options::default());
    let pool = connect(&server)?;
    for sql in [
        "CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000) \
         INSERT INTO note SELECT i, 'note ' || i FROM n",
    ] {
        pool.execute(sql, ()).map_err(io::Error::other)?;
    }
    let read = |connection: &mut Connection, random: &mut Rng| {
        let mut statement = connection.prepare_cached("SELECT text FROM note WHERE id = ?")?;
        let id = 1 + random.below(ROWS) as u64;
        let found = statement.query([id])?.next()?.is_some();
        assert!(found, "each row is there");
        Ok(())
    };
    let time = |clients: u64| {
        let rate = rate(&server, clients, Duration::from_secs(1), read)?;
        io::Result::Ok(clients as f64 * 1e6 / rate)
    };
    Ok([time(1)?, time(4)?])
}
