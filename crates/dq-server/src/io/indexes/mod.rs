//! Rebuilds the indexes that another SQLite has computed differently, as a client of its own node.
//!
//! An expression such as `round(x, 2)` can give other results in another release. An index on it then misses rows, and no
//! longer keeps them unique. The leader [decides](crate::node::leader::indexes) when that may have happened.

mod constraints;
mod duplicates;
mod session;

use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::pipe::ClientEnd;
use dq_wire::sql::{Token, Tokens};

use super::mailbox::Mailbox;
use super::sys::threads;
use crate::node::Input;
use crate::node::leader::indexes::{IndexCheck, Progress};
use session::{Failure, Session, quoted};

/// The definition of the index `d` in `sqlite_schema`. That of a constraint has none, and gets the list of its columns.
const DEFINITION: &str = r#"coalesce(d.sql, (
    SELECT '("' || group_concat(replace(name, '"', '""'), '", "') || '")' FROM pragma_index_info(d.name)), '')"#;

/// Finds each index `d` whose content a function computes.
const COMPUTED: &str = "\
    FROM sqlite_schema d, pragma_index_list(d.tbl_name) i \
    WHERE d.type = 'index' AND d.name = i.name AND (i.partial OR EXISTS ( \
        SELECT 1 FROM pragma_index_xinfo(i.name) x WHERE x.cid = -2 \
        OR x.key AND x.cid IN (SELECT cid FROM pragma_table_xinfo(d.tbl_name) WHERE hidden = 2))) \
    ORDER BY d.tbl_name";

/// Applications redefine these, so an index that calls one is left alone if an application may have written it.
const REDEFINED: [&str; 2] = ["lower", "upper"];

/// The least time between two looks at whether duplicates have been deleted.
const PAUSE: Duration = Duration::from_secs(1);

/// An index, as `sqlite_schema` has it.
struct Index {
    name: String,
    table: String,
    /// See [`DEFINITION`].
    sql: String,
}

impl Index {
    fn is_of_constraint(&self) -> bool {
        self.sql.starts_with('(')
    }

    fn calls_redefined(&self) -> bool {
        let is_redefined = |name: &str| REDEFINED.iter().any(|it| it.eq_ignore_ascii_case(name));
        let tokens = Vec::from_iter(Tokens::new(&self.sql));
        tokens
            .windows(2)
            .any(|pair| matches!(pair, [Token::Word(name), Token::Open] if is_redefined(name)))
    }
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
        let rebuilt = Session::open(pipe, &check.database).and_then(|mut session| {
            if check.rebuilds {
                rebuild(&mut session, &name, check.is_of_c)?;
            }
            Ok(session)
        });
        match rebuilt {
            Ok(session) => {
                if let Err(error) = watch(session, &name, || report(Progress::Watching)) {
                    log::info!("{name}: no longer waiting for duplicates to be deleted: {error}");
                }
                report(Progress::Done);
            }
            Err(error) => {
                log::error!(
                    "{name}: cannot check its indexes on expressions, which may give wrong results: {error}. Fix that, and run REINDEX"
                );
                report(Progress::Failed);
            }
        }
    };
    if let Err(error) = threads::spawn("dq-indexes", mailbox, work) {
        log::warn!("node {id}: cannot check the indexes on expressions: {error}");
        mailbox.report(Input::IndexesChecked(Box::new(unstarted), Progress::Failed));
    }
}

/// Returns once every index that had duplicates is unique again. Calls `admit_clients` before it first waits for that.
fn watch(mut session: Session, name: &str, admit_clients: impl FnOnce()) -> Result<(), Failure> {
    let mut admit_clients = Some(admit_clients);
    loop {
        let began = Instant::now();
        match duplicates::restore_uniqueness(&mut session, name) {
            Ok(true) => return Ok(()),
            Err(error) if !error.is_busy() => return Err(error),
            _ => {}
        }
        if let Some(admit) = admit_clients.take() {
            admit();
        }
        // Looking for duplicates takes a scan.
        thread::sleep(PAUSE.max(10 * began.elapsed()));
    }
}

/// Returns the indexes that another SQLite may have computed differently, by table.
fn computed(session: &mut Session, is_of_c: bool) -> Result<Vec<Index>, Failure> {
    let query = format!("SELECT d.name, d.tbl_name, {DEFINITION} {COMPUTED}");
    let indexes = session.query(&query)?.into_iter();
    let indexes = indexes.map(|[name, table, sql]| Index { name, table, sql });
    Ok(indexes
        .filter(|it| is_of_c || !it.calls_redefined())
        .collect())
}

/// Rebuilds these indexes of one table.
fn rebuild_table(
    session: &mut Session,
    name: &str,
    indexes: &[Index],
    is_of_c: bool,
) -> Result<(), Failure> {
    for index in indexes {
        match session.execute(&format!("REINDEX main.{}", quoted(&index.name))) {
            Ok(()) => log::warn!(
                "{name}: rebuilding the index {:?}, whose table fails the integrity check with this SQLite",
                index.name
            ),
            Err(error) if error.is_duplicate() && index.is_of_constraint() => {
                constraints::to_indexes(session, &index.table)?;
                let mut renamed = computed(session, is_of_c)?;
                renamed.retain(|it| it.table == index.table && !it.is_of_constraint());
                return rebuild_table(session, name, &renamed, is_of_c);
            }
            Err(error) if error.is_duplicate() => duplicates::allow(session, name, index)?,
            Err(error) if error.is_about_the_statement() => {
                log::warn!("{name}: cannot rebuild the index {:?}: {error}", index.name)
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn rebuild(session: &mut Session, name: &str, is_of_c: bool) -> Result<(), Failure> {
    let indexes = computed(session, is_of_c)?;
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
            if session
                .query(&format!("PRAGMA main.integrity_check({table})"))
                .is_ok_and(|it| it == [["ok"]])
            {
                continue;
            }
            rebuild_table(session, name, of_table, is_of_c)?;
        }
        // Whenever SQLite writes the header, it records its version there.
        let [[version]] = &session.query::<1>("PRAGMA main.user_version")?[..] else {
            return Ok(());
        };
        session.execute(&format!("PRAGMA main.user_version = {version}"))
    })
}
