//! The [transfers](super::transfers) through rusqlite, with and without group commit, beside a plain file and batches.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use dq_server::ReadMode;
use rusqlite::{Connection, ErrorCode, TransactionBehavior};

use super::Options;
use super::delay_check::checked;
use super::machines::Machines;
use super::transfers::{self, Api, BALANCE, CREDIT, DEBIT, Instance, SCHEMA};
use crate::document;
use crate::measurements::{grouped, median};

const ROUND_TRIP_MS: u32 = 2;

/// The number of connections or tasks on each machine.
const WRITERS: [i64; 3] = [1, 10, 32];

#[derive(Clone, Copy)]
enum Subject {
    Vfs { has_group_commit: bool },
    File,
    Batch,
}

const SUBJECTS: [(&str, Subject); 4] = [
    (
        "rusqlite on dq, with group commit",
        Subject::Vfs {
            has_group_commit: true,
        },
    ),
    (
        "rusqlite on dq, without",
        Subject::Vfs {
            has_group_commit: false,
        },
    ),
    (
        "rusqlite on one plain file, `synchronous=FULL`",
        Subject::File,
    ),
    ("dq's `db.batch`", Subject::Batch),
];

/// Returns the table.
pub(super) fn measure(options: &Options) -> io::Result<String> {
    let machines = Machines::new(ROUND_TRIP_MS * 1000)?;
    let dir = tempfile::tempdir_in(&options.dir)?;
    let service = transfers::start_service(&machines, dir.path(), ReadMode::Quorum)?;
    for (at, instance) in service.iter().enumerate() {
        dq_sqlite::register_as(instance.node(), &format!("dq{at}")).map_err(io::Error::other)?;
    }
    let file = dir.path().join("plain.db");
    let setup = format!("PRAGMA journal_mode = WAL; {}", SCHEMA.join(";"));
    (Connection::open(&file).and_then(|db| db.execute_batch(&setup))).map_err(io::Error::other)?;

    let turn = |writers, (_, subject)| match subject {
        Subject::Batch => transfers::embedded(&service, Api::Batch, writers, options.duration),
        Subject::File => rate(&service, writers, options.duration, |_| open_file(&file)),
        Subject::Vfs { has_group_commit } => rate(&service, writers, options.duration, |at| {
            Connection::open(format!(
                "file:bank?vfs=dq{at}&dq_group_commit={has_group_commit}"
            ))
        }),
    };
    let rates = options.rounds.run_loads(
        &WRITERS,
        |_| SUBJECTS,
        |writers, subject| checked(&machines, || turn(writers, subject)),
    )?;
    let mut text = format!(
        "Transfers per second, by the number of writers on each of three machines, {ROUND_TRIP_MS} ms apart. Medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration.as_secs_f64(),
        document::head("Interface", WRITERS)
    );
    for (row, (name, _)) in SUBJECTS.iter().enumerate() {
        text += &document::row(
            name,
            rates.iter().map(|it| grouped(median(it[row].clone()))),
        );
    }
    Ok(text)
}

fn open_file(path: &Path) -> rusqlite::Result<Connection> {
    let db = Connection::open(path)?;
    db.pragma_update(None, "synchronous", "FULL")?;
    Ok(db)
}

/// Returns the transfers per second of connections that `open` makes for the machine with a given index.
fn rate(
    service: &[Instance<'_>],
    writers: i64,
    duration: Duration,
    open: impl Fn(usize) -> rusqlite::Result<Connection>,
) -> io::Result<f64> {
    let mut clients = Vec::new();
    for (at, instance) in service.iter().enumerate() {
        for from in 1..=writers {
            clients.push((
                instance.namespace,
                open(at).map_err(io::Error::other)?,
                from,
            ));
        }
    }
    let mut run = |duration| {
        transfers::rate(&mut clients, duration, |(namespace, db, from), end| {
            namespace.enter()?;
            load(db, *from, end).map_err(io::Error::other)
        })
    };
    // One untimed transfer by each client loads its schema.
    run(Duration::ZERO)?;
    run(duration)
}

/// Makes transfers until `end`, and at least one attempt. Returns how many have committed.
fn load(db: &mut Connection, from: i64, end: Instant) -> rusqlite::Result<u32> {
    let mut count = 0;
    loop {
        match transfer(db, from, from + 100) {
            Ok(_) => count += 1,
            // A plain file has no queue, so a writer can starve.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {}
            Err(error) => return Err(error),
        }
        if Instant::now() >= end {
            return Ok(count);
        }
    }
}

fn transfer(db: &mut Connection, from: i64, to: i64) -> rusqlite::Result<i64> {
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let balance = tx
        .prepare_cached(BALANCE)?
        .query_row([from], |row| row.get(0))?;
    tx.prepare_cached(DEBIT)?.execute([from])?;
    tx.prepare_cached(CREDIT)?.execute([to])?;
    tx.commit()?;
    Ok(balance)
}
