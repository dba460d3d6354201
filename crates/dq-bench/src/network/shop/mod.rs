//! A small web service on three machines, on PostgreSQL and on dq through rusqlite with group commit.
//!
//! A *page* is ten queries outside a transaction, and an *order* is a transaction of four statements. Statements are
//! prepared once, and each waits for the one before it. The data is in memory, so that only the round trips count.

mod mixed;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::{TIMEOUT, wait_for};
use dq_client::{Config, MemStore, Role};
use dq_server::{Node, ReadMode};
use rusqlite::{Connection, params_from_iter};

use super::delay_check::checked;
use super::machines::Machines;
use super::transfers::{self, Instance};
use super::{Options, postgres};
use crate::document;
use crate::measurements::{grouped, median, short};

const ROUND_TRIP_MS: u32 = 2;

const IN_MEMORY: &str = "/dev/shm";

/// The number of customers, and of products.
const ROWS: i64 = 10_000;

/// The longest pause of a lone caller between two requests, in microseconds.
const PAUSE_US: u64 = 40_000;

#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Postgres,
    Dq,
    /// Local reads, with `catch_up` before each page.
    DqLocal,
    /// Default reads on a cluster with leases.
    DqLease,
}

const SUBJECTS: [Subject; 4] = [
    Subject::Postgres,
    Subject::Dq,
    Subject::DqLocal,
    Subject::DqLease,
];

/// Returns the statements that create the data. `key` is the type of a column that numbers its rows.
fn schema(key: &str) -> String {
    let numbers =
        format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})");
    let (name, description) = ("n".repeat(100), "d".repeat(200));
    let purchases = "INSERT INTO purchase (customer) SELECT id FROM customer;".repeat(3);
    format!(
        "CREATE TABLE customer (id {key} PRIMARY KEY, credit INT, name TEXT);
        CREATE TABLE product (id {key} PRIMARY KEY, description TEXT);
        CREATE TABLE purchase (id {key} PRIMARY KEY, customer INT);
        CREATE INDEX purchase_by_customer ON purchase (customer, id);
        CREATE TABLE delivery (id {key} PRIMARY KEY, purchase INT);
        {numbers} INSERT INTO customer SELECT i, 0, '{name}' FROM n;
        INSERT INTO product SELECT id, '{description}' FROM customer;
        {purchases} ANALYZE"
    )
}

enum Session {
    Postgres(postgres::Client),
    Sqlite(Connection),
}

impl Session {
    /// Returns the first column of the last row.
    fn run(&mut self, sql: &'static str, parameter: Option<i64>) -> io::Result<Option<i64>> {
        let on_sqlite = |db: &Connection| {
            let mut statement = db.prepare_cached(sql)?;
            let mut rows = statement.query_map(params_from_iter(parameter), |row| row.get(0))?;
            rows.try_fold(None, |_, row| row.map(Some))
        };
        match self {
            Session::Postgres(client) => client.run(sql, parameter),
            Session::Sqlite(db) => on_sqlite(db).map_err(io::Error::other),
        }
    }

    /// Like [`Session::run`], for a statement that must return a row.
    fn query(&mut self, sql: &'static str, parameter: Option<i64>) -> io::Result<i64> {
        let missing = || io::Error::other(format!("{sql}: no row for {parameter:?}"));
        self.run(sql, parameter)?.ok_or_else(missing)
    }
}

/// A thread of the service, with a connection for pages and one for orders.
struct Caller<'s> {
    reader: Session,
    writer: Session,
    /// The node that has to catch up before a page.
    local: Option<&'s Node>,
    /// The orders that its database has acknowledged to any caller.
    orders: &'s AtomicI64,
    random: Rng,
}

impl Caller<'_> {
    fn any_row(&mut self) -> Option<i64> {
        Some(1 + self.random.below(ROWS))
    }

    fn page(&mut self) -> io::Result<()> {
        if let Some(node) = self.local {
            node.catch_up(TIMEOUT).map_err(io::Error::other)?;
        }
        let customer = self.any_row();
        let recent = "SELECT id FROM purchase WHERE customer = $1 ORDER BY id DESC LIMIT 10";
        self.reader
            .query("SELECT credit FROM customer WHERE id = $1", customer)?;
        self.reader.query(recent, customer)?;
        for _ in 0..8 {
            let product = self.any_row();
            self.reader
                .query("SELECT id, description FROM product WHERE id = $1", product)?;
        }
        Ok(())
    }

    fn order(&mut self) -> io::Result<()> {
        let (customer, db) = (self.any_row(), &mut self.writer);
        let begin = match db {
            Session::Postgres(_) => "BEGIN",
            Session::Sqlite(_) => "BEGIN IMMEDIATE",
        };
        db.run(begin, None)?;
        db.query("SELECT credit FROM customer WHERE id = $1", customer)?;
        let purchase = db.query(
            "INSERT INTO purchase (customer) VALUES ($1) RETURNING id",
            customer,
        )?;
        db.run(
            "INSERT INTO delivery (purchase) VALUES ($1)",
            Some(purchase),
        )?;
        db.run(
            "UPDATE customer SET credit = credit - 1 WHERE id = $1",
            customer,
        )?;
        db.run("COMMIT", None)?;
        self.orders.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Pauses, so that requests do not march in step with the nodes, and returns the milliseconds of one.
    fn time(&mut self, request: fn(&mut Self) -> io::Result<()>) -> io::Result<f64> {
        thread::sleep(Duration::from_micros(self.random.below(PAUSE_US)));
        let began = Instant::now();
        request(self)?;
        Ok(began.elapsed().as_secs_f64() * 1000.0)
    }
}

struct Shop<'m> {
    postgres: postgres::Cluster<'m>,
    service: Vec<Instance<'m>>,
    /// The acknowledged orders of PostgreSQL, of dq, and of dq with leases.
    orders: [AtomicI64; 3],
}

impl Shop<'_> {
    fn open(&self, subject: Subject, at: usize) -> io::Result<Session> {
        let db = match subject {
            Subject::Postgres => return self.postgres.connect(at).map(Session::Postgres),
            Subject::Dq => open_dq(ReadMode::Quorum, at, ""),
            Subject::DqLocal => open_dq(ReadMode::Quorum, at, "&dq_reads=local"),
            Subject::DqLease => open_dq(ReadMode::Lease, at, ""),
        };
        db.map(Session::Sqlite).map_err(io::Error::other)
    }

    fn orders(&self, subject: Subject) -> &AtomicI64 {
        &self.orders[match subject {
            Subject::Postgres => 0,
            Subject::Dq | Subject::DqLocal => 1,
            Subject::DqLease => 2,
        }]
    }

    fn caller(&self, subject: Subject, at: usize, random: &mut Rng) -> io::Result<Caller<'_>> {
        Ok(Caller {
            reader: self.open(subject, at)?,
            writer: self.open(subject, at)?,
            local: (subject == Subject::DqLocal).then(|| self.service[at].node()),
            orders: self.orders(subject),
            random: random.fork(),
        })
    }

    /// Returns the milliseconds of the pages and of the orders of one caller, for whom every third request is an order.
    fn latencies(
        &self,
        subject: Subject,
        at: usize,
        duration: Duration,
        random: &mut Rng,
    ) -> io::Result<[Vec<f64>; 2]> {
        let mut caller = self.caller(subject, at, random)?;
        self.service[at].namespace.within(|| {
            // These prepare the statements.
            caller.order()?;
            caller.page()?;
            let (began, mut pages, mut orders) = (Instant::now(), Vec::new(), Vec::new());
            while orders.is_empty() || began.elapsed() < duration {
                orders.push(caller.time(Caller::order)?);
                pages.extend([caller.time(Caller::page)?, caller.time(Caller::page)?]);
            }
            Ok([pages, orders])
        })
    }

    /// Returns the orders per second of so many writers on each machine.
    fn rate(
        &self,
        subject: Subject,
        writers: usize,
        duration: Duration,
        random: &mut Rng,
    ) -> io::Result<f64> {
        let mut callers = Vec::new();
        for (at, instance) in self.service.iter().enumerate() {
            for _ in 0..writers {
                callers.push((instance.namespace, self.caller(subject, at, random)?));
            }
        }
        let mut run = |duration| {
            transfers::rate(&mut callers, duration, |(namespace, caller), end| {
                namespace.enter()?;
                let mut count = 0;
                while count == 0 || Instant::now() < end {
                    caller.order()?;
                    count += 1;
                }
                Ok(count)
            })
        };
        // One untimed order by each writer prepares its statements.
        run(Duration::ZERO)?;
        run(duration)
    }

    /// Checks that every acknowledged order is there once, so that no figure counts work that was not done.
    fn verify(&self, subject: Subject) -> io::Result<()> {
        let mut db = self.open(subject, 0)?;
        let count = || db.query("SELECT count(*) FROM delivery", None);
        let found = self.service[0].namespace.within(count)?;
        let acknowledged = self.orders(subject).load(Ordering::Relaxed);
        if found != acknowledged {
            return Err(io::Error::other(format!(
                "{found} orders are stored, but {acknowledged} were acknowledged"
            )));
        }
        Ok(())
    }
}

/// Returns the table.
pub(super) fn measure(options: &Options, programs: &postgres::Programs) -> io::Result<String> {
    let machines = Machines::new(ROUND_TRIP_MS * 1000)?;
    let dir = tempfile::tempdir_in(IN_MEMORY)?;
    let service = start(&machines, dir.path(), ReadMode::Quorum)?;
    let leased = start(&machines, dir.path(), ReadMode::Lease)?;
    let leader = find_leader(&service)?;
    if find_leader(&leased)? != leader {
        let transfer = || client_of(&leased).transfer(Some(leased[leader].node().id()));
        (leased[0].namespace.within(transfer)).map_err(io::Error::other)?;
    }
    let postgres =
        postgres::Cluster::start(programs, &machines, leader as u8, Path::new(IN_MEMORY))?;
    postgres.connect(leader)?.run_script(&schema("SERIAL"))?;
    let shop = Shop {
        postgres,
        service,
        orders: Default::default(),
    };

    let (rounds, duration, mut random) = (options.rounds, options.duration, Rng::new(1));
    let times = rounds.run_loads(
        &[(leader + 1) % 3, leader],
        |_| SUBJECTS,
        |at, subject| {
            checked(&machines, || {
                shop.latencies(subject, at, duration, &mut random)
            })
        },
    )?;
    let rates = rounds.run_loads(
        &[1, 16],
        |_| SUBJECTS,
        |writers, subject| {
            checked(&machines, || {
                shop.rate(subject, writers, duration, &mut random)
            })
        },
    )?;
    let mixed = mixed::measure(&shop, &machines, leader, options, &mut random)?;
    SUBJECTS.into_iter().try_for_each(|it| shop.verify(it))?;
    if [find_leader(&shop.service)?, find_leader(&leased)?] != [leader; 2] {
        return Err(io::Error::other("dq's leader has changed during the run"));
    }

    let columns = [
        &programs.version()?,
        "dq, default reads",
        "dq, [local reads after `catch_up`](DRIVERS.md#local-reads)",
        "dq, default reads with [leases](GUARANTEES.md#leases)",
    ];
    let mut text = format!(
        "Three machines, {ROUND_TRIP_MS} ms apart. Times are for one caller. Medians of {rounds} of {} s.\n\n{}",
        duration.as_secs_f64(),
        document::head("Load", columns)
    );
    for (kind, request) in ["A page", "An order"].into_iter().enumerate() {
        for (machine, times) in ["a follower's", "the leader's"].into_iter().zip(&times) {
            let cells = times.iter().map(|rounds| {
                short(median(
                    rounds.iter().flat_map(|it| it[kind].clone()).collect(),
                ))
            });
            text += &document::row(&format!("{request} on {machine} machine (ms)"), cells);
        }
    }
    for (writers, rates) in ["one writer", "16 writers"].into_iter().zip(rates) {
        let label = format!("Orders per second, {writers} on each machine");
        text += &document::row(&label, rates.into_iter().map(median).map(grouped));
    }
    Ok(text + &mixed)
}

/// Starts dq on each machine, and creates the data.
fn start<'m>(machines: &'m Machines, dir: &Path, reads: ReadMode) -> io::Result<Vec<Instance<'m>>> {
    let service = transfers::start_service(machines, dir, reads)?;
    for (at, instance) in service.iter().enumerate() {
        let name = format!("shop{reads:?}{at}");
        dq_sqlite::register_as(instance.node(), &name).map_err(io::Error::other)?;
    }
    let create = || open_dq(reads, 0, "")?.execute_batch(&schema("INTEGER"));
    (service[0].namespace.within(create)).map_err(io::Error::other)?;
    Ok(service)
}

fn client_of(service: &[Instance<'_>]) -> dq_client::Cluster<'static> {
    let addresses = service.iter().map(|it| it.node().address());
    dq_client::Cluster::new(Config::new(), MemStore::new(addresses))
}

fn open_dq(reads: ReadMode, at: usize, parameters: &str) -> rusqlite::Result<Connection> {
    let db = Connection::open(format!(
        "file:shop?vfs=shop{reads:?}{at}&dq_group_commit=true{parameters}"
    ))?;
    db.busy_timeout(TIMEOUT)?;
    Ok(db)
}

/// Waits until all nodes vote, and returns the position of the leader.
fn find_leader(service: &[Instance<'_>]) -> io::Result<usize> {
    let mut addresses = service.iter().map(|it| it.node().address());
    let client = client_of(service);
    let leader = service[0].namespace.within(|| {
        wait_for(TIMEOUT, "all nodes vote", || {
            let members = client.members().unwrap_or_default();
            members.iter().filter(|it| it.role == Role::Voter).count() == service.len()
        });
        client.leader().map_err(io::Error::other)
    })?;
    let position = addresses.position(|address| address == leader.address);
    position.ok_or_else(|| io::Error::other("the leader is not a member"))
}
