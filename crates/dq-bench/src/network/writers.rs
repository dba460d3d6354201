//! Concurrent writers on the leader of distant nodes. At best, each of them waits for one round trip.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::rng::Rng;

use super::Options;
use super::machines::Machines;
use crate::document;
use crate::measurements::median;
use crate::peers::client::TIMEOUT;
use crate::peers::product::Cluster;

const WRITERS: [u64; 4] = [1, 4, 16, 64];

/// Returns the table.
pub(super) fn measure(
    options: &Options,
    machines: &Machines,
    clusters: &[Cluster],
) -> io::Result<String> {
    let round_trip = machines.round_trip_us()? / 1e6;
    let names = clusters.iter().map(|it| it.product.version());
    let columns = names.flat_map(|it| [format!("{it} (writes/s)"), format!("{it} (round trips)")]);
    let mut text = format!(
        "HTTP clients that write on the leader, and their mean latency; medians of {} of {} s. A round trip between nodes took {:.1} ms.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        round_trip * 1000.0,
        document::head("Writers", columns)
    );
    let mut random = Rng::new(0);
    for writers in WRITERS {
        let measure = |cluster| turn(options, cluster, writers, &mut random);
        let turns = options.rounds.run(clusters, measure)?;
        let cells = turns.into_iter().flat_map(|turns| {
            let (rates, latencies): (Vec<_>, Vec<_>) = turns.into_iter().unzip();
            [
                format!("{:.0}", median(rates)),
                format!("{:.2}", median(latencies) / round_trip),
            ]
        });
        text += &document::row(&writers.to_string(), cells);
    }
    Ok(text)
}

/// Returns the writes per second, and their mean latency in seconds.
fn turn(
    options: &Options,
    cluster: &Cluster,
    writers: u64,
    random: &mut Rng,
) -> io::Result<(f64, f64)> {
    let (leader, round_trip) = (
        cluster.current_leader()?,
        u64::from(options.distant_round_trip),
    );
    let connect = |_| Ok((cluster.connect(leader, TIMEOUT)?, random.fork()));
    let clients = (0..writers).map(connect).collect::<io::Result<Vec<_>>>()?;
    let results = crate::in_parallel(clients, |(mut connection, mut random)| {
        // Without random pauses, the clients would march in step and always share one entry.
        thread::sleep(Duration::from_micros(random.between(0, round_trip)));
        let (turn, mut latencies) = (Instant::now(), Vec::new());
        while latencies.is_empty() || turn.elapsed() < options.duration {
            thread::sleep(Duration::from_micros(random.between(0, round_trip / 5)));
            let (path, body) = cluster.product.write(random.word());
            let began = Instant::now();
            connection.post(path, &body)?;
            latencies.push(began.elapsed().as_secs_f64());
        }
        Ok((
            latencies.len() as f64 / turn.elapsed().as_secs_f64(),
            latencies,
        ))
    })?;
    let (rates, latencies): (Vec<f64>, Vec<_>) = results.into_iter().unzip();
    let latencies = latencies.concat();
    Ok((
        rates.iter().sum(),
        latencies.iter().sum::<f64>() / latencies.len() as f64,
    ))
}
