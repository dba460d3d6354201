//! An instance of a service, which records what its driver has told each caller.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use dq_server::Node;
use dq_sqlite::{OUTCOME_UNKNOWN, Options};

use super::{Driver, Result, Session, cluster, retry};

/// [`Driver::connect`].
pub(crate) type Connect = fn(&str, u32) -> Box<dyn Driver>;

/// The id of a row that exists from the start.
const TAKEN: i64 = 0;
const CONSTRAINT_PRIMARYKEY: i32 = 1555;

/// The ways to write. Each has one point at which a test can let a fault happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// The fault comes just before `COMMIT`.
    Commit,
    /// The same, in a transaction that starts with `BEGIN IMMEDIATE`.
    Immediate,
    /// The fault comes between `BEGIN` and the first write.
    FirstWrite,
    /// The fault comes between a read and the first write.
    Upgrade,
    /// Like `FirstWrite`, but the caller asks for the reason before it rolls back.
    Diagnosed,
    /// The fault comes before the first write, which is in a nested transaction.
    Nested,
    /// The fault comes in a nested transaction that is rolled back, between two writes of the outer one.
    NestedRollback,
    /// The second write violates a constraint, so the driver rolls back.
    Duplicate,
    /// An insert outside a transaction.
    Autocommit,
    /// The same, and the caller gets the row back.
    Fetch,
}

pub(super) struct Service {
    pub(super) database: String,
    pub(super) driver: Box<dyn Driver>,
    /// Each request with the ids of its rows, and its result.
    history: Mutex<Vec<(Request, Vec<i64>, Result)>>,
}

/// Returns a number that no other call does.
fn unique() -> i64 {
    static NEXT: AtomicI64 = AtomicI64::new(TAKEN + 1);
    NEXT.fetch_add(1, Relaxed)
}

/// Creates a database for a service, and returns its name.
pub(super) fn create_database(node: &Node) -> String {
    let name = format!("db{}", unique());
    let schema = format!(
        "CREATE TABLE IF NOT EXISTS entry (id INTEGER PRIMARY KEY);
         CREATE TABLE IF NOT EXISTS other (n);
         REPLACE INTO entry VALUES ({TAKEN})"
    );
    retry(|| node.pool(&name).execute(&schema, ()));
    name
}

/// Registers a VFS, and returns the path of a database in it.
pub(super) fn register(node: &Node, database: &str, options: Options) -> String {
    // A partition has to outlast this to leave an outcome unknown.
    let vfs = cluster::register(node, options.timeout(Duration::from_secs(3)));
    format!("{database}?vfs={vfs}")
}

impl Service {
    pub(super) fn new(database: String, driver: Box<dyn Driver>) -> Service {
        let history = Mutex::default();
        Service {
            database,
            driver,
            history,
        }
    }

    pub(super) fn serve(&self, request: Request) -> Result {
        self.serve_with(request, &mut || ())
    }

    /// Calls `fault` at the request's point for it, unless the request fails earlier.
    pub(super) fn serve_with(&self, request: Request, fault: &mut dyn FnMut()) -> Result {
        let (first, second) = (unique(), unique());
        let fetch =
            |db: &mut dyn Session, id| db.insert_and_fetch(id).map(|row| assert_eq!(row, id));
        // If the rollback of a nested transaction fails too, Diesel reports only that.
        let mut cause = None;
        let mut body = |db: &mut dyn Session| match request {
            Request::Commit | Request::Immediate => {
                db.insert(first)?;
                fetch(db, second)?;
                fault();
                Ok(())
            }
            Request::FirstWrite | Request::Upgrade | Request::Diagnosed => {
                if request == Request::Upgrade {
                    db.execute("SELECT count(*) FROM entry")?;
                }
                fault();
                let result = db.insert(first).and_then(|()| db.insert(second));
                if result.is_err() && request == Request::Diagnosed {
                    // Diesel refuses every statement once SQLite has rolled back.
                    let _ = db.execute("PRAGMA dq_error");
                }
                result
            }
            Request::Nested => {
                db.transaction(&mut |nested| {
                    fault();
                    nested
                        .insert(first)
                        .inspect_err(|it| cause = Some(it.clone()))
                })?;
                db.insert(second)
            }
            Request::NestedRollback => {
                db.insert(first)?;
                self.expect_duplicate(db.transaction(&mut |nested| {
                    nested.insert(second)?;
                    fault();
                    nested.insert(TAKEN)
                }))?;
                db.insert(second)
            }
            Request::Duplicate => {
                db.insert(first)?;
                fault();
                db.insert(TAKEN)
            }
            Request::Autocommit => {
                fault();
                db.insert(first)
            }
            Request::Fetch => {
                fault();
                fetch(db, first)
            }
        };
        let (ids, result) = match request {
            Request::Autocommit | Request::Fetch => (vec![first], self.driver.run(&mut body)),
            Request::Immediate => (
                vec![first, second],
                self.driver.immediate_transaction(&mut body),
            ),
            _ => (
                vec![first, second],
                self.driver.run(&mut |db| db.transaction(&mut body)),
            ),
        };
        let result = result.map_err(|error| cause.unwrap_or(error));
        self.history
            .lock()
            .unwrap()
            .push((request, ids, result.clone()));
        result
    }

    fn expect_duplicate(&self, result: Result) -> Result {
        match result.expect_err("the row exists") {
            error if error == self.driver.reports(CONSTRAINT_PRIMARYKEY) => Ok(()),
            error => Err(error),
        }
    }

    /// Checks that the pool works and leaves no lock behind, and compares its history with the rows that `witness` has.
    pub(super) fn verify(&self, witness: &Node) {
        // A driver that has lost track of its transaction seems to work, and loses what follows its next rollback.
        retry(|| {
            self.serve(Request::Commit)?;
            self.expect_duplicate(self.serve(Request::Duplicate))?;
            self.serve(Request::Commit)?;
            self.serve(Request::Autocommit)
        });
        self.compare(witness);
        retry(|| self.serve(Request::Immediate));
        self.write_through(witness);
        self.compare(witness);
    }

    /// Commits to the same database through dq's own client.
    pub(super) fn write_through(&self, node: &Node) {
        retry(|| {
            node.pool(&self.database)
                .execute("INSERT INTO other VALUES (1)", ())
        });
    }

    fn compare(&self, witness: &Node) {
        let reader = witness.reader(&self.database).unwrap();
        let stored: Vec<i64> = retry(|| reader.query("SELECT id FROM entry", (), |row| row.get(0)));
        let stored = BTreeSet::from_iter(stored);
        let history = self.history.lock().unwrap();
        let unknown = self.driver.reports(OUTCOME_UNKNOWN);
        for (index, (request, ids, result)) in history.iter().enumerate() {
            let found = ids.iter().filter(|id| stored.contains(id)).count();
            // The query after the insert can fail by itself.
            let is_two_steps = *request == Request::Fetch && !self.driver.uses_returning();
            let is_true = match result {
                Ok(()) => found == ids.len(),
                Err(error) if *error == unknown || is_two_steps => found == 0 || found == ids.len(),
                Err(_) => found == 0,
            };
            let before = &history[index.saturating_sub(10)..index];
            assert!(
                is_true,
                "{request:?} returned {result:?}, but {found} of {ids:?} are stored; it followed {before:?}"
            );
        }
    }
}
