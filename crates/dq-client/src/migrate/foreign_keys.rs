//! Whether a migration that does not set `PRAGMA foreign_keys` has to run with foreign keys off.
//!
//! With foreign keys on, C dqlite deletes the rows that refer to the old copy of a rebuilt table, whereas dq keeps them. With foreign keys off,
//! no `ON DELETE` or `ON UPDATE` action runs. The setting cannot change within a transaction, so a migration that may need
//! both is refused. The decision depends on the statements and the schema, never on the rows, so it is the same for
//! an empty database and in production.

use std::collections::BTreeSet;

use super::Migration;
use crate::error::{Error, ErrorKind, Result};
use crate::session::Session;
use crate::sql::{Script, words};

/// The parts of the schema that affect the decision. Names are in lower case.
#[derive(Debug, Default)]
struct Schema {
    keys: Vec<ForeignKey>,
    /// Tables and views where a write may have hidden effects, through a trigger or `ON CONFLICT REPLACE`.
    indirect: BTreeSet<String>,
    views: Vec<String>,
}

#[derive(Debug, Clone)]
struct ForeignKey {
    child: String,
    parent: String,
    /// Deleting a parent row changes its children.
    on_delete: bool,
    /// Updating a parent's key changes its children.
    on_update: bool,
}

/// A statement, as far as foreign keys are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step<'w> {
    Create(&'w str),
    AddColumn(&'w str),
    Rename(&'w str, &'w str),
    Drop(&'w str),
    Trigger,
    /// ROLLBACK TO.
    RollBack,
    /// INSERT, UPDATE or DELETE on a table; `None` if the table is not known.
    Write(Option<&'w str>),
    Other,
}

/// Returns whether the migration rebuilds a referenced table, and so must run with foreign keys off.
///
/// # Errors
/// Fails if the schema cannot be read, or the migration is ambiguous and must set the PRAGMA itself.
pub(super) fn must_be_off(session: &mut Session, sql: &str) -> Result<bool> {
    let script = Script::new(sql);
    let statements = script.statements();
    let may_rebuild = |text| matches!(words(text).next().as_deref(), Some("drop" | "alter"));
    if !statements.iter().any(|one| may_rebuild(one.text)) {
        return Ok(false);
    }
    let mut schema = Schema::read(session)?;
    let owned: Vec<Vec<String>> = (statements.iter())
        .map(|one| words(one.text).collect())
        .collect();
    let words: Vec<Vec<&str>> = (owned.iter())
        .map(|words| words.iter().map(String::as_str).collect())
        .collect();
    let steps: Vec<Step<'_>> = words.iter().map(|words| Step::of(words)).collect();
    let mentions = |word| words.iter().any(|words| words.contains(&word));
    let has_keys = !schema.keys.is_empty() || mentions("references");
    let line = |at: usize| script.line_of(&statements[at]);
    let mut views = std::mem::take(&mut schema.views);
    views.extend(words.iter().filter_map(|words| match words[..] {
        ["create", "view", "if", "not", "exists", view, ..]
        | ["create", "view", view, ..]
        | ["create", _, "view", "if", "not", "exists", view, ..]
        | ["create", _, "view", view, ..] => Some(view.to_owned()),
        _ => None,
    }));
    let is_copied = |table: &str, before: usize| {
        // Any view may show the table's rows.
        let sources = || views.iter().map(String::as_str).chain([table]);
        (0..before).any(|at| {
            matches!(steps[at], Step::Create(_) | Step::Write(_))
                && sources().any(|name| may_read(&words[at], name))
        })
    };
    let is_created = |table: &str, after: usize| {
        let creates = |step: &Step<'_>| matches!(step, Step::Create(new) | Step::Rename(_, new) if *new == table);
        steps[after + 1..].iter().any(creates)
    };

    // The first statement that needs foreign keys off, and the first that needs them on.
    let (mut rebuild, mut action) = (None, None);
    for (at, step) in steps.iter().enumerate() {
        match *step {
            Step::Drop(table) if schema.keys.iter().any(|key| key.parent == table) => {
                let is_discarded = |child: &str| {
                    steps[at..].contains(&Step::Drop(child)) && !is_copied(child, steps.len())
                };
                let cascades =
                    (schema.children(table)).any(|key| key.on_delete && !is_discarded(&key.child));
                // The name that another table takes, and the statement that frees it.
                let renamed = (0..at).rev().find_map(|at| match steps[at] {
                    Step::Rename(old, new) if new == table && is_created(old, at) => {
                        Some((old, at))
                    }
                    _ => None,
                });
                let replaced = is_created(table, at).then_some((table, at)).or(renamed);
                if replaced.is_some_and(|(name, at)| rows_return(&steps, &words, name, at)) {
                    rebuild = rebuild.or(Some((at, table)));
                } else if cascades && !drop_cascades(session)? {
                    // The node keeps those rows, and says what to do if they would be orphans.
                } else if cascades && (replaced.is_some() || is_copied(table, at)) {
                    let reason = format!(
                        "dropping table {table} deletes or changes the rows that refer to it, but it may be \
                         part of a rebuild"
                    );
                    return Err(ambiguous(&reason).at_line(line(at)));
                } else if cascades {
                    action = action.or(Some(at));
                } else if replaced.is_some() && schema.children(table).next().is_some() {
                    rebuild = rebuild.or(Some((at, table)));
                }
            }
            Step::Rename(table, _)
                if schema.children(table).next().is_some() && is_created(table, at) =>
            {
                if mentions("legacy_alter_table") && !rows_return(&steps, &words, table, at) {
                    let reason = format!(
                        "the rows that refer to table {table} may follow it, or pass to the table that takes its name"
                    );
                    return Err(ambiguous(&reason).at_line(line(at)));
                }
                rebuild = rebuild.or(Some((at, table)));
                // With `legacy_alter_table`, references keep the old name, and so pass to the table that takes it.
                let kept: Vec<ForeignKey> = schema.children(table).cloned().collect();
                schema.apply(*step, &words[at]);
                schema.keys.extend(kept);
                continue;
            }
            Step::RollBack
                if has_keys
                    && (steps[..at].iter())
                        .any(|step| matches!(step, Step::Drop(_) | Step::Rename(..))) =>
            {
                let reason = "ROLLBACK TO may bring back a table that was dropped or renamed";
                return Err(ambiguous(reason).at_line(line(at)));
            }
            Step::Write(table) if schema.may_run_action(table, &words[at]) => {
                action = action.or(Some(at));
            }
            _ => {}
        }
        schema.apply(*step, &words[at]);
    }
    if let (Some((at, table)), Some(action)) = (rebuild, action) {
        let reason = format!(
            "rebuilding table {table} needs foreign keys off, but line {} may rely on an ON DELETE or ON UPDATE \
             action. Make two migrations, or choose",
            line(action)
        );
        return Err(ambiguous(&reason).at_line(line(at)));
    }
    Ok(rebuild.is_some())
}

/// Returns whether the leader runs a foreign key's action for a drop, as C dqlite and the C library do.
fn drop_cascades(session: &mut Session) -> Result<bool> {
    let tried = session.execute_batch(
        "CREATE TEMP TABLE dq_parent (id INTEGER PRIMARY KEY); CREATE TEMP TABLE dq_child (id REFERENCES dq_parent ON DELETE CASCADE); \
         INSERT INTO dq_parent VALUES (1); INSERT INTO dq_child VALUES (1); DROP TABLE temp.dq_parent",
    );
    session
        .execute_batch("DROP TABLE IF EXISTS temp.dq_child; DROP TABLE IF EXISTS temp.dq_parent")?;
    Ok(!tried.is_err_and(|it| it.kind() == ErrorKind::Constraint))
}

/// Checks that no table refers to one that the migration has renamed and then dropped. References follow a rename, and
/// `foreign_key_check` notices the missing parent only if the child has rows.
pub(super) fn check_renamed_parents(
    session: &mut Session,
    sql: &str,
    later: &[Migration],
) -> Result<()> {
    let orphans = "SELECT lower(t.name), lower(k.\"table\") FROM sqlite_master t, pragma_foreign_key_list(t.name) k \
                   WHERE t.type = 'table' AND lower(k.\"table\") NOT IN (SELECT lower(name) FROM sqlite_master)";
    let orphans: Vec<(String, String)> = session.query(orphans, ())?.collect()?;
    for (child, parent) in orphans {
        let renames = |step: Step<'_>| matches!(step, Step::Rename(_, new) if new == parent);
        let replaces =
            |step: Step<'_>| matches!(step, Step::Drop(old) | Step::Rename(old, _) if old == child);
        // A history that contains both the mistake and its repair must still apply to a new database.
        if has_step(sql, renames) && !later.iter().any(|one| has_step(&one.sql, replaces)) {
            let message = format!(
                "table {child} would refer to {parent}, which no longer exists, because references follow a renamed \
                 table: create the new table under another name, copy the rows, drop the old one, and rename the new one"
            );
            return Err(Error::new(ErrorKind::Constraint, message));
        }
    }
    Ok(())
}

fn has_step(sql: &str, is_wanted: impl Fn(Step<'_>) -> bool) -> bool {
    Script::new(sql).statements().iter().any(|statement| {
        let owned: Vec<String> = words(statement.text).collect();
        let words: Vec<&str> = owned.iter().map(String::as_str).collect();
        is_wanted(Step::of(&words))
    })
}

/// Returns whether a query in the statement may read this table. A column of that name counts, too.
fn may_read(words: &[&str], table: &str) -> bool {
    // The FROM of `DELETE FROM` begins no query, but that of an UPDATE does.
    let mut query = (words.iter().skip(2)).skip_while(|word| !matches!(**word, "select" | "from"));
    query.any(|word| *word == table)
}

/// Returns whether the statement selects from this table. A column or a string of that name does not count.
fn selects_from(words: &[&str], table: &str) -> bool {
    let mut query = words.windows(2).skip_while(|pair| pair[0] != "select");
    query.any(|pair| matches!(pair, ["from" | "join", name] if *name == table))
}

/// Returns whether the rows of a table, which loses its name at statement `freed`, reach the table that takes the name. A
/// copy that stays elsewhere, such as an archive, does not make a rebuild.
fn rows_return<'w>(
    steps: &[Step<'w>],
    words: &[Vec<&'w str>],
    name: &'w str,
    freed: usize,
) -> bool {
    // The tables that have the rows.
    let mut copies: BTreeSet<&str> = BTreeSet::new();
    steps
        .iter()
        .zip(words)
        .enumerate()
        .any(|(at, (step, words))| {
            if at <= freed {
                copies.insert(name);
            }
            let reads_rows = copies.iter().any(|copy| selects_from(words, copy));
            match *step {
                Step::Create(table) | Step::Write(Some(table)) if reads_rows => {
                    copies.insert(table);
                }
                Step::Write(None) if reads_rows => {
                    copies.extend(words.iter().skip_while(|word| **word != "into").nth(1));
                }
                Step::Rename(old, new) if copies.remove(old) => {
                    copies.insert(new);
                }
                Step::Drop(table) => {
                    copies.remove(table);
                }
                _ => {}
            }
            at > freed && copies.contains(name)
        })
}

fn ambiguous(reason: &str) -> Error {
    let message = format!(
        "{reason}: add the first line `PRAGMA foreign_keys = OFF;` to keep the referring rows as they are, or \
         `PRAGMA foreign_keys = ON;` to run the actions of DELETE and UPDATE"
    );
    Error::new(ErrorKind::Sql, message)
}

impl<'w> Step<'w> {
    fn of(words: &[&'w str]) -> Step<'w> {
        match *words {
            ["drop", "table", "if", "exists", table, ..] | ["drop", "table", table, ..] => {
                Step::Drop(table)
            }
            ["create", "table", "if", "not", "exists", table, ..]
            | ["create", "table", table, ..]
            | ["create", _, "table", "if", "not", "exists", table, ..]
            | ["create", _, "table", table, ..] => Step::Create(table),
            ["create", "trigger", ..] | ["create", _, "trigger", ..] => Step::Trigger,
            ["alter", "table", old, "rename", "to", new] => Step::Rename(old, new),
            ["alter", "table", table, "add", ..] => Step::AddColumn(table),
            ["insert", "or", _, "into", table, ..]
            | ["insert" | "replace", "into", table, ..]
            | ["update", "or", _, table, ..]
            | ["update", table, ..]
            | ["delete", "from", table, ..] => Step::Write(Some(table)),
            ["with", ..] => Step::Write(None),
            ["rollback", ..] => Step::RollBack,
            _ => Step::Other,
        }
    }
}

impl Schema {
    fn read(session: &mut Session) -> Result<Schema> {
        let sql = "SELECT lower(t.name), lower(k.\"table\"), \
                   k.on_delete NOT IN ('NO ACTION', 'RESTRICT'), k.on_update NOT IN ('NO ACTION', 'RESTRICT') \
                   FROM sqlite_master AS t, pragma_foreign_key_list(t.name) AS k WHERE t.type = 'table'";
        let key = |(child, parent, on_delete, on_update)| ForeignKey {
            child,
            parent,
            on_delete,
            on_update,
        };
        let keys = session.query(sql, ())?.collect()?;
        let sql = "SELECT lower(tbl_name) FROM sqlite_master \
                   WHERE type = 'trigger' OR type = 'table' AND sql LIKE '%conflict%replace%'";
        let indirect: Vec<String> = session.query(sql, ())?.collect()?;
        let sql = "SELECT lower(name) FROM sqlite_master WHERE type = 'view'";
        Ok(Schema {
            views: session.query(sql, ())?.collect()?,
            keys: keys.into_iter().map(key).collect(),
            indirect: indirect.into_iter().collect(),
        })
    }

    /// Returns the foreign keys of other tables that refer to this one.
    fn children(&self, table: &str) -> impl Iterator<Item = &ForeignKey> {
        (self.keys.iter()).filter(move |key| key.parent == table && key.child != table)
    }

    /// Returns whether a write to this table may run a foreign key's action.
    fn may_run_action(&self, table: Option<&str>, words: &[&str]) -> bool {
        let Some(table) = table.filter(|table| !self.indirect.contains(*table)) else {
            return self.keys.iter().any(|key| key.on_delete || key.on_update);
        };
        let deletes = matches!(words, ["delete" | "replace", ..] | [_, "or", "replace", ..]);
        let updates = words.contains(&"update");
        let acts = |key: &ForeignKey| key.on_delete && deletes || key.on_update && updates;
        self.keys.iter().any(|key| key.parent == table && acts(key))
    }

    /// Updates the schema model for a statement. Conservative: it may assume foreign keys and actions that do not
    /// exist.
    fn apply(&mut self, step: Step<'_>, words: &[&str]) {
        let after = |keyword: &'static str| {
            let pairs = words.windows(2).filter(move |pair| pair[0] == keyword);
            pairs.map(|pair| pair[1].to_owned())
        };
        match step {
            Step::Create(table) | Step::AddColumn(table) => {
                let has_action = |event: &str| {
                    (words.windows(2))
                        .any(|pair| matches!(pair, [on, "cascade" | "set"] if *on == event))
                };
                self.keys
                    .extend(after("references").map(|parent| ForeignKey {
                        child: table.to_owned(),
                        parent,
                        on_delete: has_action("delete"),
                        on_update: has_action("update"),
                    }));
                if after("conflict").any(|resolution| resolution == "replace") {
                    self.indirect.insert(table.to_owned());
                }
            }
            Step::Rename(old, new) => {
                let names =
                    (self.keys.iter_mut()).flat_map(|key| [&mut key.child, &mut key.parent]);
                for name in names.filter(|name| *name == old) {
                    *name = new.to_owned();
                }
                if self.indirect.remove(old) {
                    self.indirect.insert(new.to_owned());
                }
            }
            Step::Drop(table) => {
                self.keys.retain(|key| key.child != table);
                self.indirect.remove(table);
            }
            Step::Trigger => self.indirect.extend(after("on")),
            Step::Write(_) | Step::RollBack | Step::Other => {}
        }
    }
}
