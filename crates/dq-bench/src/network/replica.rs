//! What a distant replica that is capped at standby, and is being read, costs the writers.

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use dq_blackbox::faults::namespace::{Namespace, address};
use dq_server::{Node, ReadMode};

use super::Options;
use super::delay_check::checked;
use super::machines::Machines;
use crate::measurements::{median, median_ratio, short};
use crate::peers::client::TIMEOUT;
use crate::{document, in_parallel};

const VOTERS_APART_MS: u32 = 2;
const REPLICA_AWAY_MS: u32 = 40;

/// The replica's machine.
const REPLICA: usize = 3;

/// Returns the table.
pub(super) fn measure(options: &Options) -> io::Result<String> {
    let machines = Machines::several(4, VOTERS_APART_MS * 1000)?;
    let mut text = format!(
        "The median write, with voters {VOTERS_APART_MS} ms apart and a replica {REPLICA_AWAY_MS} ms away that serves linearizable reads. \
         Medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        document::head("Read mode", ["Without it (ms)", "With it (ms)", "Ratio"])
    );
    for reads in [ReadMode::Quorum, ReadMode::Lease] {
        let dir = tempfile::tempdir_in(&options.dir)?;
        let start = |count| start(&machines.namespaces[..count], dir.path(), reads);
        let clusters = [start(REPLICA)?, start(REPLICA + 1)?];
        let times = options.rounds.run(&clusters, |cluster| {
            checked(&machines, || {
                machines.move_away(REPLICA, REPLICA_AWAY_MS * 1000);
                turn(cluster, options.duration)
            })
        })?;
        let [without, with] = [0, 1].map(|at| short(median(times[at].clone())));
        let ratio = format!("{:.3}", median_ratio(&times[1], &times[0]));
        text += &document::row(&format!("{reads:?}").to_lowercase(), [without, with, ratio]);
    }
    Ok(text)
}

/// A node on its machine.
struct Member<'m>(&'m Namespace, Option<Node>);

impl Drop for Member<'_> {
    fn drop(&mut self) {
        // A node that stops may connect to the others.
        let node = self.1.take();
        self.0.within(|| drop(node));
    }
}

fn start<'m>(
    namespaces: &'m [Namespace],
    dir: &Path,
    reads: ReadMode,
) -> io::Result<Vec<Member<'m>>> {
    // Both clusters run at the same time.
    let port = 9000 + namespaces.len();
    in_parallel((0..).zip(namespaces), |(at, namespace)| {
        namespace.enter()?;
        let voters = [0, 1, 2].map(|at| format!("{}:{port}", address(at)));
        let builder = Node::builder(dir.join(format!("{at}-{port}")))
            .address(format!("{}:{port}", address(at)));
        let builder = match usize::from(at) {
            REPLICA => builder.standby_only(true).join(voters),
            _ => builder.peers(voters),
        };
        let node = builder
            .read_mode(reads)
            .insecure(true)
            .start()
            .map_err(io::Error::other)?;
        node.wait_ready(4 * TIMEOUT).map_err(io::Error::other)?;
        Ok(Member(namespace, Some(node)))
    })
}

/// Writes on the first machine, while the replica reads if there is one. Returns the median time of a write in milliseconds.
fn turn(cluster: &[Member<'_>], duration: Duration) -> io::Result<f64> {
    let end = Instant::now() + duration;
    let repeat = |at: usize, node: &Node| -> Result<f64, Box<dyn Error + Send + Sync>> {
        let (pool, reader, mut times) = (node.pool("db"), node.reader("db")?, Vec::new());
        if at != REPLICA {
            pool.execute("CREATE TABLE IF NOT EXISTS t (n)", ())?;
        }
        while times.is_empty() || Instant::now() < end {
            let began = Instant::now();
            if at == REPLICA {
                reader.query_one::<i64>("SELECT count(*) FROM sqlite_schema", ())?;
            } else {
                pool.execute("INSERT INTO t VALUES (1)", ())?;
            }
            times.push(began.elapsed().as_secs_f64() * 1000.0);
        }
        Ok(median(times))
    };
    let users = cluster.iter().enumerate().step_by(REPLICA);
    let times = in_parallel(users, |(at, Member(namespace, node))| {
        namespace.enter()?;
        repeat(at, node.as_ref().expect("it runs")).map_err(io::Error::other)
    })?;
    Ok(times[0])
}
