//! CPU time of ordinary queries on dq, compared with the same release of SQLite on a file.

use std::io;
use std::time::Duration;

use clap::Args;
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

use crate::document;
use crate::measurements::{median, median_ratio, short};
use crate::rounds::Rounds;

const DATA: &str = "
    CREATE TABLE customer (id INTEGER PRIMARY KEY, mail, region, profile);
    CREATE TABLE purchase (id INTEGER PRIMARY KEY, customer, amount);
    CREATE VIRTUAL TABLE review USING fts5 (text);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000)
    INSERT INTO customer SELECT i, 'user' || i || '@example.com', i % 50,
        json_object('name', 'Customer ' || i, 'tags', json_array(i % 7, i % 11), 'address', json_object('zip', i % 9000)) FROM n;
    INSERT INTO purchase (customer, amount) SELECT id * 7919 % 100000 + 1, id % 100 FROM customer;
    INSERT INTO review SELECT 'the ' || iif(id % 3, 'quick brown fox', 'red apple pie') || ' of order ' || id FROM customer";

const QUERIES: [(&str, &str); 4] = [
    (
        "`LIKE`",
        "SELECT count(*) FROM customer WHERE mail LIKE '%99@example.com' OR profile LIKE '%customer 12%'",
    ),
    (
        "JSON",
        "SELECT sum(json_patch(profile, '{\"tags\":null}') ->> '$.address.zip') FROM customer",
    ),
    (
        "FTS5",
        "SELECT sum(length(h)) FROM (SELECT highlight(review, 0, '[', ']') AS h FROM review('red apple') ORDER BY rank LIMIT 100)",
    ),
    (
        "join",
        "SELECT max(total) FROM (SELECT sum(amount) AS total FROM purchase JOIN customer c ON c.id = customer GROUP BY region)",
    ),
];

/// The number of rounds, and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Runs of each query on either side; an odd number has a median.
    #[arg(long, default_value = "31")]
    rounds: Rounds,
    #[command(flatten)]
    output: document::Output,
}

/// Runs a query, and returns its result and the milliseconds that passed on a CPU-time clock.
fn timed<E>(clock: ClockId, query: impl FnOnce() -> Result<i64, E>) -> io::Result<(i64, f64)>
where
    E: std::error::Error + Send + Sync + 'static,
{
    let before = Duration::from(clock.now()?);
    let result = query().map_err(io::Error::other)?;
    Ok((
        result,
        (Duration::from(clock.now()?) - before).as_secs_f64() * 1000.0,
    ))
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let server = Server::start_single(Kind::Dq)?;
    let pid = server
        .pid()
        .ok_or_else(|| io::Error::other("the node has exited"))?;
    let server_clock = clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?;
    let pool = testutil::pool([&server], "sql");
    pool.execute(DATA, ()).map_err(io::Error::other)?;

    // Mapped and checkpointed, which is the fastest way for SQLite to read a file.
    let dir = tempfile::tempdir()?;
    let stock =
        rusqlite::Connection::open(dir.path().join("stock.db")).map_err(io::Error::other)?;
    let setup = format!(
        "PRAGMA journal_mode = wal; PRAGMA mmap_size = 1000000000; {DATA}; PRAGMA wal_checkpoint(TRUNCATE)"
    );
    stock.execute_batch(&setup).map_err(io::Error::other)?;

    let sqlite = format!("SQLite {} (ms)", rusqlite::version());
    let mut table = format!(
        "CPU time per query over 100,000 rows. Medians of {}.\n\n{}",
        options.rounds,
        document::head("Query", ["dq, whole node (ms)", &sqlite, "Ratio"])
    );
    for (name, sql) in QUERIES {
        let on_stock = || stock.query_row(sql, [], |row| row.get(0));
        let expected: i64 = on_stock().map_err(io::Error::other)?;
        let times = options.rounds.run([true, false], |is_dq| {
            let (result, ms) = if is_dq {
                timed(server_clock, || pool.query_one(sql, ()))?
            } else {
                timed(ClockId::CLOCK_THREAD_CPUTIME_ID, on_stock)?
            };
            if result != expected {
                let why = format!("{name}: the result is {result}, but SQLite's was {expected}");
                return Err(io::Error::other(why));
            }
            Ok(ms)
        })?;
        let ratio = format!("{:.2}", median_ratio(&times[0], &times[1]));
        let cells = times.into_iter().map(median).map(short).chain([ratio]);
        table += &document::row(name, cells);
    }
    options.output.publish("sql", &table)
}
