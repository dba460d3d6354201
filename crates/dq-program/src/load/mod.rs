//! The loader behind `restore`, `import`, `exec --import`, `/db/load` and dumps that are given to the shell.
//!
//! ```text
//!   SQLite file ─▶ gunzip, roll back its journal ─┬─▶ check ─▶ one transaction: its pages, or else INSERTs
//!   SQL ─────────▶ run on a scratch file ─────────┘
//!    └─ if it needs the database's tables or the node's extensions ─▶ one transaction on the leader
//! ```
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
use std::io::{self, Read};
use std::path::Path;

use dq_client::{Outcome, Session};
use dq_vfs::{PAGE_SIZE, Vfs};
use dq_wire::codes::FULL;
use indicatif::ProgressBar;

use self::by_pages::Image;
use self::input::{Input, is_database};
pub(crate) use self::scratch::Scratch;
use self::scratch::Unbuilt;
use crate::Result;
use crate::backup::sqlite_file::{Counts, Findings, SqliteFile};
use crate::sql::write_lock;

/// How to load a file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    /// Drop the database's tables. Without this it must have none.
    pub(crate) replace: bool,
    /// Commit after each part.
    pub(crate) in_parts: bool,
}

/// A file that has been checked, and is ready to be loaded. It is not kept open, since there may be thousands.
pub(crate) struct Source {
    input: Input,
    /// The result of SQLite's check.
    checked: Result<Findings, String>,
    /// Whether the file was built from SQL.
    is_dump: bool,
}

/// The database has tables, and may not be replaced.
#[derive(Debug)]
struct NotEmpty;

impl fmt::Display for NotEmpty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the database is not empty, and --replace was not given; nothing was loaded")
    }
}

impl Error for NotEmpty {}

impl Source {
    /// Checks an SQLite file, which may be gzipped.
    pub(crate) fn of_file(path: &Path) -> Result<Source> {
        Source::check(Input::unpack(path)?, false)
    }

    /// Like [`Source::of_file`], but also takes SQL.
    pub(crate) fn of_file_or_dump(path: &Path) -> Result<Source> {
        let input = Input::unpack(path)?;
        if is_database(&input.path)? {
            return Source::check(input, false);
        }
        let built = Scratch::create(u64::MAX)?.build("", std::fs::File::open(&input.path)?);
        built.map_err(|(Unbuilt::Invalid(why) | Unbuilt::NeedsLeader(why))| {
            let advice = if needs_extension(&why) {
                ": if the nodes have that extension, use `dq-server sql --bail --file FILE`"
            } else if why.ends_with("is not UTF-8") {
                ": if this is a dump of sqlite3, run `sqlite3 FILE < DUMP`, then `dq-server import FILE`; \
                 if all of it has another encoding, use `dq-server sql --bail --encoding NAME --file FILE`"
            } else {
                ""
            };
            format!("it is not a database, and does not load as SQL: {why}{advice}").into()
        })
    }

    fn check(mut input: Input, is_dump: bool) -> Result<Source> {
        let checked = input.open()?.check().map_err(|error| error.to_string());
        Ok(Source {
            input,
            checked,
            is_dump,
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
                "it fails SQLite's check, so its tables and indexes are rebuilt: {why}"
            )),
        }
    }

    /// Fails if the file cannot be loaded with these options, whatever the cluster holds.
    pub(crate) fn check_options(&self, options: Options) -> Result<()> {
        if let (true, Some(why)) = (options.replace, self.corruption()) {
            bail!("it is corrupt, and nothing was replaced: {why}: restore another backup");
        }
        if options.in_parts {
            self.open()?.tables()?;
        }
        Ok(())
    }

    fn open(&self) -> Result<SqliteFile> {
        SqliteFile::open(&Vfs::register()?, &self.input.path)
    }

    /// Loads the file into the database that a session has open. The caller closes the session afterwards, which rolls
    /// back what an error has left.
    ///
    /// # Errors
    /// A [`dq_client::Error`] if the transaction cannot begin. Any other error says whether anything may have been loaded.
    pub(crate) fn load(
        &self,
        session: &mut Session,
        options: Options,
        bar: &ProgressBar,
    ) -> Result<Counts> {
        self.check_options(options)?;
        let mut file = self.open()?;
        let image = self.image(&mut file, session, options);
        // Rebuilding would sort by SQLite's collation, and the application might then miss rows.
        if let (Err(why), true, false) = (&image, self.has_other_order(), options.in_parts) {
            bail!(
                "nothing was loaded, since an index in the application's own order would have to be rebuilt, which \
                 only `dq-server restore --in-parts` does: {why}"
            );
        }
        file.run("BEGIN")?;
        if image.is_err() {
            for pragma in by_sql::SETTINGS {
                session.execute(pragma, ())?;
            }
        }
        let left = if options.in_parts {
            "the rows loaded so far remain: try again with --replace"
        } else {
            "nothing was loaded"
        };
        write_lock::begin(session)?;
        if !options.replace && has_schema(session)? {
            return Err(NotEmpty.into());
        }
        let counts = match image {
            Ok((image, counts)) => {
                bar.set_position(counts.rows);
                let sent = image.send(session, bar);
                sent.map_err(|error| format!("{error}{}; {left}", hint(&*error)))?;
                counts
            }
            Err(why) => match by_sql::copy(&mut file, session, options, bar) {
                Ok(counts) => counts,
                Err(error) if needs_extension(&error.to_string()) => bail!(
                    "{error}; {left}: such a schema has to be copied page by page, which was not possible because {why}"
                ),
                Err(error) => bail!("{error}; {left}"),
            },
        };
        match session.execute_batch("COMMIT") {
            Ok(()) => Ok(counts),
            Err(error) if error.outcome() == Outcome::NotDone => {
                bail!("{error}{}; {left}", hint(&error))
            }
            Err(error) => bail!(
                "{error}; check whether the database has the file's tables: if so, the load is complete"
            ),
        }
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
    ) -> Result<(Image, Counts)> {
        if options.in_parts {
            bail!("of --in-parts");
        }
        // Copying corrupt pages would copy the corruption, whereas SQL rebuilds the indexes.
        if let Some(why) = self.corruption() {
            bail!("it is corrupt: {why}");
        }
        if !by_pages::are_supported(session) {
            bail!("the leader runs C dqlite or an earlier dq");
        }
        if self.is_dump && by_pages::are_forbidden(session) {
            bail!("that needs admin access");
        }
        if self.has_other_order() && file.texts("PRAGMA page_size")?[0][0] != PAGE_SIZE.to_string()
        {
            bail!(
                "its page size is not 4096: run `PRAGMA journal_mode=DELETE; PRAGMA page_size=4096; VACUUM` in its application"
            );
        }
        // If this fails for lack of space, SQL needs no temporary copy. Counting reads the whole file, for which other
        // writers need not wait.
        Ok((Image::of(file, &self.input.path)?, file.count()?))
    }
}

/// Runs SQL on a session's database, whole or not at all. Each call of `read` returns the SQL from its start.
///
/// # Errors
/// As for [`Source::load`].
pub(crate) fn run_sql<R: Read>(
    read: impl Fn() -> io::Result<R>,
    scratch: Scratch,
    session: &mut Session,
) -> Result<()> {
    // A corrupt database has no readable schema, but a script can still delete it.
    if has_schema(session).unwrap_or(true) {
        drop(scratch);
        return script::run(read()?, session);
    }
    let mut header = String::new();
    for name in ["auto_vacuum", "user_version", "application_id"] {
        let value: i64 = session.query_one(&format!("SELECT * FROM pragma_{name}"), ())?;
        if value != 0 {
            header += &format!("PRAGMA {name}={value};");
        }
    }
    let source = match scratch.build(&header, read()?) {
        Ok(source) => source,
        Err(Unbuilt::Invalid(why)) => bail!("{why}; nothing was loaded"),
        Err(Unbuilt::NeedsLeader(why)) => {
            return script::run(read()?, session).map_err(|error| {
                // The advice would be to do what has just failed.
                if error.to_string().ends_with(crate::sql::hint::WRITES_SCHEMA) {
                    return format!("{why}; nothing was loaded").into();
                }
                error
            });
        }
    };
    match source.load(session, Options::default(), &ProgressBar::hidden()) {
        // Another client has created a table meanwhile.
        Err(error) if error.is::<NotEmpty>() => {
            session.execute("ROLLBACK", ())?;
            session.execute("PRAGMA ignore_check_constraints=OFF", ())?;
            script::run(read()?, session)
        }
        loaded => loaded.map(drop),
    }
}

/// Returns whether a database has tables, views or other objects.
pub(crate) fn has_schema(session: &mut Session) -> dq_client::Result<bool> {
    Ok(session.query_one::<i64>("SELECT count(*) FROM sqlite_schema", ())? > 0)
}

/// Returns whether an error message is about one of the application's collations, functions or modules.
fn needs_extension(message: &str) -> bool {
    ["collation sequence", "function", "module", "tokenizer"]
        .iter()
        .any(|kind| message.contains(&format!("no such {kind}: ")))
        || message.contains("wrong number of arguments to function")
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
