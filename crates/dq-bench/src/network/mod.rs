//! Latencies with a delay between the nodes, which shows the round trips that loopback hides.
//!
//! Each node has a network namespace, which stands for its machine. A client runs in the namespace of the node that it
//! uses, so only packets between machines are delayed.

pub(crate) mod delay_check;
mod drivers;
pub(crate) mod machines;
mod postgres;
mod replica;
mod shop;
mod transfers;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::document;
use crate::peers::product::{Cluster, Product, Setup};
use crate::rounds::Rounds;
use machines::Machines;

/// The tables, the duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Tables to measure.
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        default_value = "transfers,drivers,postgres,replica"
    )]
    tables: Vec<Table>,
    /// Rounds, in each of which every client has a turn.
    #[arg(long, default_value = "9")]
    rounds: Rounds,
    /// Seconds of a turn.
    #[arg(long, value_name = "SECONDS", default_value = "0.3", value_parser = crate::seconds)]
    duration: Duration,
    /// Add rqlite to the table of transfers, with this `rqlited` binary.
    #[arg(long, value_name = "FILE")]
    rqlite: Option<PathBuf>,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Table {
    Transfers,
    Drivers,
    Postgres,
    Replica,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    options
        .tables
        .iter()
        .try_for_each(|table| measure(options, *table))
}

fn measure(options: &Options, table: Table) -> io::Result<()> {
    let (name, text) = match table {
        Table::Transfers => ("transfers", transfers::measure(options)?),
        Table::Drivers => ("drivers", drivers::measure(options)?),
        Table::Replica => ("replica", replica::measure(options)?),
        Table::Postgres => {
            let Some(programs) = postgres::Programs::find() else {
                eprintln!(
                    "PostgreSQL is left out: no program postgres in PATH or below /usr/lib/postgresql"
                );
                return Ok(());
            };
            ("postgres", shop::measure(options, &programs)?)
        }
    };
    options.output.publish(name, &text)
}

/// Starts a node on each machine.
fn start(options: &Options, machines: &Machines, product: &'static Product) -> io::Result<Cluster> {
    let setup = Setup {
        namespaces: machines.namespaces.clone(),
        ..Setup::default()
    };
    let cluster = Cluster::start(product, &options.dir, setup)?;
    cluster.wait_for_voters()?;
    cluster.write_first_keys()?;
    Ok(cluster)
}
