//! Reports a failed statement, with its likely cause if SQLite's message does not show that.

use std::io::{self, Write};
use std::os::fd::AsFd;

use dq_wire::codes::{AUTH, CONSTRAINT, ERROR};
use dq_wire::rights::REFUSAL_PREFIX;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::connection::LOST;
use super::{Next, Shell};
use crate::load;
use crate::sql::hint;
use crate::sql::splitter::{begins_with, words};

const CONSTRAINT_FOREIGNKEY: i32 = CONSTRAINT | 3 << 8;

/// Unlike `sqlite3`, the shell checks foreign keys, and in the dumps of some programs a row may precede its parent.
const KEYS_HINT: &str = "if this is a dump, load it with `dq-server import`, or begin it with `PRAGMA foreign_keys=OFF;`";

impl<W: Write> Shell<'_, W> {
    /// Reports the error of a statement, and returns whether to continue.
    pub(super) fn fail(&mut self, sql: &str, location: &str, text: String) -> io::Result<Next> {
        let hint = hint::of(sql).or_else(|| self.hint_for_code(sql, &text));
        // Even after `.bail off`, the rest of a dump must not be committed without its virtual tables.
        if hint::writes_schema(sql) && self.link.has_open_transaction() {
            self.link.lose_transaction();
            self.skips_input = true;
        }
        let mut text = text + &hint.map_or(String::new(), |hint| format!("; {hint}"));
        // Without a prompt, the terminal does not mark a paste. But whoever has entered more cannot have seen this error.
        let is_unprompted = self.is_typed() && !self.link.announces_waits && self.bail.is_none();
        if is_unprompted && self.link.has_open_transaction() && has_waiting_input() {
            self.link.lose_transaction();
            text = format!("{text}; {LOST}");
        }
        self.conclude(location, Err(text.into()))
    }

    /// Returns a hint for the statement that has just failed with the message `text`.
    fn hint_for_code(&mut self, sql: &str, text: &str) -> Option<String> {
        let needs_table = begins_with(sql, &["ALTER", "INSERT", "REPLACE", "UPDATE"])
            || words(sql).any(|word| word.eq_ignore_ascii_case("FROM"));
        let code = self.link.error_code.take()?;
        // A parent table or its unique index that does not exist yet has no code of its own.
        let lacks_parent = code == CONSTRAINT_FOREIGNKEY
            || text.starts_with("no such table: main.")
            || text.starts_with("foreign key mismatch");
        let is_in_script = !self.is_typed() && self.link.has_open_transaction();
        match code {
            AUTH if !text.starts_with(REFUSAL_PREFIX) => {
                Some("dq does not allow this statement".to_owned())
            }
            _ if lacks_parent && is_in_script && begins_with(sql, &["DROP", "INSERT"]) => {
                Some(KEYS_HINT.to_owned())
            }
            // Any name opens a database, so a mistyped one shows only as missing tables.
            ERROR if needs_table && !self.database_checked && !self.link.is_in_transaction() => {
                self.database_checked = true;
                let has_schema = load::has_schema(self.link.session().ok()?).ok()?;
                (!has_schema).then(|| {
                    let (name, similar) =
                        (&self.database, self.similar_database().unwrap_or_default());
                    format!("database {name:?} is empty or does not exist{similar}")
                })
            }
            _ => None,
        }
    }

    /// Returns the end of a message that names the database which the user may have meant, unless this one exists.
    pub(super) fn similar_database(&self) -> Option<String> {
        let pool = (self.connect)(&self.database).ok()?;
        let others = pool.cluster().databases().ok()?.into_iter();
        let wanted = self.database.to_lowercase();
        let scored = others.map(|it| {
            (
                strsim::jaro_winkler(&it.name.to_lowercase(), &wanted),
                it.name,
            )
        });
        let (score, name) = scored.max_by(|one, other| one.0.total_cmp(&other.0))?;
        (score > 0.8 && name != self.database).then(|| format!(", but there is {name:?}"))
    }
}

/// A terminal hands over one line at a time, so the others are still in the kernel.
fn has_waiting_input() -> bool {
    let stdin = io::stdin();
    let mut input = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
    poll(&mut input, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}
