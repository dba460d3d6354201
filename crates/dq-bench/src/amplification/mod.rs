//! The bytes that one small write sends to the disk and over the network: on dq, with and without page deltas, on C
//! dqlite and on etcd.
//!
//! Disk writes are counted on the block device, so nothing else may write to it. A process's own counter omits the file
//! system's journal, and charges a whole folio of the page cache for each small write.

mod kubernetes;
mod store;
mod traffic;

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::load::process::device_bytes_written;
use dq_blackbox::rng::Rng;

use crate::document;
use crate::measurements::short;
use store::{Nodes, Store};
use traffic::bytes_received;

/// The size of the values that are inserted and updated.
const VALUE_BYTES: usize = 192;

/// The stores, the amount of data, and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Stores to measure. Those that are not installed are left out.
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        default_value = "dq,deltas,c,etcd"
    )]
    stores: Vec<Store>,
    /// Writes of each load with 64 clients, the first of which creates the keys. A lone client makes a fifth as many.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(5..))]
    writes: u64,
    /// Objects of 4 KB in the Kubernetes-like load. With more, raise --writes too, so that the run includes snapshots.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    objects: u64,
    /// Directory on a disk that is otherwise idle.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Inserts,
    Updates,
    Kubernetes,
}

/// The rows, each with its number of clients.
const LOADS: [(&str, Load, usize); 5] = [
    ("Inserts, 64 clients", Load::Inserts, 64),
    ("Inserts, 1 client", Load::Inserts, 1),
    ("Random updates, 64 clients", Load::Updates, 64),
    ("Random updates, 1 client", Load::Updates, 1),
    ("Kubernetes at rest, 1 client", Load::Kubernetes, 1),
];

/// The names and subjects of the tables.
const TABLES: [(&str, &str); 3] = [
    (
        "amplification",
        "KiB that a node writes to disk for one write",
    ),
    (
        "amplification-network",
        "KiB that a follower receives for one write",
    ),
    ("amplification-rate", "Writes per second"),
];

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let stores: Vec<_> = options.stores.iter().filter(|it| it.is_there()).collect();
    let columns = stores.iter().map(|store| measure(options, **store));
    let columns = columns.collect::<io::Result<Vec<_>>>()?;
    for (table, (name, subject)) in TABLES.into_iter().enumerate() {
        let mut text = format!(
            "{subject}. Means of {} writes by 64 clients, and of {} by one. Inserts and updates have {VALUE_BYTES} bytes.\n\n{}",
            options.writes,
            options.writes / 5,
            document::head("Load", stores.iter().map(|it| it.name()))
        );
        for (row, (load, ..)) in LOADS.iter().enumerate() {
            text += &document::row(load, columns.iter().map(|it| short(it[row][table])));
        }
        options.output.publish(name, &text)?;
    }
    Ok(())
}

/// Returns, for each of [`LOADS`], the value in each of [`TABLES`].
fn measure(options: &Options, store: Store) -> io::Result<Vec<[f64; 3]>> {
    let nodes = store.start(&options.dir)?;
    let (mut results, mut end) = (Vec::new(), 0);
    for (name, load, clients) in LOADS {
        if load == Load::Kubernetes {
            kubernetes::fill(&mut nodes.connect()?, options.objects)?;
        }
        let writes = options.writes / if clients == 1 { 5 } else { 1 };
        let next = AtomicU64::new(end);
        end += writes;
        let clients = (0..clients).map(|_| nodes.connect());
        let clients = clients.collect::<io::Result<Vec<_>>>()?;
        let (before, began) = (counters(options, &nodes)?, Instant::now());
        crate::in_parallel(clients, |mut client| {
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for number in numbers.take_while(|&number| number < end) {
                let mut random = Rng::new(number);
                match load {
                    Load::Inserts => client.put(number, &mut random)?,
                    Load::Updates => client.put(random.below(options.writes), &mut random)?,
                    Load::Kubernetes => kubernetes::write(&mut client, number, options.objects)?,
                }
            }
            Ok(())
        })?;
        let rate = writes as f64 / began.elapsed().as_secs_f64();
        let after = counters(options, &nodes)?;
        let [disk, network] = [0, 1].map(|at| (after[at] - before[at]) / 1024.0 / writes as f64);
        eprintln!(
            "{}: {name}: {disk:.2} and {network:.2} KiB, {rate:.0}/s",
            store.name()
        );
        results.push([disk, network, rate]);
    }
    Ok(results)
}

/// Returns the bytes that a node has written and that a follower has received, after they have had time to finish.
fn counters(options: &Options, nodes: &Nodes) -> io::Result<[f64; 2]> {
    thread::sleep(Duration::from_millis(500));
    nix::unistd::syncfs(File::open(&options.dir)?)?;
    let written = device_bytes_written(&options.dir);
    let written = written.ok_or_else(|| io::Error::other("--dir is not on a block device"))?;
    Ok([
        written as f64 / 3.0,
        bytes_received(nodes.follower()?)? as f64,
    ])
}
