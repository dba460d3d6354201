//! The scenarios, and what they need from a driver.

#[path = "../../common/cluster.rs"]
mod cluster;
mod network;
pub(crate) mod scenarios;
mod service;
mod small_disk;
mod with_rusqlite;

pub(crate) use cluster::TIMEOUT;
use cluster::retry;

pub(crate) const INSERT: &str = "INSERT INTO entry (id) VALUES (?)";
pub(crate) const INSERT_RETURNING: &str = "INSERT INTO entry (id) VALUES (?) RETURNING id";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// SQLite's result code.
    Code(i32),
    /// An error of the driver or its pool.
    Other(String),
}

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

/// The statements of a transaction. It commits if they succeed, and rolls back otherwise.
pub(crate) type Body<'a> = &'a mut dyn FnMut(&mut dyn Session) -> Result;

/// A connection pool, used in the way that the driver's documentation shows.
pub(crate) trait Driver: Send + Sync {
    /// `path` is a URI without its scheme.
    fn connect(path: &str, size: u32) -> Self
    where
        Self: Sized;

    /// Runs statements outside a transaction.
    fn run(&self, body: Body<'_>) -> Result;

    fn immediate_transaction(&self, body: Body<'_>) -> Result;

    /// Returns what the driver reports for one of SQLite's extended codes.
    fn reports(&self, code: i32) -> Failure {
        Failure::Code(code)
    }

    /// Whether [`Session::insert_and_fetch`] is one statement with `RETURNING`, rather than an insert and a query.
    fn uses_returning(&self) -> bool {
        true
    }
}

/// A pool, a connection or an open transaction.
pub(crate) trait Session {
    fn insert(&mut self, id: i64) -> Result;

    /// Inserts a row, and gets its id back with the driver's call for a single row.
    fn insert_and_fetch(&mut self, id: i64) -> Result<i64>;

    /// Runs a statement, and discards its rows.
    fn execute(&mut self, sql: &'static str) -> Result;

    /// Runs a transaction, which is nested if one is open.
    fn transaction(&mut self, body: Body<'_>) -> Result;
}

/// Defines a test of this driver for each scenario.
macro_rules! tests {
    ($driver:ty) => {
        $crate::suite::tests!($driver:
            lost_lock,
            unknown_outcome,
            #[ignore = "needs root"]
            full_disk,
            strict_returning,
            partitions_under_load
        );
    };
    ($driver:ty: $($(#[$attribute:meta])* $scenario:ident),*) => {$(
        #[test]
        $(#[$attribute])*
        fn $scenario() {
            $crate::suite::scenarios::$scenario(|path, size| {
                Box::new(<$driver>::connect(path, size))
            });
        }
    )*};
}
pub(crate) use tests;
