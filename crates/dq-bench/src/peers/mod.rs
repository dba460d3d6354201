//! dq compared with other replicated stores: rqlite and etcd over HTTP, hiqlite as part of a program.
//!
//! Three nodes of each on this machine, which make every write durable. Over HTTP the same client (`client.rs`) talks to
//! the leader, on connections that stay open. A store whose program is missing is left out.
//!
//! rqlite has a second column with weaker guarantees: queued writes, and reads at its default level.

pub(crate) mod client;
pub(crate) mod product;

use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use dq_blackbox::servers::find_in_path;

use crate::document;
use crate::measurements::{median, short};
use crate::rounds::Rounds;
use product::{Cluster, DQ, ETCD, Product, RQLITE, Setup};

/// Rounds, duration, and data directory.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds of each product; an odd number has a median.
    #[arg(long, default_value = "3")]
    rounds: Rounds,
    /// Seconds that each load is measured.
    #[arg(long, value_name = "SECONDS", default_value_t = 3.0)]
    duration: f64,
    /// Measure rqlite with this `rqlited` binary, instead of one in PATH.
    #[arg(long, value_name = "FILE")]
    rqlite: Option<PathBuf>,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

/// The loads: the name, whether the clients write, and their number.
const LOADS: [(&str, bool, usize); 4] = [
    ("Small writes, 64 clients", true, 64),
    ("Small writes, 1 client", true, 1),
    ("Reads by key, 64 clients", false, 64),
    ("Reads by key, 1 client", false, 1),
];

/// The explanation of [`Store::WeakerRqlite`] below the table.
const WEAKER: &str = "\nIn the weaker column, writes use `queue`, which responds before the commit, so a crash can lose them.\n\
                      Reads use rqlite's default level, `weak`, which can return stale data after a change of leader.\n";

/// A column of the table.
enum Store {
    Http(&'static Product),
    WeakerRqlite(&'static Product),
    /// A name, and a program with three nodes inside that prints the rate of each of [`LOADS`].
    Embedded(&'static str, PathBuf),
}

impl Store {
    fn name(&self) -> String {
        match self {
            Store::Http(product) => format!("{}, HTTP", product.version()),
            Store::WeakerRqlite(product) => format!("{}, HTTP, weaker", product.version()),
            Store::Embedded(name, _) => format!("{name}, embedded"),
        }
    }

    fn is_weaker(&self) -> bool {
        matches!(self, Store::WeakerRqlite(_))
    }

    /// Returns the rate of each of [`LOADS`], on a new cluster.
    fn measure(&self, options: &Options) -> io::Result<Vec<f64>> {
        match self {
            Store::Http(product) | Store::WeakerRqlite(product) => {
                let cluster = Cluster::start(product, &options.dir, Setup::default())?;
                cluster.wait_for_voters()?;
                cluster.write_first_keys()?;
                let duration = Duration::from_secs_f64(options.duration);
                let rate = |(_, writes, clients)| {
                    let request = |number| match (writes, self.is_weaker()) {
                        (true, false) => product.write(number),
                        (true, true) => ("/db/execute?queue", product.write(number).1),
                        (false, false) => product.read(),
                        (false, true) => ("/db/query", product.read().1),
                    };
                    client::measure(&cluster, request, clients, duration)
                };
                LOADS.into_iter().map(rate).collect()
            }
            Store::Embedded(name, program) => {
                let dir = tempfile::tempdir_in(&options.dir)?;
                let mut command = Command::new(program);
                command.arg(dir.path()).arg(options.duration.to_string());
                let output = command.stderr(Stdio::inherit()).output()?;
                let text = String::from_utf8_lossy(&output.stdout);
                let rates: Vec<f64> = text.lines().flat_map(str::parse).collect();
                if !output.status.success() || rates.len() != LOADS.len() {
                    return Err(io::Error::other(format!(
                        "{name}: {}: {text}",
                        output.status
                    )));
                }
                Ok(rates)
            }
        }
    }
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let rqlite = match &options.rqlite {
        Some(program) => Some(Product::rqlite_at(program)?),
        None => RQLITE.is_there().then_some(RQLITE),
    };
    let products = [DQ, ETCD].into_iter().filter(|product| product.is_there());
    let mut servers: Vec<Store> = products.chain(rqlite).map(Store::Http).collect();
    servers.extend(rqlite.map(Store::WeakerRqlite));
    compare(options, "peers", &servers)?;
    let Some(hiqlite) = find_in_path("hiqlite-tasks") else {
        eprintln!("the embedded stores are left out: no program hiqlite-tasks in PATH");
        return Ok(());
    };
    let ours = std::env::current_exe()?.with_file_name("examples/tasks");
    let embedded = [
        Store::Embedded("dq", ours),
        Store::Embedded("hiqlite 0.15.3", hiqlite),
    ];
    compare(options, "embedded", &embedded)
}

fn compare(options: &Options, table: &str, stores: &[Store]) -> io::Result<()> {
    let rates = options.rounds.run(stores, |store| {
        let rates = store.measure(options);
        rates.inspect(|rates| eprintln!("{}: {rates:.0?}", store.name()))
    })?;
    let mut text = format!(
        "Requests per second to the leader of three nodes; medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration,
        document::head("Load", stores.iter().map(Store::name))
    );
    for (load, (name, ..)) in LOADS.iter().enumerate() {
        let rate = |rounds: &Vec<Vec<f64>>| median(rounds.iter().map(|it| it[load]).collect());
        text += &document::row(name, rates.iter().map(rate).map(thousands));
    }
    if stores.iter().any(Store::is_weaker) {
        text += WEAKER;
    }
    options.output.publish(table, &text)
}

/// Returns a rate with three digits at most that are not zero.
fn thousands(rate: f64) -> String {
    if rate >= 1000.0 {
        format!(
            "{},{:02}0",
            (rate / 1000.0) as u64,
            (rate / 10.0) as u64 % 100
        )
    } else {
        short(rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_rounded() {
        assert_eq!(
            [17_119.0, 1_007.0, 421.4].map(thousands),
            ["17,110", "1,000", "421"]
        );
    }
}
