//! Keeps DROP TABLE from changing the rows of other tables.
//!
//! With foreign keys on, SQLite deletes a table's rows before it drops the table, and that cascades. Migration tools change a
//! column by copying its table and dropping the old one, and they expect SQLite's default, in which foreign keys are off. So if
//! rows of other tables refer to a table:
//!
//! - It is dropped with foreign keys off, and the commit fails if those rows are orphans by then. Outside a transaction they
//!   would be at once, so the statement is refused.
//! - A migration that expects the cascade and restores those rows itself would double them. So the rest of the transaction
//!   cannot insert into a table that the cascade would have reached, unless it has emptied that table.
//!
//! SQLite does not check foreign keys, but counts violations as rows come and go. The orphans of such a drop are missing from that
//! count, so it goes wrong where they meet their parents again. So later drops run with foreign keys off too, and the
//! commit checks each key that the count may have missed, and clears it if none has an orphan. Any other drop runs as in SQLite.

use std::collections::{BTreeMap, BTreeSet};

use dq_vfs::{BindRef, ColumnRef, Db, Error, Step, TableName};
use dq_wire::codes::{CONSTRAINT, CONSTRAINT_FOREIGNKEY, ERROR};
use dq_wire::sql::{Effect, Transaction};

use crate::exec::handle::Prepared;

/// The number of orphans that a foreign key may have if the commit need not check it.
const UNAFFECTED: i64 = i64::MAX;

/// Stands for that number if the parent has no unique key, so that SQLite cannot count. If it gets one, there may be no orphans.
const UNCOUNTED: i64 = -1;

/// What the open transaction has dropped.
#[derive(Debug, Default)]
pub(in crate::exec) struct Drops {
    done: Vec<Dropped>,
    /// What those drops have left to check, by schema.
    schemas: BTreeMap<Vec<u8>, Affected>,
    /// The keys as the last drop has left them, unless they may have changed since. Listing them for each of many drops takes quadratic time.
    listed: Option<Listed>,
    /// The drop that is running, with foreign keys off. It is the last of `done`.
    is_running: bool,
    /// The open savepoints, if the first of them has begun the transaction. Releasing that one commits.
    pub(in crate::exec) savepoints: Vec<String>,
    /// What they become if the running statement succeeds.
    next_savepoints: Vec<String>,
}

/// A table that was dropped while rows referred to it. All names are in lower case.
#[derive(Debug)]
struct Dropped {
    table: TableName,
    /// The schema's version before the drop.
    schema_version: i64,
    /// The limits that it has changed, as they were before.
    replaced: Vec<(KeyName, Option<Limit>)>,
}

/// The child and the parent of a foreign key.
type KeyName = (Vec<u8>, Vec<u8>);

/// How many orphans a key may have at the commit, and the position of the drop that has set that.
type Limit = (i64, usize);

/// What the drops in one schema have left to check.
#[derive(Debug, Default)]
struct Affected {
    /// A key may have as many orphans as before, since data from a SQLite file often has some, or [`UNAFFECTED`]. One that is not
    /// listed has been created or renamed since the first drop, and may have none.
    limits: BTreeMap<KeyName, Limit>,
    /// The tables from which SQLite would have deleted rows, each with the position of that drop.
    spared: BTreeMap<Vec<u8>, usize>,
    /// The position of the first drop.
    first: usize,
}

#[derive(Debug)]
struct Listed {
    /// The table of the drop, whose own keys are gone if it has succeeded.
    dropped: TableName,
    /// All keys of its schema, if they were needed.
    keys: Option<Vec<ForeignKey>>,
    /// The limits cover these keys.
    is_compared: bool,
}

#[derive(Debug)]
struct ForeignKey {
    child: Vec<u8>,
    parent: Vec<u8>,
    columns: Vec<Vec<u8>>,
    cascades: bool,
    /// Its table may have a deferred key.
    may_be_deferred: bool,
}

impl Drops {
    /// Returns whether a transaction has to be followed from this statement on.
    pub(super) fn concern(prepared: &Prepared, db: &Db) -> bool {
        prepared.is_drop || prepared.stmt.actions().controls_savepoint && db.autocommit()
    }

    /// Refuses a statement, or readies the connection for it. After its first step, [`Drops::after`] has to be called.
    pub(super) fn before(&mut self, db: &mut Db, prepared: &Prepared) -> Result<(), Error> {
        // Nothing runs in an aborted transaction, nor under EXPLAIN.
        if db.is_aborted() || prepared.has_columns && !prepared.writes() {
            return Ok(());
        }
        let (actions, sql) = (prepared.stmt.actions(), prepared.stmt.sql());
        if prepared.is_drop {
            return self.begin_drop(db, sql);
        }
        self.listed.take_if(|_| {
            actions.changes_schema || actions.controls_savepoint || actions.controls_transaction
        });
        if actions.inserts && !actions.changes_schema {
            self.check_insert(db, sql)
        } else if actions.controls_transaction && !actions.begins && !actions.rolls_back {
            self.check_commit(db)
        } else if actions.controls_savepoint && (db.autocommit() || !self.savepoints.is_empty()) {
            let before = match &self.savepoints[..] {
                [] => Transaction::None,
                names => Transaction::Open(names.to_vec()),
            };
            match Effect::of(&String::from_utf8_lossy(sql)).on(before) {
                Transaction::Open(names) => self.next_savepoints = names,
                _ => self.check_commit(db)?,
            }
            Ok(())
        } else {
            Ok(())
        }
    }

    /// Records what a step has done.
    pub(super) fn after(&mut self, db: &mut Db, prepared: &Prepared, has_succeeded: bool) {
        let savepoints = std::mem::take(&mut self.next_savepoints);
        self.listed.take_if(|_| !has_succeeded);
        if std::mem::take(&mut self.is_running) {
            let is_on = db.set_foreign_keys(true);
            is_on.expect("SQLite knows the option, with which they were switched off");
            if !has_succeeded {
                self.undo_last();
            }
        } else if has_succeeded && prepared.stmt.actions().controls_savepoint {
            if !savepoints.is_empty() {
                self.savepoints = savepoints;
            }
            // ROLLBACK TO may have undone drops. If the version cannot be read, checking needlessly is the safe side.
            while self.done.last().is_some_and(|dropped| {
                let version = schema_version(db, &dropped.table.schema);
                version.is_ok_and(|version| version <= dropped.schema_version)
            }) {
                self.undo_last();
            }
        }
    }

    fn undo_last(&mut self) {
        let Some(Dropped {
            table, replaced, ..
        }) = self.done.pop()
        else {
            return;
        };
        let (position, affected) = (
            self.done.len(),
            self.schemas.entry(table.schema).or_default(),
        );
        affected.spared.retain(|_, by| *by < position);
        for (key, limit) in replaced.into_iter().rev() {
            match limit {
                Some(limit) => affected.limits.insert(key, limit),
                None => affected.limits.remove(&key),
            };
        }
        self.schemas.retain(|_, it| it.first < position);
    }

    fn begin_drop(&mut self, db: &mut Db, sql: &[u8]) -> Result<(), Error> {
        // Dropping anything but a table leaves the keys as they are.
        let Some(table) = db.target_table(sql)? else {
            return Ok(());
        };
        let before = self.listed.take();
        if !db.has_foreign_keys() {
            return Ok(());
        }
        let mut listed = Listed {
            dropped: table.clone(),
            keys: None,
            is_compared: false,
        };
        if let Some(before) = before.filter(|it| it.dropped.schema == table.schema) {
            let mut keys =
                (before.keys).map_or_else(|| foreign_keys(db, &table.schema, b""), Ok)?;
            keys.retain(|key| key.child != before.dropped.name);
            (listed.keys, listed.is_compared) = (Some(keys), before.is_compared);
        }
        if self.needs_keys_off(db, &table, listed.keys.as_deref())? {
            let keys = (listed.keys).map_or_else(|| foreign_keys(db, &table.schema, b""), Ok)?;
            let (schema_version, replaced) = (schema_version(db, &table.schema)?, Vec::new());
            self.done.push(Dropped {
                table,
                schema_version,
                replaced,
            });
            let recorded = self.record_last(db, &keys, listed.is_compared);
            recorded
                .and_then(|()| db.set_foreign_keys(false))
                .inspect_err(|_| self.undo_last())?;
            (self.is_running, listed.keys, listed.is_compared) = (true, Some(keys), true);
        }
        self.listed = Some(listed);
        Ok(())
    }

    /// Returns whether a table has to be dropped with foreign keys off. `keys` are all of its schema, if they are at hand.
    fn needs_keys_off(
        &self,
        db: &mut Db,
        table: &TableName,
        keys: Option<&[ForeignKey]>,
    ) -> Result<bool, Error> {
        let keys = match keys {
            Some(all) => all,
            None => &foreign_keys(db, &table.schema, &table.name)?,
        };
        let mut children = BTreeSet::new();
        for key in keys.iter().filter(|key| key.parent == table.name) {
            if key.is_used(db, &table.schema)? {
                children.insert(&key.child);
            }
        }
        // A cascade within the table would run its triggers.
        let is_risky = children.remove(&table.name) || !self.done.is_empty();
        // Only with foreign keys on does SQLite take the table's own violations off its count.
        if children.is_empty() && (!is_risky || db.has_deferred_violations()) {
            return Ok(false);
        }
        // Only now, because a table that is ordered by the application's collation cannot be read.
        if !has_rows(db, table, &[])? {
            return Ok(false);
        }
        if let Some(child) = children.first().filter(|_| db.autocommit()) {
            let [table, child] = [&table.name, child].map(|name| String::from_utf8_lossy(name));
            return Err(Error {
                code: CONSTRAINT_FOREIGNKEY,
                message: format!(
                    "FOREIGN KEY constraint failed: rows of {child} refer to {table}. To rebuild {table}, put all steps \
                     between BEGIN and COMMIT. To remove it, first run DELETE FROM {table}, or drop {child}"
                )
                .into(),
            });
        }
        Ok(true)
    }

    /// Records what the commit has to check because of the last drop, which is about to run.
    fn record_last(
        &mut self,
        db: &mut Db,
        keys: &[ForeignKey],
        is_compared: bool,
    ) -> Result<(), Error> {
        let position = self.done.len() - 1;
        let Dropped {
            table, replaced, ..
        } = &mut self.done[position];
        let Affected {
            limits,
            spared,
            first,
        } = (self.schemas.entry(table.schema.clone())).or_insert_with(|| Affected {
            first: position,
            ..Affected::default()
        });
        let mut parents = vec![&table.name];
        while let Some(parent) = parents.pop() {
            for key in keys.iter().filter(|it| it.cascades && it.parent == *parent) {
                let is_new = key.child != table.name && !spared.contains_key(&key.child);
                if is_new && key.is_used(db, &table.schema)? {
                    spared.insert(key.child.clone(), position);
                    parents.push(&key.child);
                }
            }
        }
        let is_first = *first == position;
        let mut changes = Vec::new();
        if !is_first && !is_compared {
            // A key that has been renamed may get its name back, and this drop may be that of its parent.
            let present = BTreeSet::from_iter(keys.iter().map(|key| (&key.child, &key.parent)));
            let gone = (limits.iter()).filter(|((child, parent), limit)| {
                limit.0 == UNAFFECTED && !present.contains(&(child, parent))
            });
            changes.extend(gone.map(|(name, _)| (name.clone(), 0)));
        }
        let defers_all = is_first && defers_all(db)?;
        for key in keys {
            let is_own = key.parent == table.name || key.child == table.name;
            if !is_own && !is_first {
                continue;
            }
            let name = (key.child.clone(), key.parent.clone());
            // Its limit cannot get any lower.
            if !is_first && limits.get(&name).is_none_or(|it| it.0 <= 0) {
                continue;
            }
            let count = if is_own || key.may_be_deferred || defers_all {
                match key.orphans(db, &table.schema) {
                    // The parent has no unique key, which the migration may be about to add.
                    Err(Error { code: ERROR, .. }) if is_own => UNCOUNTED,
                    Err(Error { code: ERROR, .. }) => UNAFFECTED,
                    // They may be the transaction's own.
                    Ok(_) if db.has_deferred_violations() => 0,
                    count => count?,
                }
            } else {
                UNAFFECTED
            };
            changes.push((name, count));
        }
        for (name, count) in changes {
            if limits.get(&name).is_none_or(|it| count < it.0) {
                replaced.push((name.clone(), limits.insert(name, (count, position))));
            }
        }
        Ok(())
    }

    fn check_insert(&mut self, db: &mut Db, sql: &[u8]) -> Result<(), Error> {
        if self.schemas.values().all(|it| it.spared.is_empty()) {
            return Ok(());
        }
        let Some(target) = db.target_table(sql)? else {
            return Ok(());
        };
        let Some(Affected { spared, .. }) = self.schemas.get_mut(&target.schema) else {
            return Ok(());
        };
        if let Some(&by) = spared.get(&target.name)
            && has_rows(db, &target, &[])?
        {
            let [table, child] =
                [&self.done[by].table, &target].map(|it| String::from_utf8_lossy(&it.name));
            return Err(Error {
                code: CONSTRAINT,
                message: format!(
                    "cannot insert into {child} in the transaction that has dropped {table}, because {child} has kept \
                     its rows. If the insert restores them, leave it out. Otherwise run it before the drop or after the COMMIT"
                )
                .into(),
            });
        }
        spared.remove(&target.name);
        Ok(())
    }

    fn check_commit(&self, db: &mut Db) -> Result<(), Error> {
        if self.done.is_empty() {
            return Ok(());
        }
        // If that was set after the drop, nobody has counted the earlier orphans.
        let defers_all = defers_all(db)?;
        let mut has_checked_all = true;
        for (schema, affected) in &self.schemas {
            let keys = foreign_keys(db, schema, b"")?;
            for key in &keys {
                // SQLite checks all keys of a table or none, and the others may be sound.
                let is_only = || keys.iter().filter(|it| it.child == key.child).count() == 1;
                let limit = affected
                    .limits
                    .get(&(key.child.clone(), key.parent.clone()));
                let (limit, by) = limit.copied().unwrap_or((0, affected.first));
                if limit == UNAFFECTED && !defers_all {
                    has_checked_all &= !key.may_be_deferred;
                    continue;
                }
                let allowed = if limit == UNAFFECTED { 0 } else { limit.max(0) };
                match key.orphans(db, schema) {
                    Err(Error { code: ERROR, .. }) if limit == UNCOUNTED && is_only() => {}
                    Ok(count) if count > allowed => return Err(key.violation(&self.done[by].table)),
                    // With earlier orphans, the same number may hide a new one, which only SQLite has counted.
                    count => has_checked_all &= count? == 0,
                }
            }
        }
        for schema in [&b"main"[..], b"temp"] {
            has_checked_all &=
                self.schemas.contains_key(schema) || foreign_keys(db, schema, b"")?.is_empty();
        }
        let attached =
            b"SELECT count(*) FROM pragma_database_list WHERE name NOT IN ('main', 'temp')";
        if has_checked_all && number(db, attached, &[])? == 0 {
            // Turning this off clears SQLite's count of all deferred violations.
            number(db, b"PRAGMA defer_foreign_keys = OFF", &[])?;
            if defers_all {
                number(db, b"PRAGMA defer_foreign_keys = ON", &[])?;
            }
        }
        Ok(())
    }
}

impl ForeignKey {
    /// Returns the error of a commit that would leave orphans after a drop.
    fn violation(&self, dropped: &TableName) -> Error {
        let [table, child, parent] =
            [&dropped.name, &self.child, &self.parent].map(|name| String::from_utf8_lossy(name));
        let advice = if parent == table {
            format!(
                "Copy those rows too. To delete what refers to them instead, run DELETE FROM {table} before the drop"
            )
        } else {
            format!("PRAGMA foreign_key_check({child}) lists them")
        };
        Error {
            code: CONSTRAINT_FOREIGNKEY,
            message: format!(
                "FOREIGN KEY constraint failed: after DROP TABLE {table}, rows of {child} refer to rows that \
                 {parent} does not have. {advice}"
            )
            .into(),
        }
    }

    /// Returns whether a row of the child refers to anything.
    fn is_used(&self, db: &mut Db, schema: &[u8]) -> Result<bool, Error> {
        let child = TableName {
            schema: schema.to_vec(),
            name: self.child.clone(),
        };
        has_rows(db, &child, &self.columns)
    }

    /// Counts the references from its child to rows that its parent does not have.
    fn orphans(&self, db: &mut Db, schema: &[u8]) -> Result<i64, Error> {
        // The check fails on a parent without a unique key, even if there is nothing to check.
        if !self.is_used(db, schema)? {
            return Ok(0);
        }
        let sql =
            b"SELECT count(*) FROM pragma_foreign_key_check(?, ?) WHERE parent = ? COLLATE NOCASE";
        number(db, sql, &[&self.child, schema, &self.parent])
    }
}

/// Returns the foreign keys of at least those tables whose definitions contain `name`.
fn foreign_keys(db: &mut Db, schema: &[u8], name: &[u8]) -> Result<Vec<ForeignKey>, Error> {
    // The search spares most tables a PRAGMA of their own.
    let sql = [
        b"SELECT t.name, k.[table], k.[from], k.seq, k.on_delete, instr(lower(t.sql), 'deferred') FROM ",
        &quoted(schema)[..],
        b".sqlite_master t, pragma_foreign_key_list(t.name, ?) k WHERE t.type = 'table' AND instr(lower(t.sql), ?) AND instr(lower(t.sql), 'references')",
    ];
    let mut stmt = db.prepare(&sql.concat())?.stmt.expect("it is a statement");
    stmt.bind(1, BindRef::Text(schema))?;
    // A definition may have doubled the quotes in a name.
    let unquoted = name.split(|byte| b"\"'`".contains(byte)).next();
    stmt.bind(2, BindRef::Text(unquoted.unwrap_or_default()))?;
    let mut keys: Vec<ForeignKey> = Vec::new();
    while stmt.step()? == Step::Row {
        let text = |at| match stmt.column(at) {
            ColumnRef::Text(text) => text.to_ascii_lowercase(),
            _ => Vec::new(),
        };
        match keys.last_mut() {
            Some(key) if stmt.column(3) != ColumnRef::Integer(0) => key.columns.push(text(2)),
            _ => keys.push(ForeignKey {
                child: text(0),
                parent: text(1),
                columns: vec![text(2)],
                cascades: text(4) == b"cascade",
                may_be_deferred: stmt.column(5) != ColumnRef::Integer(0),
            }),
        }
    }
    Ok(keys)
}

/// Returns whether a table has a row in which none of these columns is NULL.
fn has_rows(db: &mut Db, table: &TableName, columns: &[Vec<u8>]) -> Result<bool, Error> {
    let (schema, name) = (quoted(&table.schema), quoted(&table.name));
    let mut sql = [b"SELECT 1 FROM ", &schema[..], b".", &name, b" WHERE 1"].concat();
    for column in columns {
        sql.extend([b" AND ", &quoted(column)[..], b" NOT NULL"].concat());
    }
    Ok(number(db, &sql, &[])? == 1)
}

fn defers_all(db: &mut Db) -> Result<bool, Error> {
    Ok(number(db, b"PRAGMA defer_foreign_keys", &[])? == 1)
}

fn schema_version(db: &mut Db, schema: &[u8]) -> Result<i64, Error> {
    let sql = [b"PRAGMA ", &quoted(schema)[..], b".schema_version"].concat();
    number(db, &sql, &[])
}

/// Returns the first value of a query, or 0 if it has no row.
fn number(db: &mut Db, sql: &[u8], texts: &[&[u8]]) -> Result<i64, Error> {
    let mut stmt = db.prepare(sql)?.stmt.expect("it is a statement");
    for (index, text) in (1..).zip(texts) {
        stmt.bind(index, BindRef::Text(text))?;
    }
    Ok(match (stmt.step()? == Step::Row).then(|| stmt.column(0)) {
        Some(ColumnRef::Integer(number)) => number,
        _ => 0,
    })
}

fn quoted(name: &[u8]) -> Vec<u8> {
    let parts: Vec<_> = name.split(|byte| *byte == b'"').collect();
    [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat()
}
