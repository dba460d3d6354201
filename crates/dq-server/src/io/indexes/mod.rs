//! Rebuilds the indexes that another SQLite has computed differently, as a client of its own node.
//!
//! An expression such as `round(x, 2)` can give other results in another release. An index on it then misses rows, and no
//! longer keeps them unique. The leader [decides](crate::node::leader::indexes) when that may have happened.

mod duplicates;
mod session;

use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dq_client::pipe::ClientEnd;
use dq_wire::sql::{Token, Tokens};

use super::mailbox::Mailbox;
use super::sys::threads;
use crate::node::Input;
use crate::node::leader::indexes::{IndexCheck, Progress};
use session::{Failure, Session, quoted};

/// The indexes whose content a function computes, with their tables and definitions.
const COMPUTED: &str = "\
    SELECT i.name, t.name, coalesce(d.sql, '') FROM sqlite_schema t, pragma_index_list(t.name) i, sqlite_schema d \
    WHERE t.type = 'table' AND d.type = 'index' AND d.name = i.name AND (i.partial OR EXISTS ( \
        SELECT 1 FROM pragma_index_xinfo(i.name) x WHERE x.cid = -2 \
        OR x.key AND x.cid IN (SELECT cid FROM pragma_table_xinfo(t.name) WHERE hidden = 2))) \
    ORDER BY t.name";

/// Applications redefine these, whereas SQLite does not change them. So an index that uses one is left to the application.
const REDEFINED: [&str; 3] = ["lower", "upper", "like"];

/// The least time between two looks at whether duplicates have been deleted.
const PAUSE: Duration = Duration::from_secs(1);

/// An index, as `sqlite_schema` has it.
struct Index {
    name: String,
    table: String,
    /// Empty for the index of a constraint.
    sql: String,
}

/// Starts a check on a thread of its own. It ends with the leadership at the latest, which closes the session.
pub(crate) fn start(pipe: ClientEnd, mailbox: &Mailbox, id: u64, check: IndexCheck) {
    let (results, unstarted) = (mailbox.clone(), check.clone());
    let work = move || {
        let report =
            |progress| results.report(Input::IndexesChecked(Box::new(check.clone()), progress));
        let name = format!(
            "node {id}: database {:?}",
            String::from_utf8_lossy(&check.database)
        );
        if let Err(error) = run(pipe, &check.database, &name, check.rebuilds, || {
            report(Progress::Watching)
        }) {
            log::warn!(
                "{name}: cannot check its indexes on expressions: {error}. If that persists, run REINDEX"
            );
        }
        report(Progress::Done);
    };
    if let Err(error) = threads::spawn("dq-indexes", mailbox, work) {
        log::warn!("node {id}: cannot check the indexes on expressions: {error}");
        mailbox.report(Input::IndexesChecked(Box::new(unstarted), Progress::Done));
    }
}

/// `on_usable` is called once clients may use the database.
fn run(
    pipe: ClientEnd,
    database: &Bytes,
    name: &str,
    rebuilds: bool,
    on_usable: impl FnOnce(),
) -> Result<(), Failure> {
    let session = &mut Session::open(pipe, database)?;
    if rebuilds {
        rebuild(session, name)?;
    }
    on_usable();
    loop {
        let began = Instant::now();
        match duplicates::restore_uniqueness(session, name) {
            Ok(true) => return Ok(()),
            Err(error) if !error.is_busy() => return Err(error),
            // Looking for duplicates takes a scan.
            _ => thread::sleep(PAUSE.max(10 * began.elapsed())),
        }
    }
}

fn rebuild(session: &mut Session, name: &str) -> Result<(), Failure> {
    let is_redefined = |token: Token<'_>| matches!(token, Token::Word(word) if REDEFINED.iter().any(|it| it.eq_ignore_ascii_case(word)));
    let indexes = session.query(COMPUTED)?.into_iter();
    let mut indexes = Vec::from_iter(indexes.map(|[name, table, sql]| Index { name, table, sql }));
    indexes.retain(|index| !Tokens::new(&index.sql).any(is_redefined));
    if indexes.is_empty() {
        return Ok(());
    }
    log::info!(
        "{name}: checking its indexes on expressions, because another SQLite has written to it"
    );
    // Any commit can write this SQLite's version into the header, so all changes have to be in one.
    session.transaction(|session| {
        for of_table in indexes.chunk_by(|one, other| one.table == other.table) {
            let table = quoted(&of_table[0].table);
            // The check fails if any of the table's indexes needs a function that the node lacks.
            if session.query(&format!("PRAGMA main.integrity_check({table})")).is_ok_and(|it| it == [["ok"]]) {
                continue;
            }
            for index in of_table {
                match session.execute(&format!("REINDEX main.{}", quoted(&index.name))) {
                    Ok(()) => log::warn!("{name}: rebuilding the index {:?}, whose table fails the integrity check with this SQLite", index.name),
                    Err(error) if error.is_duplicate() && !index.sql.is_empty() => duplicates::allow(session, name, index)?,
                    Err(error) if error.is_about_the_statement() => log::warn!("{name}: cannot rebuild the index {:?}: {error}", index.name),
                    Err(error) => return Err(error),
                }
            }
        }
        // Whenever SQLite writes the header, it records its version there.
        let [[version]] = &session.query::<1>("PRAGMA main.user_version")?[..] else {
            return Ok(());
        };
        session.execute(&format!("PRAGMA main.user_version = {version}"))
    })
}
