//! What `dq-server proxy` gives third-party clients when the leader fails, and what it costs. It is a table of
//! [`failover`](crate::failover).
//!
//! In each event, all clients write to the same cluster at once, directly and through a proxy.

use std::io::{self, Write};
use std::net::TcpStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::faults::writers::{Call, Client, SCHEMA, Style, Writers};
use dq_blackbox::servers::{self, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, wait_for};
use dq_blackbox::wire::{self, Frame};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::document;
use crate::load::{DQ_DEFAULT, start_cluster};
use crate::measurements::{grouped, median, median_ratio, short};
use crate::rounds::Rounds;

/// The writers of each application during an event, and the time between the calls of each.
const WRITERS: usize = 8;
const PAUSE: Duration = Duration::from_millis(10);

/// The longest pause that is measured. A direct go-dqlite connection waits for a silent leader for many minutes.
const PAUSE_MAX: Duration = Duration::from_secs(25);

/// The load whose throughput is measured, and for how long.
const BUSY_WRITERS: usize = 64;
const BUSY_TIME: Duration = Duration::from_secs(3);

const IDLE_CONNECTIONS: usize = 1000;

/// A query for 1 GB.
const LARGE_RESULT: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000) \
                            SELECT zeroblob(10000) FROM n";

type Event = fn(&mut Server) -> io::Result<()>;

const EVENTS: [(&str, Event); 3] = [
    ("the process crashes", Server::kill),
    ("the machine goes silent", |leader| leader.pause()),
    ("the leader is stopped (SIGTERM)", Server::stop),
];

/// Three nodes with default settings, and a proxy for them.
struct Site {
    proxy: Server,
    servers: Vec<Server>,
}

impl Site {
    fn start(dir: &Path) -> io::Result<Site> {
        let servers = start_cluster(DQ_DEFAULT, 3, dir, servers::Options::default());
        let proxy = testutil::proxy(&servers);
        Ok(Site { proxy, servers })
    }

    /// Returns the addresses for a direct connection, and the proxy's.
    fn routes(&self) -> [Vec<String>; 2] {
        let proxy = self.proxy.address().to_owned();
        [addresses(&self.servers), vec![proxy]]
    }

    /// Starts writers in a new database, and waits until each has written.
    fn start_writers(
        &self,
        (client, route): (&Client, &[String]),
        database: &str,
        count: usize,
        pause: Duration,
    ) -> Writers {
        testutil::pool(&self.servers, database).run(SCHEMA);
        let (began, command) = (Instant::now(), client.command(route, database, pause));
        let writers = Writers::start(command, &vec![Style::Statement; count]);
        wait_for(TIMEOUT, "writes", || writers.have_written_since(began));
        writers
    }
}

fn addresses(servers: &[Server]) -> Vec<String> {
    servers.iter().map(|it| it.address().to_owned()).collect()
}

/// What one application saw of one event.
#[derive(Debug, Clone, Copy)]
struct Seen {
    pause_ms: f64,
    errors: usize,
    duplicates: i64,
}

/// Returns the table.
pub(crate) fn measure(rounds: Rounds, dir: &Path) -> io::Result<String> {
    let programs = tempfile::tempdir_in(dir)?;
    let [_, go] = Client::in_go(programs.path())?;
    let mut clients = vec![go.clone()];
    if let Some(python) = std::env::var_os("DQ_PYTHON") {
        let [dqlite_client, _] = Client::in_python(Path::new(&python));
        clients.push(dqlite_client);
    }
    let mut text = format!(
        "Third-party clients on three nodes with default settings. Pauses are the median (worst) of {rounds}, errors and \
         duplicates are totals, and throughput is the median.\n\n{}",
        document::head("Measurement", ["Directly", "Through the proxy"])
    );

    // By event, round, client and route.
    let seen = rounds.run(EVENTS, |(name, event)| {
        suffer(&clients, event, dir).inspect(|seen| eprintln!("{name}: {seen:.0?}"))
    })?;
    for (at, client) in clients.iter().enumerate() {
        let mut add = |what: &str, cell: &dyn Fn(usize) -> String| {
            text += &document::row(&format!("{}: {what}", client.name), [0, 1].map(cell));
        };
        for ((event, _), rounds) in EVENTS.iter().zip(&seen) {
            let pauses = |route: usize| rounds.iter().map(|it| it[at][route].pause_ms).collect();
            add(&format!("{event}, ms"), &|route| pause_cell(pauses(route)));
        }
        let all = |route: usize| seen.iter().flatten().map(move |it| it[at][route]);
        add("calls that failed", &|route| {
            all(route).map(|it| it.errors).sum::<usize>().to_string()
        });
        add("writes applied twice", &|route| {
            all(route).map(|it| it.duplicates).sum::<i64>().to_string()
        });
    }

    let rates = rounds.run([0, 1], |route| throughput(&go, route, dir))?;
    let [direct, proxied] = [0, 1].map(|route| grouped(median(rates[route].clone())));
    let ratio = short(median_ratio(&rates[1], &rates[0]));
    text += &document::row(
        &format!("{}: {BUSY_WRITERS} writers, writes/s", go.name),
        [direct, format!("{proxied} ({ratio} of that)")],
    );
    for (what, mib) in [
        ("memory with 1,000 idle connections", idle_memory(dir)?),
        ("peak memory during a result of 1 GB", peak_memory(dir)?),
    ] {
        text += &document::row(&format!("the proxy's {what}, MiB"), ["–", &short(mib)]);
    }
    Ok(text)
}

fn pause_cell(pauses: Vec<f64>) -> String {
    let text = |ms: f64| {
        if ms.is_finite() {
            short(ms)
        } else {
            format!("over {}", PAUSE_MAX.as_millis())
        }
    };
    let worst = pauses.iter().copied().fold(0.0, f64::max);
    format!("{} ({})", text(median(pauses)), text(worst))
}

/// Lets an event happen to the leader, and returns what each client saw on each route.
fn suffer(clients: &[Client], event: Event, dir: &Path) -> io::Result<Vec<[Seen; 2]>> {
    let mut site = Site::start(dir)?;
    let routes = site.routes();
    let start = |client: &Client| {
        [0, 1].map(|route| {
            let database = format!("{}-{route}", client.name);
            let writers = site.start_writers((client, &routes[route]), &database, WRITERS, PAUSE);
            (database, writers)
        })
    };
    let applications: Vec<_> = clients.iter().map(start).collect();
    thread::sleep(Duration::from_secs(1));

    let mut leader = site.servers.remove(testutil::leader_of(&site.servers));
    let began = Instant::now();
    event(&mut leader)?;
    let happened = Instant::now();
    let is_back = |(_, writers): &(String, Writers)| writers.have_written_since(happened);
    while !applications.iter().flatten().all(is_back) && began.elapsed() < PAUSE_MAX {
        thread::sleep(Duration::from_millis(100));
    }
    let seen = |application: &(String, Writers)| {
        let (database, writers) = application;
        let repeated =
            "SELECT count(*) FROM (SELECT 1 FROM t GROUP BY writer, call HAVING count(*) > 1)";
        let duplicates = testutil::pool(&site.servers, database).number(repeated);
        let has_resumed = is_back(application);
        let calls = writers.calls();
        Seen {
            pause_ms: if has_resumed {
                longest_pause(&calls, began).as_secs_f64() * 1000.0
            } else {
                f64::INFINITY
            },
            errors: calls.iter().filter(|call| call.result.is_err()).count(),
            duplicates,
        }
    };
    let by_route = |pair: &[(String, Writers); 2]| pair.each_ref().map(seen);
    Ok(applications.iter().map(by_route).collect())
}

/// Returns the longest time between two successes of one writer, of which the second came after `began`.
fn longest_pause(calls: &[Call], began: Instant) -> Duration {
    let of_writer = |writer| {
        let is_success = |call: &&Call| call.writer == writer && call.result.is_ok();
        let successes: Vec<_> = calls.iter().filter(is_success).map(|it| it.ended).collect();
        crate::failover::longest(&successes, began)
    };
    (0..WRITERS).map(of_writer).max().unwrap_or_default()
}

/// Returns the writes per second of many writers that do not pause.
fn throughput(client: &Client, route: usize, dir: &Path) -> io::Result<f64> {
    let site = Site::start(dir)?;
    let route = &site.routes()[route];
    let writers = site.start_writers((client, route), "load", BUSY_WRITERS, Duration::ZERO);
    let (before, began) = (writers.calls().len(), Instant::now());
    thread::sleep(BUSY_TIME);
    let calls = writers.calls();
    let successes = calls[before..].iter().filter(|call| call.result.is_ok());
    Ok(successes.count() as f64 / began.elapsed().as_secs_f64())
}

/// Returns the proxy's resident memory in MiB, with many connections that have each run a query.
fn idle_memory(dir: &Path) -> io::Result<f64> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let site = Site::start(dir)?;
    let connections = (0..IDLE_CONNECTIONS).map(|_| query(&site.proxy, "SELECT 1"));
    let _open = connections.collect::<io::Result<Vec<_>>>()?;
    memory_mib(&site.proxy, "VmRSS")
}

/// Returns the proxy's peak resident memory in MiB, after it has passed a large result on.
fn peak_memory(dir: &Path) -> io::Result<f64> {
    let site = Site::start(dir)?;
    query(&site.proxy, LARGE_RESULT)?;
    memory_mib(&site.proxy, "VmHWM")
}

/// Runs a query on a new connection, discards its rows, and returns the connection.
fn query(proxy: &Server, sql: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(proxy.address())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let open = [&wire::HANDSHAKE[..], &wire::open(b"memory")].concat();
    for request in [open, wire::query(sql)] {
        stream.write_all(&request)?;
        let mut response = Frame::read(&stream)?;
        while response.is_part() {
            response = Frame::read(&stream)?;
        }
        if let Some((_, message)) = response.failure() {
            return Err(io::Error::other(message));
        }
    }
    Ok(stream)
}

fn memory_mib(proxy: &Server, counter: &str) -> io::Result<f64> {
    Ok(proxy.memory_kib(counter)? as f64 / 1024.0)
}
