//! The data and the statements of the comparison.
//!
//! Three rows fill a page, and they do not compress. Most are in `item`. The smaller table `token` has random keys, and lies
//! in the middle of the file, because a start leaves the first or the last pages in memory.

use std::io;
use std::ops::Range;

use dq_blackbox::rng::Rng;

use super::store::Store;
use crate::node::ROWS_PER_MIB;

const SCHEMA: [&str; 3] = [
    "CREATE TABLE item (id INTEGER PRIMARY KEY, owner INT, hits INT, body BLOB)",
    "CREATE INDEX item_by_owner ON item (owner)",
    "CREATE TABLE token (key BLOB PRIMARY KEY, hits INT, body BLOB)",
];

const ROWS_PER_PAGE: u64 = ROWS_PER_MIB / 256;

/// Rows that a transaction loads.
const BATCH_ROWS: u64 = 4 * ROWS_PER_MIB;

const ROWS_PER_OWNER: u64 = 20;

/// The distance between an owner's rows, about 1 MiB. That is beyond any read-ahead, and yet a transaction changes only a
/// few pages of the index.
const OWNER_STRIDE: u64 = 800;

/// Consecutive rows that share their owners.
const OWNER_SPAN: u64 = ROWS_PER_OWNER * OWNER_STRIDE;

const ROWS_PER_UPDATE: u64 = 64;

/// The least data in which an owner has all of its rows.
const MIB_MIN: u64 = 24;

/// A query that counts the rows it has visited, and the count that is right.
pub(super) struct Query {
    sql: String,
    rows: u64,
}

impl Query {
    /// No index has `hits`, so this reads the page of each row.
    fn new(source: &str, rows: u64) -> Query {
        let sql = format!("SELECT count(hits) FROM {source}");
        Query { sql, rows }
    }

    pub(super) fn by_key(key: u64) -> Query {
        Query::new(&format!("item WHERE id = {key}"), 1)
    }

    pub(super) fn run(&self, store: &mut dyn Store) -> io::Result<()> {
        let (Query { sql, rows }, found) = (self, store.query(&self.sql)?);
        if found != *rows {
            return Err(io::Error::other(format!(
                "{sql}: {found} rows instead of {rows}"
            )));
        }
        Ok(())
    }
}

pub(super) struct Workload {
    pub(super) mib: u64,
    items: u64,
    tokens: u64,
    hot_rows: u64,
}

impl Workload {
    /// Plans so many MiB of data, for a memory of `limit` MiB.
    pub(super) fn new(mib: u64, limit: u64) -> io::Result<Workload> {
        let rows = mib.checked_mul(ROWS_PER_MIB).filter(|_| mib >= MIB_MIN);
        let rows = rows.ok_or_else(|| {
            io::Error::other(format!(
                "--sizes: {mib} MiB of data is out of range; the minimum is {MIB_MIN} MiB"
            ))
        })?;
        let fitting = mib.min(limit) * ROWS_PER_MIB;
        Ok(Workload {
            mib,
            items: rows - fitting / 8,
            tokens: fitting / 8,
            hot_rows: fitting / 4 / ROWS_PER_PAGE,
        })
    }

    /// Returns the statements that create the data.
    pub(super) fn load(&self) -> impl Iterator<Item = String> {
        let item = |keys| {
            let owner = format!("i / {OWNER_SPAN} * {OWNER_STRIDE} + i % {OWNER_STRIDE}");
            inserts("item", format!("i, {owner}"), keys)
        };
        (SCHEMA.into_iter().map(str::to_owned))
            .chain(item(0..self.items / 2))
            .chain(inserts(
                "token",
                "randomblob(16)".to_owned(),
                0..self.tokens,
            ))
            .chain(item(self.items / 2..self.items))
    }

    pub(super) fn any_key(&self, random: &mut Rng) -> u64 {
        random.below(self.items)
    }

    /// Returns keys from all over the table, whose pages fill a quarter of the memory.
    pub(super) fn hot_keys(&self, random: &mut Rng) -> Vec<u64> {
        (0..self.hot_rows).map(|_| self.any_key(random)).collect()
    }

    pub(super) fn through_index(&self, random: &mut Rng) -> Query {
        let owner = random.below(self.items / OWNER_SPAN * OWNER_STRIDE);
        Query::new(&format!("item WHERE owner = {owner}"), ROWS_PER_OWNER)
    }

    pub(super) fn scan(&self) -> Query {
        let (first, rows) = (self.items / 2, self.items / 4);
        let end = first + rows;
        Query::new(&format!("item WHERE id >= {first} AND id < {end}"), rows)
    }

    /// No other query reads this table, so its pages are cold.
    pub(super) fn scan_through_random_keys(&self) -> Query {
        let source = "token INDEXED BY sqlite_autoindex_token_1 WHERE key > x''";
        Query::new(source, self.tokens)
    }

    /// Returns updates of random rows that change as many pages as the data has, and so write as much log.
    pub(super) fn updates(&self) -> impl Iterator<Item = String> {
        let mut random = Rng::new(4);
        (0..self.mib * 256 / ROWS_PER_UPDATE).map(move |_| {
            let keys = (0..ROWS_PER_UPDATE).map(|_| self.any_key(&mut random).to_string());
            let keys = Vec::from_iter(keys).join(",");
            format!("UPDATE item SET hits = hits + 1 WHERE id IN ({keys})")
        })
    }
}

/// Returns statements that insert a row for each number `i`, with these first columns.
fn inserts(table: &str, columns: String, numbers: Range<u64>) -> impl Iterator<Item = String> {
    let end = numbers.end;
    numbers.step_by(BATCH_ROWS as usize).map(move |first| {
        let rows = BATCH_ROWS.min(end - first);
        format!(
            "WITH RECURSIVE n(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n LIMIT {rows}) \
             INSERT INTO {table} SELECT {columns}, 1000, randomblob(1300) FROM n"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_has_its_size_and_each_query_takes_the_path_that_it_is_named_after()
    -> rusqlite::Result<()> {
        let workload = Workload::new(MIB_MIN, 256).expect("it is large enough");
        let db = rusqlite::Connection::open_in_memory()?;
        workload.load().try_for_each(|sql| db.execute_batch(&sql))?;
        let number = |sql: &str| {
            db.query_row(sql, (), |row| row.get::<_, u32>(0))
                .map(u64::from)
        };
        assert_eq!(number("PRAGMA page_count")? / 256, MIB_MIN);
        for (query, path) in [
            (Query::by_key(1), "USING INTEGER PRIMARY KEY"),
            (workload.through_index(&mut Rng::new(1)), "USING INDEX"),
            (workload.scan(), "USING INTEGER PRIMARY KEY"),
            (workload.scan_through_random_keys(), "USING INDEX"),
        ] {
            assert_eq!(number(&query.sql)?, query.rows, "{}", query.sql);
            let explain = format!("EXPLAIN QUERY PLAN {}", query.sql);
            let plan: String = db.query_row(&explain, (), |row| row.get(3))?;
            assert!(plan.contains(path), "{}: {plan}", query.sql);
        }
        Ok(())
    }

    #[test]
    fn impossible_sizes_are_refused() {
        assert!(Workload::new(MIB_MIN - 1, 256).is_err());
        assert!(Workload::new(u64::MAX, 256).is_err());
    }
}
