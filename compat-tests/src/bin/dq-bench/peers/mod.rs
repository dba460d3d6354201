//! dq beside other replicated stores that have an interface over HTTP: rqlite and etcd.
//!
//! Three nodes of each on this machine, with their default settings, which make every write durable. The same client
//! (`client.rs`) talks to the leader, over connections that stay open. Whatever is not in PATH is left out.

mod client;
mod product;

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::document;
use crate::figures::{median, short};
use product::{Cluster, PRODUCTS, Product};

/// Rounds, duration, and place of the data.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds of each product; an odd number has a median.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds that each load is measured.
    #[arg(long, value_name = "SECONDS", default_value_t = 3.0)]
    duration: f64,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    /// Put the table into FIGURES.md in this directory.
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = "docs")]
    update: Option<PathBuf>,
}

/// What the clients do.
#[derive(Debug, Clone, Copy)]
struct Load {
    name: &'static str,
    writes: bool,
    connections: usize,
}

const LOADS: [Load; 4] = [
    Load {
        name: "writes of a small row or value, 64 clients",
        writes: true,
        connections: 64,
    },
    Load {
        name: "the same, one client",
        writes: true,
        connections: 1,
    },
    Load {
        name: "reads by key, 64 clients",
        writes: false,
        connections: 64,
    },
    Load {
        name: "the same, one client",
        writes: false,
        connections: 1,
    },
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let products: Vec<&Product> = PRODUCTS.iter().filter(|p| p.is_there()).collect();
    let mut rates = vec![vec![Vec::new(); products.len()]; LOADS.len()];
    for round in 0..options.rounds.max(1) {
        for turn in 0..products.len() {
            // Each one is the first in turn.
            let at = (round + turn) % products.len();
            let cluster = Cluster::start(products[at], &options.dir)?;
            for (load, rates) in LOADS.iter().zip(&mut rates) {
                let duration = Duration::from_secs_f64(options.duration);
                let rate = client::measure(&cluster, load.writes, load.connections, duration)?;
                eprintln!(
                    "round {}: {}: {}: {rate:.0}/s",
                    round + 1,
                    products[at].name,
                    load.name
                );
                rates[at].push(rate);
            }
        }
    }
    let names: Vec<String> = products.iter().map(|product| product.version()).collect();
    let mut text = format!(
        "Requests per second over HTTP to the leader of three nodes; medians of {} rounds.\n\n| | {} |\n|---|{}\n",
        options.rounds.max(1),
        names.join(" | "),
        "---:|".repeat(names.len())
    );
    for (load, rates) in LOADS.iter().zip(rates) {
        let rates = rates.into_iter().map(|rates| thousands(median(rates)));
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "| {} | {} |",
            load.name,
            rates.collect::<Vec<_>>().join(" | ")
        );
    }
    document::publish(options.update.as_deref(), "peers", &text)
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
