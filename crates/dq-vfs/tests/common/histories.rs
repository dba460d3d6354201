//! A model of a database whose history is broken by discarded commits, lost leadership, deletion and re-creation, and
//! snapshots. Connections that live through all of this are compared with stock SQLite on a file that has seen only the
//! valid transactions.

#![allow(unreachable_pub, reason = "a module of tests")]

use std::collections::BTreeMap;

use super::common::{Node, Random, Rows, all_rows, execute, next_number, reading};
use super::stock::{Stock, TempDir};
use dq_vfs::{Access, Db, Error, PartialVersion, Stmt, Version};

/// A connection with prepared statements. These are dropped before it.
struct Client {
    prepared: BTreeMap<String, Stmt>,
    db: Db,
}

impl Client {
    fn open(node: &Node) -> Client {
        Client {
            prepared: BTreeMap::new(),
            db: node.open(),
        }
    }

    /// Runs a statement that stays prepared.
    fn run(&mut self, access: Access, sql: &str) -> Result<Rows, Error> {
        self.db.grant(access);
        // SQLite rejects some statements, such as creating an existing table, without checking the schema cookie.
        execute(&mut self.db, "SELECT count(*) FROM sqlite_schema")?;
        if !self.prepared.contains_key(sql) {
            let stmt = self.db.prepare(sql.as_bytes())?.stmt.expect("a statement");
            self.prepared.insert(sql.to_owned(), stmt);
        }
        let stmt = self.prepared.get_mut(sql).expect("just prepared");
        let outcome = all_rows(stmt);
        stmt.reset();
        outcome
    }
}

struct Histories {
    node: Node,
    /// Clients of the leader.
    clients: Vec<Client>,
    /// The database of a follower, and its readers.
    follower: Version,
    readers: Vec<Client>,
    stock: Stock,
    /// The directory of its file.
    _dir: TempDir,
    random: Random,
    steps_taken: Vec<String>,
}

impl Histories {
    fn new(seed: u64) -> Histories {
        let dir = TempDir::new(&format!("histories-{seed}"));
        let node = Node::new();
        Histories {
            clients: (0..3).map(|_| Client::open(&node)).collect(),
            follower: Version::empty(next_number()),
            readers: (0..2).map(|_| Client::open(&node)).collect(),
            stock: Stock::open(&dir.path().join("db")),
            _dir: dir,
            node,
            random: Random::new(seed),
            steps_taken: Vec::new(),
        }
    }

    /// Runs one leader's term. Its transactions are either all committed or all discarded.
    fn leadership(&mut self) {
        let (committed, logged) = (self.node.head.clone(), self.node.log.len());
        self.stock.execute("BEGIN").unwrap();
        for _ in 0..self.random.below(8) {
            let sql = self.sql();
            let who = self.random.below(self.clients.len() as u64) as usize;
            if self.random.one_in(4) {
                self.discard(who, &sql)
            } else {
                self.write(who, &sql)
            }
            self.read_on_leader();
        }
        if self.random.one_in(4) {
            self.note("the leadership ends");
            self.stock.execute("ROLLBACK").unwrap();
            self.node.head = committed.instead_of(&self.node.head);
            self.node.log.truncate(logged);
        } else {
            self.stock.execute("COMMIT").unwrap();
        }
        self.read_on_leader();
        if self.random.one_in(2) {
            self.follow();
        }
    }

    fn write(&mut self, who: usize, sql: &str) {
        self.note(&format!("{who}: {sql}"));
        let client = &mut self.clients[who];
        let ours = client.run(self.node.grant(), sql);
        self.node.publish(&mut client.db);
        client.db.release();
        self.compare(ours, sql);
    }

    /// Commits a transaction on its connection but never publishes it.
    fn discard(&mut self, who: usize, sql: &str) {
        self.note(&format!("{who}: {sql}, which is discarded"));
        self.stock.execute("SAVEPOINT void").unwrap();
        let client = &mut self.clients[who];
        let ours = client.run(self.node.grant(), sql);
        drop(client.db.take_captures());
        client.db.release();
        self.compare(ours, sql);
        self.stock
            .execute("ROLLBACK TO void; RELEASE void")
            .unwrap();
    }

    fn read_on_leader(&mut self) {
        let who = self.random.below(self.clients.len() as u64) as usize;
        let sql = self.query();
        self.note(&format!("{who}: {sql}"));
        let client = &mut self.clients[who];
        let ours = client.run(self.node.read_grant(), &sql);
        client.db.release();
        self.compare(ours, &sql);
    }

    /// Replicates to the follower through log entries, chunks or a snapshot, then reads from it.
    fn follow(&mut self) {
        let log = std::mem::take(&mut self.node.log);
        if self.random.one_in(4) {
            self.note("the follower gets a snapshot");
            self.follower = Version::from_pages(1, self.node.head.pages().cloned());
            self.follower = self.follower.clone().with_number(next_number());
        } else {
            for write_set in log {
                let number = next_number();
                self.follower = if self.random.one_in(4) {
                    let mut partial = PartialVersion::new(&self.follower);
                    for page in write_set.pages.chunks(1) {
                        partial.add(page).unwrap();
                    }
                    partial.finish(number).unwrap()
                } else {
                    self.follower.apply(number, &write_set.pages).unwrap()
                };
            }
        }
        let sql = self.query();
        for who in 0..self.readers.len() {
            // Readers that are skipped see the changes several versions later.
            if self.random.one_in(2) {
                self.note(&format!("reader {who}: {sql}"));
                let reader = &mut self.readers[who];
                let ours = reader.run(reading(self.follower.clone()), &sql);
                reader.db.release();
                self.compare(ours, &sql);
            }
        }
    }

    /// Deletes the database and creates another of the same name.
    fn recreate(&mut self) {
        self.note("the database is deleted");
        let mut db = self.node.open();
        let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
        self.node.must(&mut db, delete);
        let drop = "DROP TABLE IF EXISTS t0; DROP TABLE IF EXISTS t1; DROP TABLE IF EXISTS t2";
        self.stock.execute(drop).unwrap();
        // A node forgets the name while no client has it open.
        if self.random.one_in(2) {
            self.note("the leader forgets it");
            self.node.head = Version::empty(next_number());
        }
        if self.random.one_in(2) {
            self.follow();
            self.note("the follower forgets it");
            self.follower = Version::empty(next_number());
        }
    }

    fn sql(&mut self) -> String {
        let table = self.random.below(3);
        let value = self.random.below(1000);
        let columns = ["a", "a, b", "b, a", "a INTEGER PRIMARY KEY, c"][value as usize % 4];
        match self.random.below(10) {
            0..=3 => format!("CREATE TABLE t{table} ({columns})"),
            4..=5 => format!("DROP TABLE t{table}"),
            6 => format!("INSERT INTO t{table} VALUES ({value})"),
            7 => format!("INSERT INTO t{table} VALUES ({value}, 'text')"),
            _ => format!("INSERT INTO t{table} (a) VALUES ({value})"),
        }
    }

    fn query(&mut self) -> String {
        format!("SELECT * FROM t{}", self.random.below(3))
    }

    /// Runs a statement on stock SQLite too, and compares the results.
    fn compare(&self, ours: Result<Rows, Error>, sql: &str) {
        let recent_steps =
            || self.steps_taken[self.steps_taken.len().saturating_sub(30)..].join("\n");
        assert_eq!(ours, self.stock.execute(sql), "\n{}", recent_steps());
    }

    fn note(&mut self, text: &str) {
        self.steps_taken.push(text.to_owned());
    }
}

/// Runs `leaderships` terms. Panics if a connection's results differ from stock SQLite's.
pub fn run(seed: u64, leaderships: u64) {
    let mut histories = Histories::new(seed);
    for _ in 0..leaderships {
        histories.leadership();
        if histories.random.one_in(3) {
            histories.recreate();
        }
    }
    let Histories { node, .. } = histories;
    node.head.quick_check(&node.vfs).unwrap();
}
