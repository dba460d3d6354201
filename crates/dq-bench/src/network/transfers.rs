//! Transactions of three statements from every machine at once: in an embedded service, and over HTTP.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use dq_blackbox::faults::namespace::{Namespace, address};
use dq_client::{Batch, ErrorKind};
use dq_server::{Database, Node, ReadMode};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::Options;
use super::delay_check::checked;
use super::machines::Machines;
use crate::measurements::{grouped, median, short};
use crate::peers::client::{Connection, TIMEOUT};
use crate::peers::product::{Cluster, DQ, Product};
use crate::{document, in_parallel};

const ROUND_TRIPS_MS: [u32; 2] = [2, 20];

/// The number of concurrent clients on each machine. Client `n` moves money from account `n` to account `n + 100`.
const TASKS: i64 = 16;

pub(super) const SCHEMA: [&str; 2] = [
    "CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)",
    "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 1000) \
     INSERT INTO account SELECT i, 1000000 FROM c",
];
pub(super) const BALANCE: &str = "SELECT balance FROM account WHERE id = ?";
pub(super) const DEBIT: &str = "UPDATE account SET balance = balance - 1 WHERE id = ?";
pub(super) const CREDIT: &str = "UPDATE account SET balance = balance + 1 WHERE id = ?";

const PATH: &str = "/db/request?transaction";

#[derive(Clone, Copy)]
pub(super) enum Api {
    Batch,
    Closure,
}

/// Returns the table.
pub(super) fn measure(options: &Options) -> io::Result<String> {
    let mut products = vec![DQ];
    if let Some(program) = &options.rqlite {
        products.push(Product::rqlite_at(program)?);
    }
    let column = |ms: &u32| rates(options, &Machines::new(ms * 1000)?, &products);
    let columns = ROUND_TRIPS_MS
        .iter()
        .map(column)
        .collect::<io::Result<Vec<_>>>()?;
    let heads = ROUND_TRIPS_MS.map(|ms| {
        [
            format!("{ms} ms apart (transfers/s)"),
            "Times slower than a batch".to_owned(),
        ]
    });
    let mut text = format!(
        "Transfers of one query and two updates, by {TASKS} clients on each of three machines. Medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        document::head("Interface", heads.concat())
    );
    let embedded = ["Embedded, `db.batch`", "Embedded, `db.transaction`"].map(str::to_owned);
    let http = products.iter().map(|it| it.version() + ", HTTP");
    for (row, name) in embedded.into_iter().chain(http).enumerate() {
        let cells = columns
            .iter()
            .flat_map(|rates| [grouped(rates[row]), short(rates[0] / rates[row])]);
        text += &document::row(&name, cells);
    }
    Ok(text)
}

/// Returns the transfers per second of batches, of closures, and of each product over HTTP.
fn rates(
    options: &Options,
    machines: &Machines,
    products: &[&'static Product],
) -> io::Result<Vec<f64>> {
    let dir = tempfile::tempdir_in(&options.dir)?;
    let service = start_service(machines, dir.path(), ReadMode::Quorum)?;
    let mut clusters = Vec::new();
    for product in products {
        let cluster = super::start(options, machines, product)?;
        cluster
            .connect(0, TIMEOUT)?
            .post(PATH, &format!("{SCHEMA:?}"))?;
        clusters.push(cluster);
    }
    let rates = options.rounds.run(0..2 + clusters.len(), |at| {
        checked(machines, || match at {
            0 => embedded(&service, Api::Batch, TASKS, options.duration),
            1 => embedded(&service, Api::Closure, TASKS, options.duration),
            _ => over_http(&clusters[at - 2], options.duration),
        })
    })?;
    Ok(rates.into_iter().map(median).collect())
}

/// Starts an instance on each machine, and creates the accounts.
pub(super) fn start_service<'m>(
    machines: &'m Machines,
    dir: &Path,
    reads: ReadMode,
) -> io::Result<Vec<Instance<'m>>> {
    let service = in_parallel((0..).zip(&machines.namespaces), |(at, namespace)| {
        Instance::start(namespace, at, dir, reads)
    })?;
    service[0].block_on(service[0].db.execute(&SCHEMA.join(";"), ()))?;
    Ok(service)
}

/// One instance of the embedded service. All its threads are in the namespace of its machine.
pub(super) struct Instance<'m> {
    pub(super) namespace: &'m Namespace,
    db: Database,
    runtime: Runtime,
    node: Option<Node>,
}

impl<'m> Instance<'m> {
    /// Starts an instance, and waits for the others. This moves the calling thread into the namespace.
    fn start(
        namespace: &'m Namespace,
        at: usize,
        dir: &Path,
        reads: ReadMode,
    ) -> io::Result<Instance<'m>> {
        namespace.enter()?;
        // A service of each mode can run at the same time.
        let port = 9000 + reads as u16;
        let peers = [0, 1, 2].map(|at| format!("{}:{port}", address(at)));
        let builder = Node::builder(dir.join(format!("{at}-{port}"))).address(&peers[at]);
        let node = builder
            .peers(peers)
            .read_mode(reads)
            .insecure(true)
            .start()
            .map_err(io::Error::other)?;
        node.wait_ready(4 * TIMEOUT).map_err(io::Error::other)?;
        Ok(Instance {
            namespace,
            db: node.database("bank").map_err(io::Error::other)?,
            runtime: Builder::new_current_thread().enable_all().build()?,
            node: Some(node),
        })
    }

    pub(super) fn node(&self) -> &Node {
        self.node.as_ref().expect("it is only taken to be dropped")
    }

    fn block_on<T: Send>(
        &self,
        work: impl Future<Output = dq_client::Result<T>> + Send,
    ) -> io::Result<T> {
        let done = self.namespace.within(|| self.runtime.block_on(work));
        done.map_err(io::Error::other)
    }

    /// Runs the tasks until `end`, each at least once, and returns the number of transfers.
    fn load(&self, api: Api, tasks: i64, end: Instant) -> io::Result<u32> {
        self.block_on(async {
            let tasks = (1..=tasks).map(|from| task(self.db.clone(), api, from, end));
            tasks
                .collect::<JoinSet<_>>()
                .join_all()
                .await
                .into_iter()
                .sum()
        })
    }
}

impl Drop for Instance<'_> {
    fn drop(&mut self) {
        // A node that stops may connect to the others.
        let node = self.node.take();
        self.namespace.within(|| drop(node));
    }
}

async fn task(db: Database, api: Api, from: i64, end: Instant) -> dq_client::Result<u32> {
    let mut count = 0;
    loop {
        match transfer(&db, api, from, from + 100).await {
            Ok(_) => count += 1,
            // Distant closures can keep each other waiting for longer than the busy timeout.
            Err(error) if error.kind() == ErrorKind::Busy => {}
            Err(error) => return Err(error),
        }
        if Instant::now() >= end {
            return Ok(count);
        }
    }
}

async fn transfer(db: &Database, api: Api, from: i64, to: i64) -> dq_client::Result<i64> {
    match api {
        Api::Batch => {
            let mut batch = Batch::new();
            let balance = batch.query_one(BALANCE, (from,));
            batch.execute_one(DEBIT, (from,));
            batch.execute_one(CREDIT, (to,));
            db.batch(batch).await?.get(balance)
        }
        Api::Closure => {
            db.transaction(async |tx| {
                let balance = tx.query_one(BALANCE, (from,)).await?;
                tx.execute(DEBIT, (from,)).await?;
                tx.execute(CREDIT, (to,)).await?;
                Ok(balance)
            })
            .await
        }
    }
}

pub(super) fn embedded(
    service: &[Instance<'_>],
    api: Api,
    tasks: i64,
    duration: Duration,
) -> io::Result<f64> {
    // One untimed transfer by each client opens its connection to the leader.
    rate(service, Duration::ZERO, |instance, end| {
        instance.load(Api::Batch, tasks, end)
    })?;
    rate(service, duration, |instance, end| {
        instance.load(api, tasks, end)
    })
}

fn over_http(cluster: &Cluster, duration: Duration) -> io::Result<f64> {
    let mut clients = Vec::new();
    for from in 1..=TASKS {
        let to = from + 100;
        let body = format!("[[{BALANCE:?},{from}],[{DEBIT:?},{from}],[{CREDIT:?},{to}]]");
        for machine in 0..3 {
            clients.push((cluster.connect(machine, TIMEOUT)?, body.clone()));
        }
    }
    let load = |(connection, body): &mut (Connection, String), end| {
        let mut count = 0;
        while count == 0 || Instant::now() < end {
            connection.post(PATH, body)?;
            count += 1;
        }
        Ok(count)
    };
    rate(&mut clients, Duration::ZERO, load)?;
    rate(&mut clients, duration, load)
}

/// Runs `load` for all clients at once. Returns their transfers per second, up to the end of the last one.
pub(super) fn rate<C: Send>(
    clients: impl IntoIterator<Item = C>,
    duration: Duration,
    load: impl Fn(C, Instant) -> io::Result<u32> + Sync,
) -> io::Result<f64> {
    let began = Instant::now();
    let counts = in_parallel(clients, |client| load(client, began + duration))?;
    Ok(f64::from(counts.iter().sum::<u32>()) / began.elapsed().as_secs_f64())
}
