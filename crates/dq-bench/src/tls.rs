//! The cost of TLS, and of checking a client's rights.
//!
//! Clients read by key and insert small rows. The node has its data on a memory file system, and with TLS a revocation list.

use std::io;
use std::time::Duration;

use clap::Args;
use dq_blackbox::load::{self, Plan, Workload};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{self, Kind};
use dq_blackbox::testutil::start;
use dq_blackbox::tls::Files;

use crate::document;
use crate::measurements::{grouped, median};
use crate::rounds::Rounds;

/// The duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds, in each of which every client has a turn.
    #[arg(long, default_value = "5")]
    rounds: Rounds,
    /// Seconds of a turn.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = crate::seconds)]
    duration: Duration,
    #[command(flatten)]
    output: document::Output,
}

const CONNECTIONS: usize = 16;

/// The rows: the name, and the client's certificate.
const CLIENTS: [(&str, Option<&str>); 3] = [
    ("No TLS", None),
    ("TLS, all rights", Some("admin")),
    ("TLS, write access to one database", Some("writer")),
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let temporary = tempfile::tempdir_in("/dev/shm")?;
    let dir = temporary.path();
    for command in [
        "cert ca",
        "cert node node 127.0.0.1",
        "cert client admin --admin",
        "cert client writer --write load",
        "cert revoke",
    ] {
        dq_server(command.split(' ')).current_dir(dir).succeeds();
    }
    let files = |name: &str| Files {
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
        ca: dir.join("ca.crt"),
    };
    let turn = |workload, (_, certificate): (_, Option<&str>)| {
        let mut setup = servers::Options::stock(1).parent_dir(dir);
        if certificate.is_some() {
            let list = format!("--tls-crl={}/ca.crl", dir.display());
            setup = setup.tls(&files("node")).with(&[&list]);
        }
        let server = start(Kind::Dq, setup);
        let addresses = vec![server.address().to_owned()];
        let plan = Plan {
            prepared: true,
            warm_up: options.duration / 4,
            tls: certificate.map(|name| files(name).config()),
            ..Plan::new(addresses, workload, CONNECTIONS, options.duration)
        };
        io::Result::Ok(load::run(&plan).map_err(io::Error::other)?.rate())
    };
    let workloads = [Workload::Read, Workload::Insert];
    let rates = options.rounds.run_loads(&workloads, |_| CLIENTS, turn)?;
    let mut text = format!(
        "{CONNECTIONS} connections to one node. Medians of {} of {} s, with their ranges.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        document::head("Client", ["Reads/s", "Writes/s"])
    );
    let cell = |mut rates: Vec<f64>| {
        rates.sort_by(f64::total_cmp);
        let [low, high, middle] = [rates[0], rates[rates.len() - 1], median(rates)].map(grouped);
        format!("{middle} ({low} to {high})")
    };
    for (at, (name, _)) in CLIENTS.iter().enumerate() {
        text += &document::row(name, rates.iter().map(|it| cell(it[at].clone())));
    }
    options.output.publish("tls", &text)
}
