//! `dq-bench tls`: what a secret costs. Three nodes with default settings run the same load with and without it, in turn.
//!
//! The clients share the processors with the nodes, so their part of the encryption counts too.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::load::{self, Plan, Workload};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options as ServerOptions, Server, free_address};
use dq_blackbox::wire::Frame;
use dq_client::TlsConfig;
use dq_server::Node;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::measurements::median;
use crate::{document, seconds};

const CONNECTS: usize = 2000;

#[derive(Args)]
pub(crate) struct Options {
    /// Rounds, in each of which both clusters have a turn.
    #[arg(long, default_value_t = 21)]
    rounds: usize,
    /// Seconds of a turn.
    #[arg(long, value_name = "SECONDS", default_value = "0.5", value_parser = seconds)]
    duration: Duration,
    /// Directory on a disk.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("secret");
    dq_server(["secret"]).arg(&file).succeeds();
    let tls = TlsConfig::from_secret_file(&file).map_err(io::Error::other)?;
    let secret = format!("--secret-file={}", file.display());
    let clusters = [
        (start(options, &[])?, None),
        (start(options, &[&secret])?, Some(tls)),
    ];
    let mut text = format!(
        "Requests per second on three nodes. Medians of {} rounds of {} s.\n\n\
         | Load | Connections | Plain | With a secret | Ratio |\n|---|---:|---:|---:|---:|\n",
        options.rounds,
        options.duration.as_secs_f64()
    );
    for workload in [Workload::Insert, Workload::Read] {
        for connections in [1, 64] {
            let mut rounds = Vec::new();
            for round in 0..options.rounds.max(1) {
                let mut rates = [0.0; 2];
                for side in [round % 2, 1 - round % 2] {
                    let (servers, tls) = &clusters[side];
                    let addresses = servers.iter().map(|it| it.address().to_owned()).collect();
                    let plan = Plan {
                        prepared: true,
                        warm_up: options.duration / 4,
                        database: format!("{}-{connections}-{round}", workload.name()),
                        tls: tls.clone(),
                        ..Plan::new(addresses, workload, connections, options.duration)
                    };
                    rates[side] = load::run(&plan).map_err(io::Error::other)?.rate();
                }
                rounds.push([rates[0], rates[1], rates[1] / rates[0]]);
            }
            let [plain, secured, ratio] =
                [0, 1, 2].map(|at| median(rounds.iter().map(|it| it[at]).collect()));
            let name = workload.name();
            let _ = writeln!(
                text,
                "| {name} | {connections} | {plain:.0} | {secured:.0} | {ratio:.2} |"
            );
        }
    }
    text += &user_check(options)?;
    options.output.publish("tls", &text)
}

/// Measures the check of the user in an embedded node on loopback, as part of the time until a new connection's first response.
fn user_check(options: &Options) -> io::Result<String> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let dir = tempfile::tempdir_in(&options.disk)?;
    let start = |is_insecure: bool| {
        let builder = Node::builder(dir.path().join(is_insecure.to_string())).id(1);
        let builder = builder.address(free_address()?).insecure(is_insecure);
        builder.start().map_err(io::Error::other)
    };
    let nodes = [start(true)?, start(false)?];
    let mut text = format!(
        "\nMicroseconds from connecting to an embedded node until its first response. Medians of {CONNECTS}.\n\n\
         | Other connections | Without the check of the user | With it | Difference |\n|---:|---:|---:|---:|\n"
    );
    for others in [0, 5000] {
        let open = (0..others).map(|_| first_response(&nodes[1]));
        let _open = open.collect::<io::Result<Vec<_>>>()?;
        let mut times = [Vec::new(), Vec::new()];
        for side in (0..2 * CONNECTS).map(|turn| turn % 2) {
            let began = Instant::now();
            let _stream = first_response(&nodes[side])?;
            times[side].push(began.elapsed().as_secs_f64() * 1e6);
        }
        let [plain, checked] = times.map(median);
        let cost = checked - plain;
        let _ = writeln!(text, "| {others} | {plain:.0} | {checked:.0} | {cost:.0} |");
    }
    Ok(text)
}

/// Connects to a node, and asks it for the leader.
fn first_response(node: &Node) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(node.address())?;
    // The protocol's version, and a request of type 0 with one word.
    stream.write_all(&[1u64, 1, 0].map(u64::to_le_bytes).concat())?;
    match Frame::read(&stream)?.failure() {
        Some((_, why)) => Err(io::Error::other(why)),
        None => Ok(stream),
    }
}

/// Starts three nodes, and waits until all of them vote.
fn start(options: &Options, arguments: &[&str]) -> io::Result<Vec<Server>> {
    let mut servers: Vec<Server> = Vec::new();
    for id in 1..=3 {
        let mut node = ServerOptions::stock(id)
            .parent_dir(&options.disk)
            .with(arguments);
        if let Some(first) = servers.first() {
            node = node.with(&["--join", first.address()]);
        }
        servers.push(Server::start(Kind::Dq, node)?);
    }
    let addresses = Vec::from_iter(servers.iter().map(Server::address)).join(",");
    dq_server(["status", "--wait=60", "--server", &addresses])
        .args(arguments)
        .succeeds_with("the loss of 1 voter");
    Ok(servers)
}
