//! The loader behind `restore`, `import`, `exec --import`, `/db/load` and dumps that are given to the shell.
//!
//! ```text
//!   SQLite file ─▶ gunzip, roll back its journal ─▶ check ─▶ one transaction: its pages, or else INSERTs
//!   SQL ─▶ one transaction on the leader, or a scratch file ─▶ as above; the node reindexes it if its SQLite differs
//! ```
//!
//! `import` tries a scratch file first, and runs the SQL on the leader if that fails. `restore` uses one when it loads
//! SQL over existing tables, or in several parts. A dump with a virtual table always needs one, because it writes to the
//! schema. The scratch file is sent as SQL if the client lacks admin access, or if the node has another release of
//! SQLite or a redefined built-in function. The statement timeout then applies, and a replaced database keeps its
//! `auto_vacuum` and `encoding`.
//!
//! If the schema needs a collation or function that only the application has:
//!
//! - Loading by SQL fails, so such a file needs a dq leader.
//! - A file whose page size is not 4096 cannot be rebuilt here. The application has to `VACUUM` it to that size first.
//! - If it calls a built-in with other arguments than SQLite's, such as ICU's `lower(text, locale)`, a node without the
//!   extension cannot read the schema at all. The file can then only be loaded under a new name.

mod by_pages;
mod by_sql;
pub(crate) mod input;
mod scratch;
mod script;

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use dq_backup::internals::{Download, Provenance};
use dq_client::{Connection, ErrorKind, Outcome, Session};
use dq_vfs::Vfs;
use dq_wire::codes::FULL;
use dq_wire::sqlite_header::{IndexedBy, SQLITE_VERSION};
use indicatif::ProgressBar;

use self::by_pages::Image;
use self::input::{Input, is_database};
pub(crate) use self::scratch::Scratch;
pub(crate) use self::script::run_sql;
use crate::Result;
use crate::sql::write_lock;
use crate::sqlite_file::{Counts, Findings, SqliteFile};

/// Describes a row that violates a foreign key, if there is one.
pub(crate) const FIRST_ORPHAN: &str = "SELECT printf('FOREIGN KEY constraint failed: %s of table %s has no parent in %s', \
    ifnull('row ' || rowid, 'a row'), \"table\", parent) FROM pragma_foreign_key_check LIMIT 1";

/// Describes what the keys of an index depend on: the release of SQLite, and the built-ins that an extension redefines.
/// Every node has its own random functions.
const DIALECT: &str = "SELECT concat(sqlite_version(), 'é' = 'É' COLLATE NOCASE, group_concat(name)) \
    FROM (SELECT name FROM pragma_function_list WHERE name NOT IN ('random', 'randomblob') \
    GROUP BY name HAVING min(builtin) < max(builtin))";

const NOT_EMPTY: &str = "the database is not empty; nothing was loaded";

/// How to load a file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    /// Drop the database's tables. Without this it must have none.
    pub(crate) replace: bool,
    /// Commit after each part.
    pub(crate) in_parts: bool,
    /// Load the file even if one of its indexes differs from what the nodes compute, or is damaged.
    pub(crate) trust_indexes: bool,
    /// The command is `restore`, which a cluster admits even if its backup location belongs to another.
    pub(crate) is_restore: bool,
}

/// A file that has been checked, and is ready to be loaded. It is not kept open, since there may be thousands.
pub(crate) struct Source {
    input: Input,
    /// The result of SQLite's check.
    checked: Result<Findings, String>,
    form: Form,
    /// What its header says.
    indexed_by: IndexedBy,
    /// Decides what happens to an index that differs from what the nodes compute.
    pub(crate) provenance: Provenance,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Database,
    Sql,
    /// A database that was built from SQL, without the node's functions.
    Built,
}

impl Source {
    /// Checks an SQLite file, which may be gzipped.
    pub(crate) fn of_file(path: &Path) -> Result<Source> {
        Source::check(Input::unpack(path)?, Form::Database)
    }

    /// Like [`Source::of_file`], but also takes SQL.
    pub(crate) fn of_file_or_dump(path: &Path) -> Result<Source> {
        let input = Input::unpack(path)?;
        if is_database(&input.path)? {
            return Source::check(input, Form::Database);
        }
        Source::check(input, Form::Sql)
    }

    fn check(mut input: Input, form: Form) -> Result<Source> {
        let checked = match form {
            Form::Sql => Ok(Findings::default()),
            _ => input.open()?.check().map_err(|error| error.to_string()),
        };
        let mut version = [0; 4];
        // SQLite takes a file without a header for an empty database.
        let _ = File::open(&input.path)
            .and_then(|it| it.read_exact_at(&mut version, SQLITE_VERSION as u64));
        Ok(Source {
            indexed_by: IndexedBy::of(u32::from_be_bytes(version)),
            input,
            checked,
            form,
            provenance: Provenance::Unknown,
        })
    }

    /// Returns the file that was checked, which may be a temporary copy.
    pub(crate) fn path(&self) -> &Path {
        &self.input.path
    }

    /// Returns the first corruption that SQLite has found.
    pub(crate) fn corruption(&self) -> Option<&String> {
        self.checked.as_ref().err()
    }

    /// Returns what the user should know if the file is loaded.
    pub(crate) fn warning(&self) -> Option<String> {
        match &self.checked {
            Ok(findings) => findings.index_warning(),
            Err(why) => Some(format!(
                "it fails SQLite's check, so its indexes are rebuilt, but a corrupt full-text index or R-tree stays corrupt: {why}"
            )),
        }
    }

    /// Fails if the file cannot be loaded with these options. `has_data` says whether the database has anything to lose.
    pub(crate) fn check_options(&self, options: Options, has_data: bool) -> Result<()> {
        if let (true, Some(why)) = (options.replace, self.corruption()) {
            bail!("it is corrupt, and nothing was replaced: {why}: restore another backup");
        }
        let is_guarded =
            options.replace && has_data && !options.trust_indexes && !self.is_reindexed(options);
        if is_guarded && let Some(why) = self.warning() {
            bail!(
                "nothing was replaced: {why}. If the file is sound, use `dq-server restore --replace --trust-indexes`"
            );
        }
        // Rebuilding the index would spoil it for the SQLite that wrote it, and keeping it gives the nodes wrong results.
        if self.has_other_index()
            && self.provenance == Provenance::Unknown
            && !self.is_reindexed(options)
            && !options.trust_indexes
        {
            bail!(
                "nothing was loaded, because an index differs from what dq's SQLite computes, so that queries would miss rows. \
                 For dq's clients, load the output of `sqlite3 FILE .dump` instead. If only programs with their own SQLite \
                 will use the database, load the file with `dq-server restore --trust-indexes`"
            );
        }
        if options.in_parts && self.form != Form::Sql {
            self.open()?.tables()?;
        }
        Ok(())
    }

    fn open(&self) -> Result<SqliteFile> {
        SqliteFile::open(&Vfs::register()?, &self.input.path)
    }

    /// Loads the file into the database that a session has open. The caller closes the session afterwards, which
    /// rolls back what an error has left.
    ///
    /// # Errors
    /// A [`dq_client::Error`] if the transaction cannot begin. Any other error says whether anything may have been loaded.
    pub(crate) fn load(
        &self,
        session: &mut Session,
        options: Options,
        bar: &ProgressBar,
    ) -> Result<Counts> {
        // A corrupt database has no readable schema.
        let has_data = has_schema(session).unwrap_or(true);
        self.check_options(options, has_data)?;
        if self.form == Form::Sql {
            bar.set_message("running its SQL");
            let explain =
                |why| format!("it is not a database file, so it was run as SQL: {why}").into();
            let scratch = || Scratch::create(u64::MAX);
            // A command's own file has no statement timeout. The leader has its extensions, and needs no TMPDIR.
            let built = if options.in_parts || has_data {
                scratch()?.build(|it| it.run_all(File::open(self.path())?))
            } else if by_pages::are_supported(session)
                && !by_pages::are_forbidden(session)
                && has_our_dialect(session)
                && let Ok(built) = scratch().and_then(|it| it.build_for(session, self.path()))
            {
                Ok(built)
            } else {
                return run_sql(self.path(), scratch(), session, true).map_err(explain);
            };
            return built.map_err(explain)?.load(session, options, bar);
        }
        let mut file = self.open()?;
        let must_index = self.form == Form::Built && !has_our_dialect(session);
        let image = self.image(&mut file, session, options, must_index);
        // Rebuilding would sort by SQLite's collation, and the application might then miss rows.
        if let (Err(why), true, false) = (&image, self.has_other_order(), options.in_parts) {
            bail!(
                "nothing was loaded, since an index in the application's own order would have to be rebuilt, which \
                 only `dq-server restore --in-parts` does: {why}"
            );
        }
        file.run("BEGIN")?;
        if image.is_err() {
            by_sql::configure(session)?;
        }
        let left = if options.in_parts {
            "the rows loaded so far remain: try again with --replace"
        } else {
            "nothing was loaded"
        };
        write_lock::begin(session)?;
        if !options.replace && has_schema(session)? {
            bail!("{NOT_EMPTY}");
        }
        let counts = match &image {
            Ok((image, counts)) => {
                bar.set_position(counts.rows);
                let sent = image.send(session, self.is_reindexed(options), bar);
                sent.map_err(|error| undone(&*error, format!("{error}{}; {left}", hint(&*error))))?;
                *counts
            }
            Err(why) => by_sql::copy(&mut file, session, options, bar).map_err(|error| {
                let text = format!("{error}; {left} (it is copied with SQL because {why})");
                undone(&*error, text)
            })?,
        };
        commit(session, left)?;
        // A transaction that sends pages can do nothing else. REINDEX would not notice the new schema without a read.
        if must_index && image.is_ok() {
            let rebuilt = has_schema(session).and_then(|_| session.execute("REINDEX", ()));
            rebuilt.map_err(|error| format!("it was loaded, but still needs REINDEX: {error}"))?;
        }
        Ok(counts)
    }

    /// Returns whether a database is an exact copy of this file.
    pub(crate) fn is_loaded_as(&self, download: Download) -> Result<bool> {
        // The image is only compared, so the order of its indexes does no harm.
        Ok(self.form == Form::Database
            && Image::of(&mut self.open()?, &self.input.path, false)?.equals(download)?)
    }

    fn has_other_index(&self) -> bool {
        (self.checked.as_ref()).is_ok_and(|it| it.index_warning().is_some())
    }

    /// Returns whether the indexes that differ are rebuilt, as they would have been in the cluster that the file comes from.
    pub(crate) fn is_reindexed(&self, options: Options) -> bool {
        self.has_other_index()
            && self.checked.as_ref().is_ok_and(|it| !it.has_redefined)
            && !options.trust_indexes
            && match self.indexed_by {
                IndexedBy::Application => false,
                IndexedBy::CDqlite => true,
                // Any program may have written to a plain file since.
                // With the same SQLite, the index that differs is an application's, in a database that SQL clients write too.
                IndexedBy::Node(version) => {
                    self.provenance != Provenance::Unknown && version != dq_vfs::sqlite_version()
                }
                IndexedBy::Unstated(_) => self.provenance == Provenance::CDqlite,
            }
    }

    /// Rebuilds the indexes that differ, in a session that `open` begins after the load.
    ///
    /// Opening the database starts the leader's check, which also deals with duplicates. That is not enough, because a
    /// client that was connected before may have overwritten the header.
    pub(crate) fn reindex(&self, open: impl FnOnce() -> Result<Connection>) -> Result<()> {
        let remedy = self.checked.as_ref().map_err(String::clone)?.remedy();
        let rebuilt = open().and_then(|mut session| Ok(session.execute_batch(&remedy)?));
        rebuilt
            .map_err(|error| format!("it was loaded, but still needs `{remedy}`: {error}").into())
    }

    fn has_other_order(&self) -> bool {
        self.checked.as_ref().is_ok_and(|it| it.has_other_order)
    }

    /// Returns the file's pages and what they hold, or why it has to be copied with SQL.
    fn image(
        &self,
        file: &mut SqliteFile,
        session: &mut Session,
        options: Options,
        must_index: bool,
    ) -> Result<(Image, Counts)> {
        if options.in_parts {
            bail!("of --in-parts");
        }
        // Copying corrupt pages would copy the corruption, whereas SQL rebuilds the indexes.
        if let Some(why) = self.corruption() {
            bail!("it is corrupt: {why}");
        }
        if !by_pages::are_supported(session) {
            bail!("the leader runs C dqlite");
        }
        if self.form == Form::Built && by_pages::are_forbidden(session) {
            bail!("only an admin may send pages");
        }
        if must_index && by_sql::is_possible(file, session)? {
            bail!("the node has to compute its indexes");
        }
        // If this fails for lack of space, SQL needs no temporary copy. Counting reads the whole file, for which other
        // writers need not wait.
        let image = Image::of(file, &self.input.path, self.has_other_order())?;
        Ok((image, file.count()?))
    }
}

/// Returns whether the leader computes the same values as a scratch file.
fn has_our_dialect(session: &mut Session) -> bool {
    let ours = Scratch::create(u64::MAX).map(|mut it| it.query(DIALECT));
    matches!((ours, session.query_optional(DIALECT, ())), (Ok(Ok(ours)), Ok(theirs)) if ours == theirs)
}

/// Commits a load. `left` says what remains of it if the node refuses.
fn commit(session: &mut Session, left: &str) -> Result<()> {
    match session.execute_batch("COMMIT") {
        Ok(()) => Ok(()),
        Err(why) if why.outcome() == Outcome::NotDone => {
            Err(undone(&why, format!("{why}{}; {left}", hint(&why))))
        }
        Err(why) => bail!("{why}; it may have been loaded all the same, and if so, all of it"),
    }
}

/// A load whose transaction has ended with its leader, and has not committed.
#[derive(Debug)]
pub(crate) struct LeaderLost(String);

impl fmt::Display for LeaderLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for LeaderLost {}

/// Returns the error of a load whose transaction has not committed because of `cause`.
fn undone(cause: &(dyn Error + 'static), text: String) -> Box<dyn Error> {
    match cause.downcast_ref().map(dq_client::Error::kind) {
        Some(ErrorKind::NotLeader | ErrorKind::LeadershipLost | ErrorKind::Io) => {
            LeaderLost(text).into()
        }
        _ => text.into(),
    }
}

/// Returns whether a database has tables, views or other objects.
pub(crate) fn has_schema(session: &mut Session) -> dq_client::Result<bool> {
    Ok(session.query_one::<i64>("SELECT count(*) FROM sqlite_schema", ())? > 0)
}

/// Returns advice for errors whose message has none.
fn hint(error: &(dyn Error + 'static)) -> &'static str {
    match error.downcast_ref().and_then(dq_client::Error::sqlite_code) {
        Some(FULL) => {
            " (`dq-server restore --in-parts` uses several transactions, which may be smaller than a full disk or a member \
             with C dqlite allow)"
        }
        _ => "",
    }
}
