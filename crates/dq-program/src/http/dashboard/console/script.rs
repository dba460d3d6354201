//! Runs a script's statements as the shell does, up to the first error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use dq_wire::codes::{CONSTRAINT, CORRUPT};
use dq_wire::rights::{REFUSAL_PREFIX, Right};
use serde::Serialize;
use tokio::sync::mpsc::Sender;

use super::table::Table;
use crate::http::auth::{Access, Level, Permission};
use crate::http::client::STOPPING;
use crate::load::has_schema;
use crate::settings::changes_setting;
use crate::shell::{Link, ShellError};
use crate::sql::classify::{Effect, StatementKind, controls_transaction, may_write};
use crate::sql::splitter::{Statement, begins_with};
use crate::sql::{hint, statements};

/// How many characters of a statement head its result.
const HEADING_MAX: usize = 200;

/// How many values are shown, so that a browser lays them out at once. They are divided among the results, and at least this many.
const CELLS_MAX: usize = 20_000;
const RESULTS_MIN: usize = 4;

/// Maximum statements in a script, since each takes more memory than its text.
const STATEMENTS_MAX: usize = 100_000;

/// A line of the response. `page/results.js` has the same type.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    /// Before any statement runs. `last_write` is the number of the last one that may change the database, or 0.
    Plan { count: usize, last_write: usize },
    /// The database has no tables. `is_refused` if the script is not run for that reason.
    Empty { is_refused: bool },
    /// A statement starts. They are numbered from 1.
    Start {
        number: usize,
        line: usize,
        sql: String,
    },
    /// It has succeeded.
    Done {
        table: Option<Table>,
        changes: Option<Changes>,
        writes: bool,
        ms: f64,
    },
    /// It has failed, but these changes stay, as with `OR FAIL`. If all are indirect, SQLite does not tell whether they do.
    Kept { changes: Changes },
    /// The script has ended with a setting, which no statement gets to use.
    UnusedSetting,
    /// The statements from this number on are undone.
    RolledBack { from: usize },
    /// The last line. An error belongs to the statement that has started, or else to the script.
    End {
        error: Option<String>,
        alters_schema: bool,
    },
}

/// The rows that a statement has changed.
#[derive(Serialize)]
struct Changes {
    direct: i64,
    /// Those of triggers, foreign keys and the tables behind a virtual table.
    indirect: i64,
}

/// A script's connection, its user, and the way to the page.
pub(super) struct Script {
    link: Link,
    access: Arc<Access>,
    events: Sender<Bytes>,
    /// The number of the statement that began the open transaction.
    began: usize,
    /// The names of its savepoints, each with the number of its statement.
    savepoints: Vec<(String, usize)>,
    /// Set before the script is cancelled because the node stops.
    is_stopping: Arc<AtomicBool>,
    alters_schema: bool,
    /// `total_changes()`, if it was read after the last statement.
    total: Option<i64>,
}

impl Script {
    pub(super) fn new(
        link: Link,
        access: Arc<Access>,
        events: Sender<Bytes>,
        is_stopping: Arc<AtomicBool>,
    ) -> Script {
        Script {
            link,
            access,
            events,
            began: 0,
            savepoints: Vec::new(),
            is_stopping,
            alters_schema: false,
            total: None,
        }
    }

    /// Runs a script, and reports its results.
    pub(super) fn run(mut self, text: &[u8], may_create: bool) {
        let ran = split(text).and_then(|all| self.run_all(&all, may_create));
        if self.link.is_in_transaction() {
            self.send(&Event::RolledBack { from: self.began });
        }
        let error = match ran {
            Ok(()) => self.link.finish().err().map(|error| error.to_string()),
            Err(error) if self.is_stopping.load(Ordering::Relaxed) => {
                Some(self.link.roll_back_after(format!("{STOPPING}: {error}")))
            }
            Err(error) => Some(self.link.roll_back_after(error.to_string())),
        };
        let alters_schema = self.alters_schema;
        self.send(&Event::End {
            error,
            alters_schema,
        });
    }

    fn run_all(&mut self, all: &[Statement], may_create: bool) -> Result<(), ShellError> {
        let writes = all.iter().any(|it| may_write(&it.sql));
        // COMMIT and RELEASE make earlier writes take effect.
        let takes_effect =
            |it: &Statement| writes && (may_write(&it.sql) || controls_transaction(&it.sql));
        let last_write = all.iter().rposition(takes_effect);
        self.send(&Event::Plan {
            count: all.len(),
            last_write: last_write.map_or(0, |at| at + 1),
        });
        // Any name opens a database, and its first write creates it.
        if !may_create && !has_schema(self.link.session()?).or_else(unless_lost)? {
            let is_refused = writes && self.access.level() != Level::Read;
            self.send(&Event::Empty { is_refused });
            if is_refused {
                return Ok(());
            }
        }
        let has_rows = |it: &&Statement| StatementKind::of(&it.sql) != StatementKind::NoRows;
        let cells_max = CELLS_MAX / all.iter().filter(has_rows).count().max(RESULTS_MIN);
        for (Statement { sql, line }, number) in all.iter().zip(1..) {
            if self.link.is_interrupted() || self.events.is_closed() {
                bail!("cancelled");
            }
            self.send(&Event::Start {
                number,
                line: *line,
                sql: heading(sql),
            });
            if !self.link.is_in_transaction() {
                self.began = number;
                self.savepoints.clear();
            }
            self.run_one(sql, number, cells_max)
                .map_err(|error| self.explain(sql, error))?;
        }
        if all.last().is_some_and(|last| changes_setting(&last.sql)) {
            self.send(&Event::UnusedSetting);
        }
        Ok(())
    }

    fn run_one(&mut self, sql: &str, number: usize, cells_max: usize) -> Result<(), ShellError> {
        let is_query = StatementKind::of(sql) == StatementKind::Query;
        self.alters_schema |= begins_with(sql, &["ALTER", "CREATE", "DROP", "PRAGMA"]);
        // Any other statement leaves the count of an earlier one.
        let counts =
            !is_query && begins_with(sql, &["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"]);
        let mut before = self.total.take();
        if counts && before.is_none() {
            self.link.session()?;
            before = self.link.changes()[1];
        }
        let (began, mut table) = (Instant::now(), None);
        let ran = self.link.run_typed(sql, |rows, sends_null| {
            table = Table::read(rows, sends_null, cells_max)?;
            // A write can still fail after its first rows.
            while !is_query && rows.next()?.is_some() {}
            Ok(())
        });
        let ms = began.elapsed().as_secs_f64() * 1000.0;
        if ran.is_err() {
            let is_constraint = self
                .link
                .error_code
                .is_some_and(|code| code & 0xff == CONSTRAINT);
            // An open transaction is about to be rolled back.
            if counts
                && is_constraint
                && !self.link.is_in_transaction()
                && let Some(changes) = self
                    .changes_since(before)
                    .filter(|it| it.direct > 0 || it.indirect > 0)
            {
                self.send(&Event::Kept { changes });
            }
            return ran;
        }
        let changes = counts.then(|| self.changes_since(before)).flatten();
        let writes = may_write(sql);
        self.send(&Event::Done {
            table,
            changes,
            writes,
            ms,
        });
        if let Some(from) = self.first_undone(Effect::of(sql), number) {
            self.send(&Event::RolledBack { from });
        }
        Ok(())
    }

    /// Returns the changes of the last statement, before which `total_changes()` had this value.
    fn changes_since(&mut self, before: Option<i64>) -> Option<Changes> {
        let [direct, total] = self.link.changes();
        self.total = total;
        let all = total.zip(before).map(|(total, before)| total - before);
        direct.map(|direct| Changes {
            direct,
            indirect: all.map_or(0, |all| all - direct),
        })
    }

    /// Takes note of a statement that has succeeded, and returns the number from which it has undone the earlier ones.
    fn first_undone(&mut self, effect: Effect, number: usize) -> Option<usize> {
        let find = |name: &str| self.savepoints.iter().rposition(|(known, _)| known == name);
        match effect {
            Effect::RollsBack => return Some(self.began),
            Effect::RollsBackTo(name) => {
                self.savepoints.truncate(find(&name)? + 1);
                return self.savepoints.last().map(|(_, number)| *number);
            }
            Effect::Savepoint(name) => self.savepoints.push((name, number)),
            Effect::Release(name) => self.savepoints.truncate(find(&name)?),
            Effect::None | Effect::Begins | Effect::Commits => {}
        }
        None
    }

    /// Adds the likely cause to a statement's error.
    fn explain(&self, sql: &str, error: ShellError) -> ShellError {
        let mut text = error.to_string();
        if text.starts_with(REFUSAL_PREFIX) {
            self.access.log_refused_statement(&text);
            // The node names a certificate's right, but a user has permissions.
            if self.access.level() == Level::Read {
                text = self
                    .access
                    .refusal(Permission::Execute)
                    .message()
                    .to_owned();
            } else if text.starts_with(&Right::Admin.refusal()) {
                text += "; for a user, that is the permission \"all\" on all databases";
            }
        } else if sql.starts_with('.') {
            text += "; commands such as .tables need the shell, dq-server sql";
        } else if let Some(hint) = hint::of(sql) {
            text += &format!("; {hint}");
        }
        text.into()
    }

    fn send(&self, event: &Event) {
        let line = crate::json::to_string(event) + "\n";
        // The client may have left.
        let _ = self.events.blocking_send(line.into());
    }
}

fn split(text: &[u8]) -> Result<Vec<Statement>, ShellError> {
    let mut all = Vec::new();
    let split = statements(text, |statement| {
        if all.len() == STATEMENTS_MAX {
            bail!("the console runs at most {STATEMENTS_MAX} statements: use dq-server sql");
        }
        all.push(statement);
        Ok(())
    });
    split.map_err(|error| error.to_string())?;
    Ok(all)
}

/// Takes a schema that SQLite cannot read for one that exists, so that a script can still delete a corrupt database.
fn unless_lost(error: dq_client::Error) -> dq_client::Result<bool> {
    match error.sqlite_code() {
        Some(code) if code & 0xff == CORRUPT => Ok(true),
        _ => Err(error),
    }
}

fn heading(sql: &str) -> String {
    match sql.char_indices().nth(HEADING_MAX) {
        Some((end, _)) => format!("{}…", &sql[..end]),
        None => sql.to_owned(),
    }
}
