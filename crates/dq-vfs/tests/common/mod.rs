//! A minimal node: a head, a write lock, and versions made from write sets.

#![allow(dead_code, reason = "each test file uses its part")]
#![allow(unreachable_pub, reason = "a module of tests")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dq_vfs::{Access, ColumnRef, Db, Error, Step, Stmt, TxnState, Version, Vfs, Write, WriteSet};

/// Returns a new version number. Numbers are never used twice in a process.
pub fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// One database: its head, and the connection that holds the write lock.
pub struct Node {
    pub vfs: Arc<Vfs>,
    pub head: Version,
    pub holder: Option<usize>,
    /// The write sets that became versions, in order.
    pub log: Vec<WriteSet>,
}

/// An owned SQL value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Null,
    Integer(i64),
    Float(f64),
    Text(String),
    Blob(Vec<u8>),
}

pub type Rows = Vec<Vec<Value>>;

impl Node {
    pub fn new() -> Node {
        let vfs = Vfs::register().unwrap();
        Node {
            vfs,
            head: Version::empty(next_number()),
            holder: None,
            log: Vec::new(),
        }
    }

    /// Returns a new node, and a connection to its empty database.
    pub fn opened() -> (Node, Db) {
        let node = Node::new();
        let db = node.open();
        (node, db)
    }

    /// Returns a new node, and a connection that has run `sql`.
    #[track_caller]
    pub fn with(sql: &str) -> (Node, Db) {
        let (mut node, mut db) = Node::opened();
        node.must(&mut db, sql);
        (node, db)
    }

    pub fn open(&self) -> Db {
        Db::open(&self.vfs, b"test", self.head.clone()).unwrap()
    }

    /// Returns a grant to read and write the head.
    pub fn grant(&self) -> Access {
        let head = self.head.number();
        self.grant_with(Write::Slot { head })
    }

    /// Returns a grant to read the head.
    pub fn read_grant(&self) -> Access {
        self.grant_with(Write::None)
    }

    pub fn grant_with(&self, write: Write) -> Access {
        let pin = self.head.clone();
        Access { pin, write }
    }

    /// Returns whether no other connection than `who` holds the write lock.
    pub fn may_write(&self, who: usize) -> bool {
        self.holder.is_none_or(|holder| holder == who)
    }

    /// Lets connection `who` keep the write lock after a job if it has an open write transaction.
    pub fn update_holder(&mut self, who: usize, db: &Db) {
        if db.txn_state() == TxnState::Write {
            self.holder = Some(who);
        } else if self.holder == Some(who) {
            self.holder = None;
        }
    }

    /// Applies a write set to the head, after checking that every node would derive the same size from it.
    #[track_caller]
    pub fn advance(&mut self, write_set: &WriteSet) {
        let (pages, size) = (&write_set.pages, write_set.page_count);
        let numbers: Vec<u32> = pages.iter().map(|(page_no, _)| page_no.0).collect();
        let ascends = numbers.is_sorted_by(|one, next| one < next);
        assert!(ascends, "ascending, each once: {numbers:?}");
        let is_within = numbers.iter().all(|n| (1..=size).contains(n));
        assert!(is_within, "within the size");
        assert!(!numbers.is_empty());
        let is_clear = self.head.check_size(pages, size);
        assert!(is_clear, "every applier gets the same size");
        let applied = self.head.apply(2, pages).unwrap();
        self.head = self.head.successor(next_number(), pages, size);
        assert_eq!(self.head.page_count(), applied.page_count());
        assert_eq!(self.head.fingerprint(), applied.fingerprint());
    }

    /// Turns the commits of `db` into versions. Returns how many there were.
    pub fn publish(&mut self, db: &mut Db) -> usize {
        let write_sets = db.take_captures();
        let count = write_sets.len();
        let base = self.head.number();
        for write_set in write_sets {
            assert_eq!(write_set.base, base, "made on the head");
            self.advance(&write_set);
            self.log.push(write_set);
        }
        if count > 0 {
            db.published(&self.head);
        }
        count
    }

    /// Runs all statements of `sql` as one job that may write. Returns the rows of the last one.
    pub fn run(&mut self, db: &mut Db, sql: &str) -> Result<Rows, Error> {
        db.grant(self.grant());
        let rows = execute(db, sql);
        self.publish(db);
        db.release();
        rows
    }

    /// Like `run`, but panics on an error.
    #[track_caller]
    pub fn must(&mut self, db: &mut Db, sql: &str) -> Rows {
        self.run(db, sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Runs a query whose result must be one integer.
    #[track_caller]
    pub fn integer(&mut self, db: &mut Db, sql: &str) -> i64 {
        let rows = self.must(db, sql);
        match rows.concat()[..] {
            [Value::Integer(value)] => value,
            _ => panic!("{sql}: {rows:?}"),
        }
    }

    /// Like `run`, for statements that must fail. Returns the error's code.
    #[track_caller]
    pub fn code(&mut self, db: &mut Db, sql: &str) -> i32 {
        self.run(db, sql).expect_err(sql).code
    }

    #[track_caller]
    pub fn check_integrity(&mut self, db: &mut Db) {
        assert_eq!(self.must(db, "PRAGMA integrity_check"), [["ok".into()]]);
    }

    /// Runs all statements of `sql` as one job that only reads.
    pub fn read(&self, db: &mut Db, sql: &str) -> Result<Rows, Error> {
        db.grant(self.read_grant());
        let rows = execute(db, sql);
        db.release();
        rows
    }
}

/// Returns a grant to read a version.
pub fn reading(pin: Version) -> Access {
    let write = Write::None;
    Access { pin, write }
}

pub fn failure(code: i32, message: &str) -> Error {
    let message = message.into();
    Error { code, message }
}

/// Prepares a statement that must be valid.
#[track_caller]
pub fn prepare(db: &mut Db, sql: &str) -> Stmt {
    db.prepare(sql.as_bytes()).unwrap().stmt.unwrap()
}

/// Runs all statements of `sql` under the current grant. Returns the rows of the last one.
pub fn execute(db: &mut Db, sql: &str) -> Result<Rows, Error> {
    let mut rest = sql.as_bytes();
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let prepared = db.prepare(rest)?;
        rest = &rest[prepared.tail..];
        if let Some(mut stmt) = prepared.stmt {
            rows = all_rows(&mut stmt)?;
        }
    }
    Ok(rows)
}

/// Like `execute`, for statements that must fail. Returns the error's code.
#[track_caller]
pub fn code(db: &mut Db, sql: &str) -> i32 {
    execute(db, sql).expect_err(sql).code
}

pub fn next_row(stmt: &mut Stmt) -> Result<Option<Vec<Value>>, Error> {
    let has_row = stmt.step()? == Step::Row;
    let columns = 0..stmt.column_count();
    Ok(has_row.then(|| columns.map(|i| stmt.column(i).into()).collect()))
}

/// Runs a statement to its end, and does not reset it.
pub fn all_rows(stmt: &mut Stmt) -> Result<Rows, Error> {
    std::iter::from_fn(|| next_row(stmt).transpose()).collect()
}

impl From<ColumnRef<'_>> for Value {
    fn from(value: ColumnRef<'_>) -> Value {
        match value {
            ColumnRef::Null => Value::Null,
            ColumnRef::Integer(value) => Value::Integer(value),
            ColumnRef::Float(value) => Value::Float(value),
            ColumnRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
            ColumnRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
        }
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Value {
        Value::Integer(value)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.into())
    }
}

/// A seeded xorshift random number generator.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11
    }

    /// Returns a number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns true once in `n` calls on average.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// Returns the seed and the number of steps of a random test, from the environment or the defaults.
pub fn seed_and_steps(steps: u64) -> (u64, u64) {
    let read = |name| std::env::var(name).ok()?.parse().ok();
    let seed = read("DQ_SEED").unwrap_or(1);
    (seed, read("DQ_VFS_STEPS").unwrap_or(steps))
}
