//! The pause in writes when the leader of three nodes fails or hands over, and the CPU time of three idle nodes.
//!
//! There are two kinds of client. With `dq-client`, one pool writes row after row to dq or C dqlite; the pause is the
//! longest time between two acknowledged rows, so it includes the time that the pool needs to follow. Over HTTP, each
//! store gets a new request every 10 ms on the two surviving nodes, so that no client's timeout is measured; the pause
//! lasts from the failure to the first acknowledged write.
//!
//! A second table has a go-dqlite application on dq's C library and on the original. It is measured like the pool.
//! go-dqlite waits for a silent leader until a request's own deadline, so the application sets one. The third table is
//! that of [`proxy`].
//!
//! SIGKILL is a crashed process, whose machine still responds. SIGSTOP stands for a machine that has gone silent.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use dq_blackbox::servers::{self, Kind, Server, probe_leader_briefly};
use dq_blackbox::testutil;
use dq_client::{Config, Pool, RetryPolicy};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::load::{C, DQ_DEFAULT, DQ_LEASE, Variant, start_cluster};
use crate::measurements::{median, short};
use crate::peers::product::{Cluster, DQ, ETCD, Product, Setup};
use crate::rounds::Rounds;
use crate::{cluster, document, proxy};

/// Rounds, timeouts, and data directories.
#[derive(Args)]
pub(crate) struct Options {
    /// Measure only this table.
    #[arg(long, value_name = "TABLE")]
    only: Option<Table>,
    /// Rounds of each kind; an odd number has a median.
    #[arg(long, default_value = "5")]
    rounds: Rounds,
    /// Network latency settings in milliseconds, which determine the timeouts of dq and C dqlite: a table for each. 0
    /// is the default of each store.
    #[arg(long, value_name = "MS,MS", value_delimiter = ',', default_value = "0")]
    latency: Vec<u32>,
    /// Seconds for measuring idle nodes.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    idle: u64,
    /// Add rqlite to the table of servers, with this `rqlited` binary.
    #[arg(long, value_name = "FILE")]
    rqlite: Option<PathBuf>,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Table {
    /// Servers, with clients in another process.
    Servers,
    /// A go-dqlite application, always with default settings.
    Go,
    /// go-dqlite and dqlite-client, directly and through `dq-server proxy`, always with default settings.
    Proxy,
}

/// Longest wait for a leader, and for a row.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between two checks, and between two attempts to write.
const LOOK: Duration = Duration::from_millis(1);

/// Rows that are written before the leader changes, and after.
const ROWS_AROUND: usize = 50;

/// Interval of the requests over HTTP, and their timeout.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// The results of one subject in one round.
#[derive(Debug, Clone, Copy, Default)]
struct Round {
    crash_ms: f64,
    silence_ms: f64,
    transfer_ms: Option<f64>,
    stop_ms: Option<f64>,
    silent_holder_ms: Option<f64>,
    /// CPU time of the three in ms per second.
    idle_ms: f64,
}

type Metric = fn(&Round) -> Option<f64>;

const ROWS: [(&str, Metric); 5] = [
    ("the process crashes, ms", |round| Some(round.crash_ms)),
    ("the machine goes silent, ms", |round| {
        Some(round.silence_ms)
    }),
    ("planned transfer, ms", |round| round.transfer_ms),
    ("the leader is stopped (SIGTERM), ms", |round| round.stop_ms),
    ("idle: CPU ms per s, all three", |round| Some(round.idle_ms)),
];

const GO_ROWS: [(&str, Metric); 3] = [
    ("the leader's process crashes, ms", |round| {
        Some(round.crash_ms)
    }),
    (
        "the leader goes silent; requests time out after 20 s, ms",
        |round| Some(round.silence_ms),
    ),
    ("a follower goes silent inside a transaction, ms", |round| {
        round.silent_holder_ms
    }),
];

/// A column of the table.
#[derive(Clone, Copy)]
enum Subject {
    Http(&'static Product),
    Pool(Variant),
}

impl Subject {
    /// Returns those that are installed.
    fn all(rqlite: Option<&'static Product>) -> Vec<Subject> {
        let http = [DQ, ETCD].into_iter().filter(|product| product.is_there());
        let is_built = |variant: &Variant| variant.kind.program().is_some();
        let pools = [DQ_DEFAULT, DQ_LEASE, C].into_iter().filter(is_built);
        http.chain(rqlite)
            .map(Subject::Http)
            .chain(pools.map(Subject::Pool))
            .collect()
    }

    fn name(self) -> io::Result<String> {
        Ok(match self {
            Subject::Http(product) => format!("{}, HTTP", product.version()),
            Subject::Pool(C) => format!("C dqlite {}, pool", c_version()?),
            Subject::Pool(DQ_LEASE) => "dq `--reads lease`, pool".to_owned(),
            Subject::Pool(variant) => format!("{}, pool", variant.name),
        })
    }
}

/// Returns the version of the C library that applications load. It is that of Debian's package, as 1.11.1 calls itself 1.10.0.
pub(crate) fn installed_c_version() -> io::Result<String> {
    let mut query = Command::new("dpkg-query");
    query.args(["-Wf", "${source:Upstream-Version}", "libdqlite0"]);
    match query.output() {
        Ok(output) if !output.stdout.is_empty() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        _ => stated_c_version(),
    }
}

/// Returns the version of the C library that `c-node` loads.
pub(crate) fn c_version() -> io::Result<String> {
    match std::env::var_os("DQLITE_LIB") {
        Some(_) => stated_c_version(),
        None => installed_c_version(),
    }
}

/// Returns the version that a node prints when it starts.
fn stated_c_version() -> io::Result<String> {
    let log = Server::start_single(Kind::C)?.log();
    let number = || {
        log.split_once("(version ")?
            .1
            .split_once(')')?
            .0
            .parse()
            .ok()
    };
    let number: u32 = number().ok_or_else(|| io::Error::other("c-node states no version"))?;
    let (major, minor, patch) = (number / 10_000, number / 100 % 100, number % 100);
    Ok(format!("{major}.{minor}.{patch}"))
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let is_wanted = |table| options.only.is_none_or(|only| only == table);
    if is_wanted(Table::Servers) {
        compare_servers(options)?;
    }
    if is_wanted(Table::Go) {
        compare_libraries(options)?;
    }
    if is_wanted(Table::Proxy) {
        let text = proxy::measure(options.rounds, &options.dir)?;
        options.output.publish("failover-proxy", &text)?;
    }
    Ok(())
}

fn compare_libraries(options: &Options) -> io::Result<()> {
    let program = cluster::build(&options.dir)?;
    let dq = cluster::library(&options.dir, None)?;
    let names = [
        "dq".to_owned(),
        format!("C dqlite {}", installed_c_version()?),
    ];
    let rounds = options.rounds;
    let libraries = names.iter().zip([Some(dq.as_path()), None]);
    let seen = rounds.run(libraries, |(name, library)| {
        let gap = |fault| go_gap(&program, library, &options.dir, fault);
        let round = Round {
            crash_ms: gap(GoFault::LeaderCrash)?,
            silence_ms: gap(GoFault::SilentLeader)?,
            silent_holder_ms: Some(gap(GoFault::SilentHolder)?),
            ..Round::default()
        };
        eprintln!("go-dqlite on {name}: {round:.0?}");
        io::Result::Ok(round)
    })?;
    let text = format!(
        "Time without writes in a go-dqlite application on either library; median (worst) of {rounds}.\n\n{}{}",
        document::head("Event", names),
        GO_ROWS
            .map(|(name, metric)| row(name, metric, &seen))
            .concat()
    );
    options.output.publish("failover-go", &text)
}

/// What happens to one of three Go processes.
#[derive(Clone, Copy, PartialEq)]
enum GoFault {
    LeaderCrash,
    SilentLeader,
    /// A follower goes silent inside its application's transaction.
    SilentHolder,
}

/// Returns the milliseconds for which a fault pauses a writer on a follower, or infinity if that exceeds [`TIMEOUT`].
fn go_gap(program: &Path, library: Option<&Path>, dir: &Path, fault: GoFault) -> io::Result<f64> {
    let mut cluster = cluster::Cluster::start(program, library, 3, dir)?;
    let leader = cluster.leader()?;
    let mut leader = cluster.members.remove(leader);
    let mut follower = cluster.members.remove(1);
    if fault == GoFault::SilentHolder {
        follower.prepare("hold", 1, TIMEOUT.as_secs_f64())?;
        follower.response()?;
    }
    let writer = &mut cluster.members[0];
    writer.prepare("pulse", 1, 2.0 * TIMEOUT.as_secs_f64())?;
    writer.response()?;
    writer.go()?;
    let signal = |pid: u32, signal| kill(Pid::from_raw(pid.cast_signed()), signal);
    let (writer_pid, (sender, acknowledged)) = (writer.pid(), mpsc::channel());
    let mut measure = || {
        let mut rows = vec![
            acknowledged
                .recv_timeout(TIMEOUT)
                .map_err(io::Error::other)?,
        ];
        thread::sleep(Duration::from_secs(2));
        let went = Instant::now();
        match fault {
            GoFault::LeaderCrash => leader.kill()?,
            GoFault::SilentLeader => signal(leader.pid(), Signal::SIGSTOP)?,
            GoFault::SilentHolder => {
                follower.go()?;
                follower.response()?;
                signal(follower.pid(), Signal::SIGSTOP)?;
            }
        }
        rows.extend(acknowledged.try_iter());
        for _ in 0..ROWS_AROUND {
            match acknowledged.recv_timeout(TIMEOUT) {
                Err(RecvTimeoutError::Timeout) => return Ok(f64::INFINITY),
                row => rows.push(row.map_err(io::Error::other)?),
            }
        }
        io::Result::Ok(longest(&rows, went).as_secs_f64() * 1000.0)
    };
    thread::scope(|scope| {
        scope.spawn(move || {
            while writer.response().is_ok_and(|line| line.trim() == "written")
                && sender.send(Instant::now()).is_ok()
            {}
        });
        let gap = measure();
        // This ends the thread.
        signal(writer_pid, Signal::SIGKILL)?;
        gap
    })
}

fn compare_servers(options: &Options) -> io::Result<()> {
    let rqlite = options.rqlite.as_deref().map(Product::rqlite_at);
    let subjects = Subject::all(rqlite.transpose()?);
    let names = subjects.iter().map(|subject| subject.name());
    let names = names.collect::<io::Result<Vec<_>>>()?;
    let rounds = options.rounds;
    let mut text = String::new();
    for &latency in &options.latency {
        let latency = (latency > 0).then_some(latency);
        let seen = rounds.run(subjects.iter().zip(&names), |(subject, name)| {
            let round = match *subject {
                Subject::Http(product) => measure_http(options, product, latency),
                Subject::Pool(variant) => measure_pool(options, variant, latency),
            };
            round.inspect(|round| eprintln!("{name}: {round:.1?}"))
        })?;
        let setting = latency.map_or("default settings".to_owned(), |ms| {
            format!("a network latency setting of {ms} ms")
        });
        text += &format!(
            "Time without writes on three nodes with {setting}; median (worst) of {rounds}.\n\n{}",
            document::head("Event", &names)
        );
        text.extend(ROWS.map(|(name, metric)| row(name, metric, &seen)));
        text.push('\n');
    }
    if !ETCD.is_there() {
        text += "etcd was not measured: it is not in PATH.\n";
    }
    options.output.publish("failover", &text)
}

/// Returns a line of the table, from the rounds of each subject.
fn row(name: &str, metric: Metric, subjects: &[Vec<Round>]) -> String {
    let text = |ms: f64| {
        if ms.is_finite() {
            short(ms)
        } else {
            format!("over {}", TIMEOUT.as_millis())
        }
    };
    let cell = |rounds: &Vec<Round>| {
        let values: Vec<f64> = rounds.iter().filter_map(metric).collect();
        match values.iter().copied().reduce(f64::max) {
            Some(worst) => format!("{} ({})", text(median(values)), text(worst)),
            None => "–".to_owned(),
        }
    };
    document::row(name, subjects.iter().map(cell))
}

fn measure_http(
    options: &Options,
    product: &'static Product,
    latency_ms: Option<u32>,
) -> io::Result<Round> {
    let start = || {
        let mut setup = Setup::default();
        if let Some(ms) = latency_ms.filter(|_| product.name == DQ.name) {
            setup.arguments = vec![format!("--network-latency-ms={ms}")];
        }
        let cluster = Cluster::start(product, &options.dir, setup)?;
        cluster.wait_for_voters()?;
        // Each node has served a client before, as in real use.
        let (path, body) = product.write(0);
        for at in 0..3 {
            cluster.connect(at, TIMEOUT)?.post(path, &body)?;
        }
        thread::sleep(Duration::from_secs(1));
        io::Result::Ok(cluster)
    };
    let cluster = start()?;
    let idle_ms = idle(&cluster.pids(), options.idle.max(1));
    Ok(Round {
        idle_ms,
        crash_ms: http_gap(cluster, Signal::SIGKILL)?,
        silence_ms: http_gap(start()?, Signal::SIGSTOP)?,
        ..Round::default()
    })
}

/// Sends a signal to the leader, and returns the milliseconds until another node acknowledges a write.
fn http_gap(cluster: Cluster, signal: Signal) -> io::Result<f64> {
    let leader = cluster.current_leader()?;
    let acknowledged = OnceLock::new();
    let write = |number: usize| {
        let (path, body) = cluster.product.write(number as u64);
        let survivor = (leader + 1 + number % 2) % 3;
        let connection = cluster.connect(survivor, REQUEST_TIMEOUT);
        if connection.and_then(|mut it| it.post(path, &body)).is_ok() {
            acknowledged.get_or_init(Instant::now);
        }
    };
    let failed = Instant::now();
    cluster.signal(leader, signal)?;
    thread::scope(|scope| {
        for number in 1.. {
            // Before the first request too, so that the signal has taken effect.
            thread::sleep(REQUEST_INTERVAL);
            if acknowledged.get().is_some() || failed.elapsed() > TIMEOUT {
                break;
            }
            scope.spawn(move || write(number));
        }
    });
    let acknowledged = acknowledged.get();
    let at = acknowledged.ok_or_else(|| io::Error::other("writes are not acknowledged"))?;
    Ok((*at - failed).as_secs_f64() * 1000.0)
}

fn measure_pool(options: &Options, variant: Variant, latency_ms: Option<u32>) -> io::Result<Round> {
    let start = || {
        let setup = servers::Options {
            latency_ms,
            ..servers::Options::default()
        };
        let servers = start_cluster(variant, 3, &options.dir, setup);
        settle(&servers)?;
        let pool = writer(&servers)?;
        let create = "CREATE TABLE rows_written (id INTEGER PRIMARY KEY, at INTEGER)";
        pool.execute(create, ()).map_err(io::Error::other)?;
        io::Result::Ok((servers, pool))
    };
    let (mut servers, pool) = start()?;
    let pids: Vec<u32> = servers.iter().filter_map(Server::pid).collect();
    let idle_ms = idle(&pids, options.idle.max(1));
    let to = servers[(settle(&servers)? + 1) % servers.len()].id();
    let transfer = || testutil::cluster(&servers).transfer(Some(to));
    let transfer_ms = gap(&pool, || transfer().map_err(io::Error::other))?;
    let at = settle(&servers)?;
    let stop_ms = gap(&pool, || servers[at].stop())?;
    servers[at].start_again()?;
    let at = settle(&servers)?;
    let crash_ms = gap(&pool, || servers[at].kill())?;
    drop(servers);

    let (servers, pool) = start()?;
    let at = settle(&servers)?;
    Ok(Round {
        crash_ms,
        silence_ms: gap(&pool, || servers[at].pause())?,
        transfer_ms: Some(transfer_ms),
        stop_ms: Some(stop_ms),
        silent_holder_ms: None,
        idle_ms,
    })
}

fn writer(servers: &[Server]) -> io::Result<Pool> {
    Config::new()
        .retry(RetryPolicy::never())
        .request_timeout(Some(TIMEOUT))
        .connect(testutil::store(servers), "failover")
        .map_err(io::Error::other)
}

/// Waits until all nodes that answer name the same leader, twice in a row a while apart. Returns its position.
fn settle(servers: &[Server]) -> io::Result<usize> {
    let deadline = Instant::now() + TIMEOUT;
    let mut since: Option<(usize, Instant)> = None;
    while Instant::now() < deadline {
        let named: Vec<String> = servers
            .iter()
            .map(|server| probe_leader_briefly(server.address()).unwrap_or_default())
            .collect();
        let leader = servers.iter().position(|s| s.address() == named[0]);
        let agreed = leader.filter(|_| named.iter().all(|name| *name == named[0]));
        match since.filter(|(same, _)| agreed == Some(*same)) {
            Some((leader, at)) if at.elapsed() > Duration::from_secs(1) => return Ok(leader),
            Some(_) => {}
            None => since = agreed.map(|leader| (leader, Instant::now())),
        }
        thread::sleep(20 * LOOK);
    }
    Err(io::Error::other("the nodes do not agree on a leader"))
}

/// Returns the CPU time of these processes, in ms per second.
fn idle(pids: &[u32], seconds: u64) -> f64 {
    let used = || pids.iter().map(|&pid| run_ns(pid)).sum::<u64>();
    let (begin, start) = (used(), Instant::now());
    thread::sleep(Duration::from_secs(seconds));
    let ns = used().saturating_sub(begin);
    ns as f64 / 1e6 / start.elapsed().as_secs_f64()
}

/// Returns the CPU time of all threads of a process, in ns: ticks of a hundredth of a second are too coarse for
/// an idle process.
fn run_ns(pid: u32) -> u64 {
    let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return 0;
    };
    let of = |task: std::fs::DirEntry| {
        let text = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
        text.split_whitespace().next()?.parse::<u64>().ok()
    };
    tasks.flatten().filter_map(of).sum()
}

/// Returns the milliseconds without an acknowledged row around an event.
fn gap(pool: &Pool, happens: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    let stop = AtomicBool::new(false);
    let rows = Mutex::new(Vec::new());
    let count = || rows.lock().map_or(0, |rows| Vec::len(&rows));
    let wait = |rows: usize| {
        let deadline = Instant::now() + TIMEOUT;
        while count() < rows {
            if Instant::now() > deadline {
                return Err(io::Error::other("rows are not acknowledged"));
            }
            thread::sleep(LOOK);
        }
        Ok(())
    };
    let went = thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let row = "INSERT INTO rows_written (at) VALUES (1)";
                match pool.execute(row, ()) {
                    Ok(_) => {
                        if let Ok(mut rows) = rows.lock() {
                            rows.push(Instant::now());
                        }
                    }
                    // Do not spin while there is no leader.
                    Err(_) => thread::sleep(LOOK),
                }
            }
        });
        let went = wait(ROWS_AROUND).and_then(|()| {
            let went = Instant::now();
            happens()?;
            // Rows that are acknowledged during the event may be of the old leader.
            wait(count() + ROWS_AROUND)?;
            Ok(went)
        });
        stop.store(true, Ordering::Relaxed);
        went
    })?;
    let rows = rows.into_inner().unwrap_or_default();
    Ok(longest(&rows, went).as_secs_f64() * 1000.0)
}

/// Returns the longest time between two rows of which the second came after `went`.
pub(crate) fn longest(rows: &[Instant], went: Instant) -> Duration {
    let pairs = rows.windows(2).filter(|pair| pair[1] > went);
    let gaps = pairs.map(|pair| pair[1].duration_since(pair[0]));
    gaps.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_is_the_longest_after_the_leader_went() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let rows: Vec<Instant> = [0, 900, 910, 920, 1320, 1330].map(at).to_vec();
        assert_eq!(longest(&rows, at(915)), Duration::from_millis(400));
        assert_eq!(longest(&rows, at(1325)), Duration::from_millis(10));
        assert_eq!(longest(&rows[..1], at(0)), Duration::ZERO);
    }

    #[test]
    fn a_row_has_the_median_and_the_worst_case_of_each_subject() {
        let rounds = [3.0, 1.0, 2.0].map(|ms| Round {
            transfer_ms: Some(ms),
            ..Round::default()
        });
        let subjects = [rounds.to_vec(), vec![Round::default()]];
        let text = row("transfer", |round| round.transfer_ms, &subjects);
        assert_eq!(text, "| transfer | 2.0 (3.0) | – |\n");
    }
}
