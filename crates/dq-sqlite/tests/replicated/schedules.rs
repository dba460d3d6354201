//! Random work of several connections, compared with a plain WAL file. `DQ_SEED` is the first seed, and `DQ_SEEDS` their number.

use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::setting;
use rusqlite::types::Value;
use rusqlite::{Connection, Rows};

use crate::cluster::{Cluster, GROUP_COMMIT, assert_intact, code, run};

const SETUP: &str = "PRAGMA auto_vacuum = FULL; VACUUM;
    CREATE TABLE t (id INTEGER PRIMARY KEY, k UNIQUE, data);
    WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < 40)
    INSERT INTO t SELECT x, x, printf('%0900d', x) FROM c";

const SCAN: &str = "SELECT id, k, length(data), substr(data, -8) FROM t";

type Outcome = Result<Vec<Vec<Value>>, i32>;

fn seeds() -> impl Iterator<Item = u64> {
    let first = setting("DQ_SEED").unwrap_or(0);
    (first..first + setting("DQ_SEEDS").unwrap_or(2)).inspect(|seed| println!("DQ_SEED={seed}"))
}

fn take(rows: &mut Rows<'_>, count: usize) -> Outcome {
    let mut taken = Vec::new();
    while taken.len() < count {
        let Some(row) = rows.next().map_err(|error| code::<()>(Err(error)))? else {
            break;
        };
        taken.push((0..).map_while(|at| row.get(at).ok()).collect());
    }
    Ok(taken)
}

fn execute(db: &Connection, sql: &str) -> Outcome {
    // A schema that SQLite has cached can make it fail to prepare, with another kind of error.
    let mut statement = db.prepare(sql).map_err(|_| 1)?;
    take(&mut statement.raw_query(), usize::MAX)
}

fn statement(rng: &mut Rng) -> String {
    let (k, other, table) = (rng.below(80), rng.below(80), rng.below(2));
    match rng.below(20) {
        0..5 => format!(
            "INSERT INTO t (k, data) VALUES ({k}, printf('%0{}d', {other})) RETURNING id",
            10 + 100 * other
        ),
        5 => format!("INSERT OR IGNORE INTO t (k) VALUES ({k})"),
        6..9 => format!(
            "UPDATE t SET data = substr(data, 2) || {other} WHERE k BETWEEN {k} AND {k} + 3"
        ),
        9 | 10 => format!("DELETE FROM t WHERE k BETWEEN {k} AND {k} + 2"),
        11 if k < 10 => {
            format!("REPLACE INTO t (k, data) VALUES ({k}, printf('%01100000d', {other}))")
        }
        12 => format!("CREATE TABLE u{table} AS SELECT k AS c{other} FROM t"),
        13 => format!("DROP TABLE u{table}"),
        14 => format!("ALTER TABLE u{table} ADD COLUMN c{other} DEFAULT {k}"),
        15 => format!("SELECT * FROM u{table} LIMIT 2"),
        16 => "SAVEPOINT s".to_owned(),
        17 => "ROLLBACK TO s".to_owned(),
        _ => "SELECT count(*), sum(id * k), sum(length(data)) FROM t".to_owned(),
    }
}

fn open_file(dir: &tempfile::TempDir) -> Connection {
    let db = Connection::open(dir.path().join("plain.db")).unwrap();
    run(&db, "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF");
    db
}

fn assert_same(db: &Connection, file: &Connection) {
    for sql in [SCAN, "SELECT * FROM sqlite_schema", "PRAGMA page_count"] {
        assert!(execute(db, sql) == execute(file, sql), "{sql}");
    }
    assert_intact(db);
}

/// Runs a transaction, with a cursor that stays open beyond its end. `locked` is called while it has the lock.
fn transaction(db: &Connection, seed: u64, locked: impl FnOnce()) -> Vec<Outcome> {
    let rng = &mut Rng::new(seed);
    run(db, "BEGIN IMMEDIATE");
    locked();
    let mut outcomes = Vec::from_iter((0..rng.below(4)).map(|_| execute(db, &statement(rng))));
    let mut cursor = db.prepare(SCAN).unwrap();
    let mut rows = cursor.raw_query();
    outcomes.push(take(&mut rows, rng.below(3)));
    let has_cursor = outcomes[outcomes.len() - 1] != Ok(Vec::new());
    outcomes.push(execute(
        db,
        if rng.percent(20) {
            "ROLLBACK"
        } else {
            "COMMIT"
        },
    ));
    if has_cursor {
        outcomes.push(take(&mut rows, usize::MAX));
    }
    outcomes
}

#[test]
fn concurrent_transactions_equal_their_serial_order_on_a_file() {
    let cluster = Cluster::start(3, |node| node);
    let mut keeps_going = seeds().peekable();
    let (mut transactions, mut seed) = (0, 0);
    // A busy machine can keep groups from forming for a while.
    while keeps_going.peek().is_some() || cluster.requests("page_lock") >= transactions {
        seed = keeps_going.next().unwrap_or(seed + 1);
        assert!(transactions < 100_000, "the writers never share a lock");
        let (dir, name) = (tempfile::tempdir().unwrap(), format!("d{seed}"));
        let (db, file) = (cluster.open(0, &name), open_file(&dir));
        run(&db, SETUP);
        run(&file, SETUP);
        let (order, mut rng) = (Mutex::new(Vec::new()), Rng::new(seed));
        let mut outcomes = thread::scope(|scope| {
            let threads = [1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 0, 1]
                .into_iter()
                .enumerate()
                .map(|(at, node)| {
                    let db =
                        cluster.open_with(node, &name, if at < 11 { GROUP_COMMIT } else { "" });
                    run(&db, "PRAGMA cache_size = 5");
                    let (order, seeds) = (&order, [(); 25].map(|()| rng.word()));
                    scope.spawn(move || {
                        let run = |seed| {
                            transaction(&db, seed, || order.lock().unwrap().push((at, seed)))
                        };
                        seeds.map(run).into_iter()
                    })
                });
            Vec::from_iter(
                Vec::from_iter(threads)
                    .into_iter()
                    .map(|it| it.join().unwrap()),
            )
        });
        let files = Vec::from_iter(outcomes.iter().map(|_| open_file(&dir)));
        for (at, seed) in order.into_inner().unwrap() {
            let (found, expected) = (
                outcomes[at].next().unwrap(),
                transaction(&files[at], seed, || ()),
            );
            assert!(
                found == expected,
                "transaction {seed}: {found:?} instead of {expected:?}"
            );
            transactions += 1;
        }
        assert_same(&db, &file);
    }
}

#[test]
fn interleaved_statements_get_the_results_and_busy_errors_of_a_file() {
    let cluster = Cluster::start(2, |node| node);
    for seed in seeds() {
        let (dir, name, rng) = (
            tempfile::tempdir().unwrap(),
            format!("d{seed}"),
            &mut Rng::new(seed),
        );
        let pairs = [
            (1, GROUP_COMMIT),
            (1, GROUP_COMMIT),
            (1, ""),
            (0, GROUP_COMMIT),
        ]
        .map(|(node, parameters)| [cluster.open_with(node, &name, parameters), open_file(&dir)]);
        pairs[0].iter().for_each(|db| run(db, SETUP));
        for db in pairs.iter().flatten() {
            db.busy_timeout(Duration::ZERO).unwrap();
            run(db, "PRAGMA cache_size = 5");
        }
        let mut scans = pairs
            .each_ref()
            .map(|pair| pair.each_ref().map(|db| db.prepare(SCAN).unwrap()));
        let mut cursors = scans
            .each_mut()
            .map(|pair| pair.each_mut().map(|scan| scan.raw_query()));
        for step in 0..600 {
            let at = rng.below(pairs.len());
            let sql = match rng.below(12) {
                0 => "BEGIN".to_owned(),
                1 => "BEGIN IMMEDIATE".to_owned(),
                2..5 => "COMMIT".to_owned(),
                5 => "ROLLBACK".to_owned(),
                6 if rng.percent(30) && step > 150 * at => {
                    let [found, expected] = cursors[at].each_mut().map(|rows| take(rows, 8));
                    assert_eq!(found, expected, "step {step}");
                    continue;
                }
                _ => statement(rng),
            };
            // The VFS takes the lock early for a query that has just failed to write, so no two are the same.
            let [found, expected] = pairs[at]
                .each_ref()
                .map(|db| execute(db, &format!("{sql} -- {step}")));
            // If the lock is taken and the snapshot is outdated too, a file reports the former, and dq the latter.
            if (&found, &expected) != (&Err(517), &Err(5)) {
                assert_eq!(found, expected, "step {step}, connection {at}: {sql}");
            }
        }
        drop(cursors);
        for db in pairs.iter().flatten().filter(|db| !db.is_autocommit()) {
            run(db, "ROLLBACK");
        }
        assert_same(&pairs[0][0], &pairs[0][1]);
    }
}
