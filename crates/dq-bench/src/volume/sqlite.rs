//! SQLite's commits, reads and scans.

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::{Options, Result, Site};
use crate::document;
use crate::measurements::{median, short};
use crate::rounds::Rounds;

const INSERT_ONE_MB: &str = "WITH s(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM s LIMIT 1000)
    INSERT INTO t SELECT randomblob(1000) FROM s;";
const SCAN: &str = "SELECT max(v) FROM t";

/// Creates a database with these settings of `journal_mode` and `synchronous`.
pub(super) fn create(path: &Path, journal: &str, sync: &str) -> Result<Connection> {
    let db = Connection::open(path)?;
    db.execute_batch(&format!(
        "PRAGMA journal_mode = {journal}; PRAGMA synchronous = {sync}; CREATE TABLE t (v)"
    ))?;
    Ok(db)
}

pub(super) fn commit(db: &Connection) -> Result<()> {
    db.prepare_cached("INSERT INTO t VALUES (randomblob(100))")?
        .execute(())?;
    Ok(())
}

pub(super) fn measure(options: &Options, site: &Site<'_>) -> Result<String> {
    let (mount, volume) = (site.mount()?, site.holder("app")?);
    let dirs = [site.dir.path(), &mount.directory, &volume.directory];
    let mut text = format!(
        "Medians of {}, without a standby. Requests include those in the background, such as for the lease. Reads are from a cached database of {} MB.\n\n{}",
        options.rounds,
        options.database,
        document::head("Load", ["Plain directory", "Mount", "Volume"])
    );
    let create_all = |name: &str, journal, sync| -> Result<Vec<Connection>> {
        let name = format!("{name}-{journal}-{sync}.db");
        dirs.iter()
            .map(|dir| create(&dir.join(&name), journal, sync))
            .collect()
    };
    for (journal, sync) in [("WAL", "NORMAL"), ("WAL", "FULL"), ("DELETE", "FULL")] {
        let dbs = create_all("commits", journal, sync)?;
        let costs = compare(site, options.rounds, options.duration, &dbs, commit)?;
        let label = format!("{journal}, `synchronous={sync}`");
        text += &document::row(
            &format!("{label} (commits/s)"),
            costs.iter().map(|it| short(1.0 / it.seconds)),
        );
        // The instances' background requests are not the plain directory's.
        let requests = [0.0, costs[1].requests, costs[2].requests];
        text += &document::row(
            &format!("{label} (requests per commit)"),
            requests.map(|it| format!("{it:.2}")),
        );
    }
    let by_key = format!(
        "SELECT v FROM t WHERE rowid = (SELECT 1 + abs(random() % {}000))",
        options.database
    );
    for journal in ["WAL", "DELETE"] {
        let dbs = create_all("reads", journal, "NORMAL")?;
        for db in &dbs {
            db.execute_batch(&INSERT_ONE_MB.repeat(options.database.into()))?;
            query(db, SCAN)?;
        }
        for (label, sql, scale) in [
            ("read by key (µs)", by_key.as_str(), 1e6),
            ("scan (ms)", SCAN, 1e3),
        ] {
            let costs = compare(site, options.rounds, options.duration / 5, &dbs, |db| {
                query(db, sql)
            })?;
            text += &document::row(
                &format!("{journal}, {label}"),
                costs.iter().map(|it| short(it.seconds * scale)),
            );
        }
    }
    Ok(text)
}

fn query(db: &Connection, sql: &str) -> Result<()> {
    Ok(db.prepare_cached(sql)?.query_row((), |_| Ok(()))?)
}

/// What one step of a load takes.
struct Cost {
    seconds: f64,
    requests: f64,
}

/// Repeats a step on each database in turn, and returns the medians of the rounds.
fn compare(
    site: &Site<'_>,
    rounds: Rounds,
    turn: Duration,
    dbs: &[Connection],
    step: impl Fn(&Connection) -> Result<()>,
) -> Result<Vec<Cost>> {
    let samples = rounds.run(dbs, |db| -> Result<Cost> {
        let (before, began, mut steps) = (site.cluster.requests()?, Instant::now(), 0);
        while steps == 0 || began.elapsed() < turn {
            step(db)?;
            steps += 1;
        }
        Ok(Cost {
            seconds: began.elapsed().as_secs_f64() / f64::from(steps),
            requests: (site.cluster.requests()? - before) as f64 / f64::from(steps),
        })
    })?;
    let medians = |costs: Vec<Cost>| Cost {
        seconds: median(costs.iter().map(|it| it.seconds).collect()),
        requests: median(costs.iter().map(|it| it.requests).collect()),
    };
    Ok(samples.into_iter().map(medians).collect())
}
