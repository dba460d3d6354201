//! Random test: no sequence of calls by the node produces a wrong version.
//!
//! Three connections run random jobs. Grants are refused, missing or stale, commits are discarded, the head is rolled
//! back, statements are interrupted, and limits are exceeded. Each transaction preserves an invariant, which must hold
//! in every version. Every connection must read the same as a fresh one.
//!
//! `DQ_SEED` and `DQ_VFS_STEPS` set the seed and the length of the test.

use dq_vfs::{Access, Db, Step, Stmt, TxnState, Version, Write};

use crate::common::{Node, Random, Value, execute, seed_and_steps};

const CONNECTIONS: usize = 3;

/// In every version, `n` is the number of rows in `log`, and the accounts add up to 0.
const INVARIANT: &str = "SELECT (SELECT n FROM counter) = (SELECT count(*) FROM log), \
     (SELECT sum(value) FROM account), (SELECT count(*) FROM account), \
     (SELECT n FROM counter), (SELECT sum(length(filler)) FROM log)";

struct World {
    node: Node,
    connections: Vec<(Option<Stmt>, Db)>,
    /// Versions that the head may be rolled back to, oldest first.
    history: Vec<Version>,
    random: Random,
    published: u64,
    voided: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let (node, _) = Node::with(
            "CREATE TABLE account (k INTEGER PRIMARY KEY, value); \
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) \
             INSERT INTO account SELECT i, 0 FROM n; \
             CREATE TABLE log (k INTEGER PRIMARY KEY, filler); \
             CREATE TABLE counter (n); INSERT INTO counter VALUES (0)",
        );
        let connections = (0..CONNECTIONS).map(|_| (None, node.open())).collect();
        let history = vec![node.head.clone()];
        World {
            node,
            connections,
            history,
            random: Random::new(seed),
            published: 0,
            voided: 0,
        }
    }

    fn step(&mut self) {
        let who = self.random.below(CONNECTIONS as u64) as usize;
        if self.random.one_in(60) {
            self.roll_back_head();
        }
        if self.random.one_in(100) {
            self.connections[who] = (None, self.node.open());
        }
        let grant = self.grant(who);
        let usual = matches!(grant.write, Write::Slot { .. });
        let (cursor, db) = &mut self.connections[who];
        db.grant(grant);
        match self.random.below(12) {
            0 => db.set_budget(Some(self.random.below(3000))),
            1 => db.set_page_limit(4096 * self.random.below(20) as usize),
            _ => {
                db.set_budget(None);
                db.set_page_limit(usize::MAX);
            }
        }
        for _ in 0..1 + self.random.below(2) {
            if self.random.one_in(6) {
                let prepared = db.prepare(b"SELECT * FROM account, counter");
                *cursor = prepared.ok().and_then(|p| p.stmt);
            }
            if let Some(stmt) = cursor
                && !matches!(stmt.step(), Ok(Step::Row))
            {
                *cursor = None;
            }
            // Errors are expected, but an interrupt between statements does not roll back, and half a log entry must
            // not remain.
            let sql = transaction(&mut self.random);
            if execute(db, &sql).is_err() && sql.contains("entry") {
                db.rollback();
            }
        }
        if self.random.one_in(8) {
            *cursor = None;
        }
        self.publish(who, usual);
        let db = &mut self.connections[who].1;
        db.release();
        if self.random.one_in(20) {
            db.shrink();
        }
        self.node.update_holder(who, db);
    }

    fn grant(&mut self, who: usize) -> Access {
        let mut grant = self.node.grant();
        match self.random.below(10) {
            0 => grant.write = Write::Refuse { code: 10250 },
            1 => grant.write = Write::None,
            2 => {
                let i = self.random.below(self.history.len() as u64) as usize;
                grant.pin = self.history[i].clone();
            }
            _ => {}
        }
        if !self.node.may_write(who) {
            grant.write = Write::None;
        }
        grant
    }

    /// Publishes the write sets as a node would, or sometimes discards them.
    fn publish(&mut self, who: usize, usual: bool) {
        let db = &mut self.connections[who].1;
        let write_sets = db.take_captures();
        assert!(usual || write_sets.is_empty(), "commits only with a slot");
        let base = self.node.head.number();
        let lose = self.random.one_in(10);
        for write_set in write_sets {
            if lose || write_set.base != base {
                self.voided += 1;
                return;
            }
            self.node.advance(&write_set);
            self.published += 1;
        }
        if self.node.head.number() != base {
            db.published(&self.node.head);
            self.node.head.quick_check(&self.node.vfs).unwrap();
            self.history.push(self.node.head.clone());
            if self.history.len() > 8 {
                self.history.remove(0);
            }
        }
    }

    fn roll_back_head(&mut self) {
        let keep = 1 + self.random.below(self.history.len() as u64) as usize;
        self.history.truncate(keep);
        self.node.head = self.history[keep - 1].clone();
        self.node.holder = None;
        if self.random.one_in(2) {
            for (cursor, db) in &mut self.connections {
                *cursor = None;
                db.rollback();
            }
        }
    }

    /// Checks that every connection without a transaction reads the head.
    fn check(&mut self) {
        let mut fresh = self.node.open();
        let want = self.node.read(&mut fresh, INVARIANT).unwrap();
        assert_eq!(want[0][..3], [1.into(), 0.into(), Value::Integer(500)]);
        for (cursor, db) in &mut self.connections {
            db.set_budget(None);
            db.set_page_limit(usize::MAX);
            let idle = cursor.is_none() && db.txn_state() == TxnState::None;
            let rows = self.node.read(db, INVARIANT);
            if idle {
                assert_eq!(rows.unwrap(), want);
            } else if let Ok(rows) = rows {
                // After SQLITE_FULL, nothing can be read until the last cursor is closed.
                assert_eq!(rows[0][..3], want[0][..3], "a snapshot, perhaps an old one");
            }
        }
    }
}

/// Returns statements that preserve the invariant if they commit. Some begin or end a transaction.
fn transaction(random: &mut Random) -> String {
    let (a, b, size) = (random.below(500), random.below(500), random.below(6000));
    let transfer = format!(
        "UPDATE account SET value = value + {size} * ((k = {a} + 1) - (k = {b} + 1)) \
         WHERE k IN ({a} + 1, {b} + 1)"
    );
    let log = format!(
        "SAVEPOINT entry; UPDATE counter SET n = n + 1; \
         INSERT INTO log (filler) VALUES (zeroblob({size})); RELEASE entry"
    );
    let undone =
        format!("SAVEPOINT entry; DELETE FROM log; {transfer}; ROLLBACK TO entry; RELEASE entry");
    match random.below(12) {
        0..=3 => transfer,
        4..=6 => log,
        7 => format!("BEGIN; {transfer}"),
        8 => "COMMIT".into(),
        9 => "ROLLBACK".into(),
        10 => format!("PRAGMA cache_size = 5; {undone}"),
        _ => "SELECT sum(length(filler)) FROM log; VACUUM".into(),
    }
}

#[test]
fn invariant_survives_connection_faults() {
    let (seed, steps) = seed_and_steps(1_500);
    println!("DQ_SEED={seed} DQ_VFS_STEPS={steps}");
    let mut world = World::new(seed);
    for step in 0..steps {
        world.step();
        if step % 16 == 0 {
            world.check();
        }
    }
    println!("{} published, {} voided", world.published, world.voided);
    assert!(world.published > steps / 10 && world.voided > 0);
}
