//! A transaction of many inserts on loopback, where a round trip costs least: as a batch, and statement by statement.

use std::io;
use std::time::{Duration, Instant};

use dq_blackbox::servers::{Kind, Options as ServerOptions};
use dq_blackbox::testutil::{self, Sql};
use dq_client::{Batch, Pool, Result, RetryPolicy};

use super::Options;
use crate::document;
use crate::measurements::{grouped, median, short};

const INSERTS: usize = 100;
const INSERT: &str = "INSERT INTO written (value) VALUES (?)";
const VALUE: &[u8] = &[7; 100];

type Transaction = fn(&Pool) -> Result<()>;

const SUBJECTS: [(&str, Kind, Transaction); 3] = [
    ("dq, `batch`", Kind::Dq, batch),
    (
        "dq, `transaction` with a prepared statement",
        Kind::Dq,
        closure,
    ),
    (
        "C dqlite, `transaction` with a prepared statement",
        Kind::C,
        closure,
    ),
];

/// Returns the table.
pub(super) fn measure(options: &Options) -> io::Result<String> {
    let mut subjects = SUBJECTS.to_vec();
    subjects.retain(|(_, kind, _)| kind.available_or_skip());
    let setup = ServerOptions::default().parent_dir(&options.dir);
    let rates = options.rounds.run(&subjects, |&(_, kind, transaction)| {
        let servers = testutil::voters(&[kind; 3], &setup);
        let pool = testutil::pool(&servers, "bench");
        pool.run("CREATE TABLE written (id INTEGER PRIMARY KEY, value BLOB)");
        let turn = |duration| rate(&pool, transaction, duration).map_err(io::Error::other);
        let warm_up = options.duration / 5;
        turn(warm_up)?;
        turn(options.duration)
    })?;
    let mut text = format!(
        "Transactions of {INSERTS} inserts of {} bytes, by one client of three nodes on loopback. Medians of {} of {} s.\n\n{}",
        VALUE.len(),
        options.rounds,
        options.duration.as_secs_f64(),
        document::head(
            "Server and interface",
            ["Transactions/s", "Times slower than a batch"]
        )
    );
    let rates: Vec<f64> = rates.into_iter().map(median).collect();
    for ((name, ..), rate) in subjects.iter().zip(&rates) {
        text += &document::row(name, [grouped(*rate), short(rates[0] / rate)]);
    }
    Ok(text)
}

fn rate(pool: &Pool, transaction: Transaction, duration: Duration) -> Result<f64> {
    let (began, mut count) = (Instant::now(), 0);
    while count == 0 || began.elapsed() < duration {
        transaction(pool)?;
        count += 1;
    }
    Ok(f64::from(count) / began.elapsed().as_secs_f64())
}

fn batch(pool: &Pool) -> Result<()> {
    let mut batch = Batch::new();
    for _ in 0..INSERTS {
        batch.execute(INSERT, (VALUE,));
    }
    pool.batch(batch).map(drop)
}

fn closure(pool: &Pool) -> Result<()> {
    pool.transaction(RetryPolicy::default(), |tx| {
        let mut insert = tx.prepare_cached(INSERT)?;
        (0..INSERTS).try_for_each(|_| insert.execute((VALUE,)).map(drop))
    })
}
