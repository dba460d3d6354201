//! The data and the operations that dq and plain SQLite are compared on.

/// Keys are below this, and the table of items has 1,000 more rows.
const KEYS: i64 = 100_000;

pub(super) const SHOP: &str = "
    CREATE TABLE item (id INTEGER PRIMARY KEY, stock INTEGER, name TEXT);
    CREATE TABLE line (id INTEGER PRIMARY KEY, item INTEGER, note TEXT DEFAULT 'a line of an order, as shops keep them');
    WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 101000) INSERT INTO item SELECT i, i, hex(randomblob(40)) FROM n";

pub(super) const CUSTOMERS: &str = "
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
        "Join",
        "SELECT max(total) FROM (SELECT sum(amount) AS total FROM purchase JOIN customer c ON c.id = customer GROUP BY region)",
    ),
];

/// How an operation runs, and what it returns.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    /// A read of items, from a key on. Returns their number.
    Read,
    /// A transaction of this many statements, each with a key. Returns the number of changed rows.
    Batch(i64),
    /// A query on the leader. Returns its only value.
    Query,
}

pub(super) struct Load {
    pub(super) name: String,
    pub(super) operation: Operation,
    /// The number of unused tables in the database.
    pub(super) tables: usize,
    pub(super) tasks: i64,
    /// Successive operations use these in rotation.
    statements: Vec<String>,
}

impl Load {
    fn new(name: &str, operation: Operation, sql: &str) -> Load {
        Load {
            name: name.to_owned(),
            operation,
            tables: 0,
            tasks: 1,
            statements: vec![sql.to_owned()],
        }
    }

    pub(super) fn sql(&self, number: i64) -> &str {
        &self.statements[number as usize % self.statements.len()]
    }
}

pub(super) fn key(number: i64) -> i64 {
    number * 7919 % KEYS
}

/// Returns the short operations of a service.
pub(super) fn of_service() -> Vec<Load> {
    let by_key = |n| format!("SELECT id, stock + {n}, name FROM item WHERE id = ?");
    let one = |name, statements, tables| Load {
        statements: (0..statements).map(by_key).collect(),
        tables,
        ..Load::new(name, Operation::Read, "")
    };
    let rows = |name, count, tasks, tables| {
        let sql = format!("SELECT id, stock, name FROM item WHERE id >= ? LIMIT {count}");
        Load {
            tasks,
            tables,
            ..Load::new(name, Operation::Read, &sql)
        }
    };
    let batch = |name, count| {
        Load::new(
            name,
            Operation::Batch(count),
            "INSERT INTO line (item) VALUES (?)",
        )
    };
    vec![
        one("Read by key", 1, 0),
        one("Read by key, 80 statements", 80, 0),
        one("Read by key, 80 statements, 300 tables", 80, 300),
        rows("20 rows, 1 task", 20, 1, 0),
        rows("20 rows, 16 tasks, 300 tables", 20, 16, 300),
        rows("20 rows, 200 tasks, 100 tables", 20, 200, 100),
        rows("20 rows, 200 tasks, 300 tables", 20, 200, 300),
        rows("1,000 rows", 1000, 1, 0),
        batch("Batch of 100 inserts", 100),
        batch("Batch of 10,000 inserts", 10_000),
    ]
}

/// Returns queries that spend nearly all their time in SQLite.
pub(super) fn long_queries() -> Vec<Load> {
    let load = |(name, sql)| Load::new(&format!("{name} over 100,000 rows"), Operation::Query, sql);
    QUERIES.map(load).into()
}
