//! Latencies with a delay between the nodes, which shows the round trips that loopback hides.
//!
//! Each node has a network namespace, which stands for its machine. A client runs in the namespace of the node that it
//! uses, so only packets between machines are delayed.

mod django;
mod drivers;
mod inserts;
pub(crate) mod machines;
mod transfers;
mod writers;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};

use crate::document;
use crate::measurements::median;
use crate::peers::client::TIMEOUT;
use crate::peers::product::{Cluster, DQ, ETCD, Product, Setup};
use crate::rounds::Rounds;
use machines::Machines;

/// The delay, the duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Tables to measure.
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        default_value = "requests,writers,django,transfers,drivers,inserts"
    )]
    tables: Vec<Table>,
    /// Round-trip time between two nodes, in microseconds.
    #[arg(long, value_name = "US", default_value_t = 1000)]
    round_trip: u32,
    /// The same for the table of concurrent writers.
    #[arg(long, value_name = "US", default_value_t = 20_000)]
    distant_round_trip: u32,
    /// Rounds, in each of which every client has a turn.
    #[arg(long, default_value = "9")]
    rounds: Rounds,
    /// Seconds of a turn.
    #[arg(long, value_name = "SECONDS", default_value = "0.3", value_parser = crate::seconds)]
    duration: Duration,
    /// Leave out the mount, which needs FUSE.
    #[arg(long)]
    no_mount: bool,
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
    Requests,
    Writers,
    Django,
    Transfers,
    Drivers,
    Inserts,
}

/// The rows: the name, whether the client writes, and its node's position after the leader's.
const REQUESTS: [(&str, bool, usize); 4] = [
    ("Linearizable read on the leader", false, 0),
    ("Linearizable read on a follower", false, 1),
    ("Write on the leader", true, 0),
    ("Write on a follower", true, 1),
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    options
        .tables
        .iter()
        .try_for_each(|table| measure(options, *table))
}

fn measure(options: &Options, table: Table) -> io::Result<()> {
    let with_etcd = |machines: &Machines| {
        let products = [DQ].into_iter().chain(ETCD.is_there().then_some(ETCD));
        products
            .map(|product| start(options, machines, product))
            .collect::<io::Result<Vec<_>>>()
    };
    let (name, text) = match table {
        Table::Requests => {
            let machines = Machines::new(options.round_trip)?;
            let clusters = with_etcd(&machines)?;
            ("network", requests(options, &machines, &clusters)?)
        }
        Table::Writers => {
            let machines = Machines::new(options.distant_round_trip)?;
            let clusters = with_etcd(&machines)?;
            (
                "distant-writers",
                writers::measure(options, &machines, &clusters)?,
            )
        }
        Table::Django => {
            let python = std::env::var_os("DQ_PYTHON").unwrap_or_default();
            if python.is_empty() {
                eprintln!("Django is left out: DQ_PYTHON names no Python that has it");
                return Ok(());
            }
            let machines = Machines::new(options.round_trip)?;
            let cluster = start(options, &machines, DQ)?;
            let follower = (cluster.current_leader()? + 1) % 3;
            let measure = || django::measure(options, &python, cluster.address(follower));
            ("django", machines.namespaces[follower].within(measure)?)
        }
        Table::Transfers => ("transfers", transfers::measure(options)?),
        Table::Drivers => ("drivers", drivers::measure(options)?),
        Table::Inserts => ("batch-inserts", inserts::measure(options)?),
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

/// Returns the table of [`REQUESTS`].
fn requests(options: &Options, machines: &Machines, clusters: &[Cluster]) -> io::Result<String> {
    let mut round_trips = Vec::new();
    let mut key = 1 << 32;
    let turn = |request, cluster: &Cluster| {
        if request == REQUESTS[0] {
            round_trips.push(machines.round_trip_us()?);
        }
        let (_, writes, position) = request;
        let node = (cluster.current_leader()? + position) % 3;
        let mut connection = cluster.connect(node, TIMEOUT)?;
        let (turn, mut times) = (Instant::now(), Vec::new());
        while times.is_empty() || turn.elapsed() < options.duration {
            key += 1;
            let (path, body) = if writes {
                cluster.product.write(key)
            } else {
                cluster.product.read()
            };
            let began = Instant::now();
            connection.post(path, &body)?;
            times.push(began.elapsed().as_secs_f64() * 1000.0);
        }
        io::Result::Ok(times)
    };
    let times = options.rounds.run_loads(&REQUESTS, |_| clusters, turn)?;
    let names = clusters.iter().map(|it| it.product.version() + " (ms)");
    let mut text = format!(
        "Median latency of one HTTP client in {} of {} s. A round trip between nodes took {:.2} ms.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        median(round_trips) / 1000.0,
        document::head("Request", names)
    );
    for ((name, ..), times) in REQUESTS.iter().zip(times) {
        let cells = times.iter().map(|it| format!("{:.2}", median(it.concat())));
        text += &document::row(name, cells);
    }
    Ok(text)
}
