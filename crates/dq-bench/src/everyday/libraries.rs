//! The jobs of a Rust program: on an embedded node, through `dq-sqlite`, and as a client. The peer is rusqlite on a WAL file.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use dq_client::{Batch, Config, MemStore, Pool, Row, Value};
use dq_server::{Node, Reader};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::data::{Data, Shape};
use super::programs::{NAME, start_node};
use super::{Class, Job, Result, cpu};

const BY_KEY: &str = "SELECT * FROM t0 WHERE id = ?";
const ALL: &str = "SELECT * FROM t0 WHERE id > ?";

/// The rows in one transaction.
const BATCH_ROWS: usize = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Batch,
    Singles,
    Lookups,
    Scan,
}

/// What the jobs need of an interface.
trait Store {
    /// Inserts these rows in one transaction.
    fn insert(&self, sql: &str, rows: &[Vec<Value>]) -> Result<()>;

    /// Runs a query with one parameter, copies each of its values, and returns the number of rows.
    fn read(&self, sql: &str, key: i64) -> Result<usize>;
}

impl Store for Connection {
    fn insert(&self, sql: &str, rows: &[Vec<Value>]) -> Result<()> {
        let transaction = (rows.len() > 1)
            .then(|| self.unchecked_transaction())
            .transpose()?;
        let mut statement = self.prepare_cached(sql)?;
        for row in rows {
            let values = row.iter().map(|value| match value {
                Value::Integer(number) => ValueRef::Integer(*number),
                Value::Real(number) => ValueRef::Real(*number),
                Value::Text(text) => ValueRef::Text(text.as_bytes()),
                _ => unreachable!("the rows have only numbers and texts"),
            });
            statement.execute(rusqlite::params_from_iter(values))?;
        }
        Ok(transaction.map_or(Ok(()), rusqlite::Transaction::commit)?)
    }

    fn read(&self, sql: &str, key: i64) -> Result<usize> {
        let mut statement = self.prepare_cached(sql)?;
        let columns = statement.column_count();
        let copy = |row: &rusqlite::Row<'_>| {
            (0..columns).try_for_each(|at| row.get::<_, rusqlite::types::Value>(at).map(drop))
        };
        Ok(statement
            .query_map([key], copy)?
            .collect::<rusqlite::Result<Vec<()>>>()?
            .len())
    }
}

fn copy(row: &Row<'_>) -> dq_client::Result<()> {
    (0..row.columns().len()).try_for_each(|at| row.get::<Value>(at).map(drop))
}

impl Store for Pool {
    fn insert(&self, sql: &str, rows: &[Vec<Value>]) -> Result<()> {
        if let [row] = rows {
            self.execute(sql, row)?;
            return Ok(());
        }
        let mut batch = Batch::new();
        for row in rows {
            batch.execute(sql, row);
        }
        Ok(self.batch(batch).map(drop)?)
    }

    fn read(&self, sql: &str, key: i64) -> Result<usize> {
        Ok(self.query(sql, (key,), copy)?.len())
    }
}

/// An embedded node writes through a pool, and reads in its own process.
impl Store for (Pool, Reader) {
    fn insert(&self, sql: &str, rows: &[Vec<Value>]) -> Result<()> {
        self.0.insert(sql, rows)
    }

    fn read(&self, sql: &str, key: i64) -> Result<usize> {
        let mut count = 0;
        self.1
            .for_each(sql, (key,), |row| copy(row).map(|()| count += 1))?;
        Ok(count)
    }
}

impl Work {
    /// Measures the work on a store whose table is empty, and checks how many rows it has read or stored.
    fn measure(self, store: &dyn Store, servers: &[u32], data: &Data) -> Result<f64> {
        let insert_all = || {
            data.rows
                .chunks(BATCH_ROWS)
                .try_for_each(|rows| store.insert(&data.insert, rows))
        };
        let expect = |found: usize, wanted: usize| -> Result<()> {
            (found == wanted)
                .then_some(())
                .ok_or_else(|| format!("{found} rows instead of {wanted}").into())
        };
        if matches!(self, Work::Lookups | Work::Scan) {
            insert_all()?;
        }
        let ms = cpu::measure(servers, || match self {
            Work::Batch => insert_all(),
            Work::Singles => data
                .singles()
                .chunks(1)
                .try_for_each(|row| store.insert(&data.insert, row)),
            Work::Lookups => data
                .keys()
                .try_for_each(|key| expect(store.read(BY_KEY, key)?, 1)),
            Work::Scan => expect(store.read(ALL, 0)?, data.rows.len()),
        })?;
        let stored = if self == Work::Singles {
            data.singles()
        } else {
            &data.rows
        };
        expect(
            store.read("SELECT id FROM t0 WHERE id > ?", 0)?,
            stored.len(),
        )?;
        Ok(ms)
    }
}

fn on_file(work: Work, data: &Data, dir: &Path) -> Result<f64> {
    let connection = Connection::open(dir.join(NAME))?;
    connection.execute_batch(&format!("PRAGMA journal_mode = WAL; {}", data.create))?;
    work.measure(&connection, &[], data)
}

fn embed(data: &Data, dir: &Path) -> Result<Node> {
    let node = Node::builder(dir.join("node"))
        .id(1)
        .address("127.0.0.1:0")
        .start()?;
    node.pool(NAME).execute(&data.create, ())?;
    Ok(node)
}

fn on_embedded_node(work: Work, data: &Data, dir: &Path) -> Result<f64> {
    let node = embed(data, dir)?;
    work.measure(&(node.pool(NAME), node.reader(NAME)?), &[], data)
}

fn through_vfs(work: Work, data: &Data, dir: &Path) -> Result<f64> {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let (node, vfs) = (
        embed(data, dir)?,
        format!("dq{}", COUNT.fetch_add(1, Ordering::Relaxed)),
    );
    dq_sqlite::register_as(&node, &vfs)?;
    work.measure(
        &Connection::open(format!("file:{NAME}?vfs={vfs}"))?,
        &[],
        data,
    )
}

fn as_client(work: Work, data: &Data, dir: &Path) -> Result<f64> {
    let node = start_node(dir, &[], None);
    let pool = Config::new().connect(MemStore::new([node.address()]), NAME)?;
    pool.execute(&data.create, ())?;
    work.measure(&pool, node.pid().as_slice(), data)
}

pub(super) fn jobs(data: &Data) -> Vec<Job<'_>> {
    type OnDq = fn(Work, &Data, &Path) -> Result<f64>;
    let interfaces: [(&str, OnDq); 3] = [
        ("Embedded", on_embedded_node),
        ("`dq-sqlite`", through_vfs),
        ("Rust client", as_client),
    ];
    let works = [
        ("batches of inserts", Class::Bulk, Work::Batch),
        ("all rows", Class::Bulk, Work::Scan),
        ("single inserts", Class::Write, Work::Singles),
        ("lookups by key", Class::Lookup, Work::Lookups),
    ];
    let works = match data.shape {
        Shape::Sales => &works[..],
        Shape::WideRows | Shape::LongTexts => &works[..2],
        Shape::ManyTables => &[],
    };
    let mut all = Vec::new();
    for (interface, on_dq) in interfaces {
        all.extend(works.iter().map(|&(name, class, work)| Job {
            interface,
            name,
            class,
            run: Box::new(move |is_dq, dir| {
                if is_dq {
                    on_dq(work, data, dir)
                } else {
                    on_file(work, data, dir)
                }
            }),
        }));
    }
    all
}
