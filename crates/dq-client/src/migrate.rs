//! Migrations: named SQL texts that are applied once per database, in order.
//!
//! The table `dq_migration` has the names and checksums of the applied migrations. Each migration and
//! its row in this table are written in one transaction, which takes the write lock first. So programs
//! that start at the same time apply each migration once, and one with an unknown outcome can be
//! retried: if its row exists, it has been applied.

mod plan;

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::pool::Pool;
use crate::retry::RetryPolicy;
use crate::session::Session;
use plan::Plan;

/// Number of attempts to get the write lock while other programs apply migrations, about one per
/// second.
const ATTEMPTS: u32 = 300;

/// Longest wait for the write lock: another program's migration may take far longer than other transactions.
const LOCKED_MAX: Duration = Duration::from_secs(300);

/// A named SQL text that changes a database once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// Name, unique among the migrations of a database.
    pub name: Cow<'static, str>,
    /// Any number of statements. They run in one transaction, which BEGIN and COMMIT may enclose.
    ///
    /// `PRAGMA foreign_keys = OFF` before the other statements holds for the whole migration; the foreign keys are then
    /// checked before it is committed. The same is done unasked for a migration that drops or renames a table and makes
    /// another one of that name, unless it begins with `PRAGMA foreign_keys = ON`. Statements that have no effect within a
    /// transaction are refused.
    pub sql: Cow<'static, str>,
}

impl Migration {
    /// Reads the files in `folder` whose names end in `.sql`. The migrations' names are without that ending.
    /// They are sorted by the number that a name begins with, then by name.
    ///
    /// # Errors
    /// The folder or a file cannot be read.
    pub fn read_dir(folder: impl AsRef<Path>) -> Result<Vec<Migration>> {
        let folder = folder.as_ref();
        let failed = |path: &Path, error| Error::io(&path.display().to_string(), error);
        let mut migrations = Vec::new();
        for entry in fs::read_dir(folder).map_err(|error| failed(folder, error))? {
            let path = entry.map_err(|error| failed(folder, error))?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            if let Some(name) = name.and_then(|name| name.strip_suffix(".sql")) {
                let sql = fs::read_to_string(&path).map_err(|error| failed(&path, error))?;
                migrations.push(Migration {
                    name: name.to_owned().into(),
                    sql: sql.into(),
                });
            }
        }
        migrations.sort_by(|a, b| order(&a.name).cmp(&order(&b.name)));
        Ok(migrations)
    }

    /// Returns the SHA-256 of the text in hexadecimal. `\r\n` counts as `\n`, since git may convert it.
    fn checksum(&self) -> String {
        let text = self.sql.replace("\r\n", "\n");
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        let bytes = digest.as_ref().iter();
        bytes.map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Returns the sort key of a migration: `2_b` comes before `10_a`.
fn order(name: &str) -> (u128, &str) {
    let digits = name.bytes().take_while(u8::is_ascii_digit).count();
    (name[..digits].parse().unwrap_or(0), name)
}

/// Embeds SQL files in the program, as an array of [`Migration`](crate::Migration)s in the given order.
/// The folder's path is relative to the crate's `Cargo.toml`; the files' names are given without `.sql`.
///
/// ```no_run
/// use dq_client::{Pool, migrations};
///
/// # fn example(pool: Pool) -> Result<(), Box<dyn std::error::Error>> {
/// pool.migrate(&migrations!("tests/migrations": "0001_note", "0002_tag"))?;
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! migrations {
    ($folder:literal: $($name:literal),+ $(,)?) => {
        [$($crate::Migration {
            name: ::std::borrow::Cow::Borrowed($name),
            sql: ::std::borrow::Cow::Borrowed(include_str!(concat!(
                env!("CARGO_MANIFEST_DIR"), "/", $folder, "/", $name, ".sql"
            ))),
        }),+]
    };
}

/// The error of [`Pool::migrate`]. Migrations applied before it stay applied.
#[derive(Debug)]
#[non_exhaustive]
pub enum MigrateError {
    /// The text of an applied migration has changed.
    Changed {
        /// Name of the migration.
        name: String,
    },
    /// The database has another migration in this place.
    OutOfOrder {
        /// Name of the program's migration.
        name: String,
        /// Name of the migration that was applied in its place.
        applied: String,
    },
    /// A migration failed, and was rolled back.
    Failed {
        /// Name of the migration.
        name: String,
        /// The cause.
        error: Error,
    },
    /// The list of applied migrations cannot be read.
    Unreadable(Error),
}

impl fmt::Display for MigrateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MigrateError::Changed { name } => write!(
                f,
                "migration {name} has changed since it was applied: restore its text, and make the \
                 change in a new migration"
            ),
            MigrateError::OutOfOrder { name, applied } => write!(
                f,
                "migration {name} comes too late: {applied} was applied in its place; give it a \
                 name after those that were applied"
            ),
            MigrateError::Failed { name, error } => write!(f, "migration {name}: {error}"),
            MigrateError::Unreadable(error) => write!(f, "table dq_migration: {error}"),
        }
    }
}

impl std::error::Error for MigrateError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            MigrateError::Failed { error, .. } | MigrateError::Unreadable(error) => Some(error),
            MigrateError::Changed { .. } | MigrateError::OutOfOrder { .. } => None,
        }
    }
}

impl Pool {
    /// Applies the migrations that the database does not have yet, in order, and returns their number.
    /// Several programs may do this at the same time.
    ///
    /// Each migration is a transaction of its own. If the database has more migrations than the program,
    /// applied by a later release, it is left unchanged.
    ///
    /// # Errors
    /// A migration failed, or the applied migrations differ from the program's.
    pub fn migrate(&self, migrations: &[Migration]) -> Result<usize, MigrateError> {
        let mut connection = self.get().map_err(MigrateError::Unreadable)?;
        let applied = applied(&mut connection).map_err(MigrateError::Unreadable)?;
        drop(connection);
        // Usually there is nothing to do, and no need to wait for the write lock.
        let first = migrations.len() - pending(migrations, &applied)?.len();
        let mut count = 0;
        for migration in &migrations[first..] {
            count += usize::from(self.apply(migrations, migration)?);
        }
        Ok(count)
    }

    /// Applies a migration, unless another program has applied it in the meantime. Returns whether it did.
    fn apply(&self, all: &[Migration], migration: &Migration) -> Result<bool, MigrateError> {
        let done = Plan::of(&migration.sql).and_then(|plan| self.carry_out(&plan, all, migration));
        done.unwrap_or_else(|error| {
            let name = migration.name.clone().into_owned();
            Err(MigrateError::Failed { name, error })
        })
    }

    fn carry_out(
        &self,
        plan: &Plan,
        all: &[Migration],
        migration: &Migration,
    ) -> Result<Result<bool, MigrateError>> {
        let checks = Cell::new(false);
        let prepare = |session: &mut Session| {
            // The migration's settings end with the connection, however the migration ends.
            session.make_private();
            checks.set(switches_off(session, &plan.before)?);
            Ok(())
        };
        let policy = RetryPolicy {
            locked_max: LOCKED_MAX,
            ..RetryPolicy::attempts(ATTEMPTS).idempotent()
        };
        self.transaction_after(policy, prepare, |tx| {
            let before = applied(tx)?;
            match pending(all, &before) {
                Ok([next, ..]) if next == migration => {}
                Ok(_) => return Ok(Ok(false)),
                Err(error) => return Ok(Err(error)),
            }
            if !plan.within.is_empty() {
                tx.execute_batch(&plan.within)?;
            }
            if applied(tx)? != before {
                let message = "it changes the table dq_migration, which lists the applied migrations: leave that alone";
                return Err(Error::new(ErrorKind::Sql, message));
            }
            if checks.get() {
                check_foreign_keys(tx)?;
            }
            tx.execute_batch(
                "CREATE TABLE IF NOT EXISTS dq_migration (number INTEGER PRIMARY KEY, \
                 name TEXT NOT NULL UNIQUE, checksum TEXT NOT NULL, \
                 applied TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP)",
            )?;
            let sql = "INSERT INTO dq_migration (name, checksum) VALUES (?, ?)";
            tx.execute(sql, (&migration.name, migration.checksum()))?;
            Ok(Ok(true))
        })
    }
}

/// Runs the settings of a migration. Returns whether they have switched off foreign keys.
fn switches_off(session: &mut Session, settings: &str) -> Result<bool> {
    if settings.is_empty() {
        return Ok(false);
    }
    let before: bool = session.query_one("PRAGMA foreign_keys", ())?;
    session.execute_batch(settings)?;
    let after: bool = session.query_one("PRAGMA foreign_keys", ())?;
    Ok(before && !after)
}

/// Returns an error if a row refers to one that does not exist.
fn check_foreign_keys(session: &mut Session) -> Result<()> {
    let sql = "SELECT \"table\", rowid, parent FROM pragma_foreign_key_check LIMIT 1";
    let Some((table, row, parent)) =
        session.query_optional::<(String, Option<i64>, String)>(sql, ())?
    else {
        return Ok(());
    };
    let row = row.map_or_else(|| "a row".to_owned(), |row| format!("row {row}"));
    let message = format!("{row} of table {table} refers to a row of {parent} that does not exist");
    Err(Error::new(ErrorKind::Constraint, message))
}

/// Returns the names and checksums of the applied migrations, in order.
fn applied(session: &mut Session) -> Result<Vec<(String, String)>> {
    let sql = "SELECT count(*) FROM sqlite_master WHERE type = 'table' AND name = 'dq_migration'";
    if session.query_one::<i64>(sql, ())? == 0 {
        return Ok(Vec::new());
    }
    let sql = "SELECT name, checksum FROM dq_migration ORDER BY number";
    session.query(sql, ())?.collect()
}

/// Returns the migrations that have not been applied yet.
fn pending<'m>(
    migrations: &'m [Migration],
    applied: &[(String, String)],
) -> Result<&'m [Migration], MigrateError> {
    for (migration, (name, checksum)) in migrations.iter().zip(applied) {
        if migration.name != *name {
            return Err(MigrateError::OutOfOrder {
                name: migration.name.clone().into_owned(),
                applied: name.clone(),
            });
        }
        if migration.checksum() != *checksum {
            let name = name.clone();
            return Err(MigrateError::Changed { name });
        }
    }
    Ok(migrations.get(applied.len()..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn migration(name: &'static str, sql: &'static str) -> Migration {
        Migration {
            name: name.into(),
            sql: sql.into(),
        }
    }

    fn row(migration: &Migration) -> (String, String) {
        (migration.name.clone().into_owned(), migration.checksum())
    }

    #[test]
    fn what_was_applied_has_to_be_what_the_program_begins_with() {
        let [a, b, c] = ["a", "b", "c"].map(|name| migration(name, "SELECT 1"));
        let all = [a.clone(), b.clone()];
        assert_eq!(pending(&all, &[]).expect("new"), all);
        assert_eq!(
            pending(&all, &[row(&a)]).expect("one is missing"),
            &all[1..]
        );
        let later = [row(&a), row(&b), row(&c)];
        assert_eq!(pending(&all, &later).expect("a later release"), []);
        let changed = migration("a", "SELECT 2");
        let error = pending(&all, &[row(&changed)]).expect_err("changed");
        assert!(matches!(error, MigrateError::Changed { name } if name == "a"));
        let error = pending(&all, &[row(&a), row(&c)]).expect_err("another one");
        assert!(
            matches!(error, MigrateError::OutOfOrder { name, applied } if name == "b" && applied == "c")
        );
    }

    #[test]
    fn line_ends_do_not_change_a_checksum() {
        let unix = migration("a", "SELECT\n1");
        assert_eq!(unix.checksum(), migration("a", "SELECT\r\n1").checksum());
        // The output of `printf 'SELECT\n1' | sha256sum`.
        let digits = "97c53097fe7bba2586fb4367e9604c98ce48c2ee3fa65e6e8c35fa406951b2af";
        assert_eq!(unix.checksum(), digits);
    }

    #[test]
    fn embedded_files_are_the_same_as_those_that_are_read() {
        let embedded = crate::migrations!("tests/migrations": "0001_note", "0002_tag");
        let read = Migration::read_dir("tests/migrations").expect("read");
        assert_eq!(read, embedded);
    }

    #[test]
    fn files_are_read_in_the_order_of_their_numbers() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["10_b.sql", "2_a.sql", "2_b.sql", "README.md"] {
            fs::write(dir.path().join(name), name).expect("written");
        }
        let migrations = Migration::read_dir(dir.path()).expect("read");
        let names: Vec<&str> = migrations
            .iter()
            .map(|migration| &*migration.name)
            .collect();
        assert_eq!(names, ["2_a", "2_b", "10_b"]);
        assert_eq!(migrations[2].sql, "10_b.sql");
        let error = Migration::read_dir(dir.path().join("absent")).expect_err("no folder");
        assert!(error.message().contains("absent"), "{error}");
    }
}
