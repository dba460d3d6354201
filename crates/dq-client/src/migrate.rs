//! Schema migrations: named SQL scripts that are applied in order, once per database.
//!
//! The `dq_migration` table records the name and checksum of each applied migration. A migration and its row are
//! written in one transaction, which takes the write lock first. Processes that start concurrently therefore apply each
//! migration exactly once, and a migration with an unknown outcome is safe to retry: if its row exists, it was applied.

mod foreign_keys;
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
use crate::sql::{Kind, Script, words};
use plan::Plan;

/// Attempts to take the write lock while another process is migrating, at about one per second.
const ATTEMPTS: u32 = 300;

/// The longest wait for the write lock. Another process's migration can take far longer than a normal transaction.
const LOCKED_MAX: Duration = Duration::from_secs(300);

/// Stands in place of a checksum until the next run records that of its own text.
const ANY_TEXT: &str = "accept";

/// A named SQL script that is applied to a database exactly once; see [`Pool::migrate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// The name, which must be unique among the database's migrations.
    pub name: Cow<'static, str>,
    /// The statements, which run in a single transaction. An enclosing BEGIN and COMMIT are allowed but not needed.
    ///
    /// A leading `PRAGMA foreign_keys = OFF` or `ON` applies to the whole migration. If it turns foreign keys off,
    /// `ON DELETE` and `ON UPDATE` actions do not run, and the constraints are checked before the commit. `DROP TABLE` runs
    /// none in either case, except on C dqlite. To delete the referring rows too, run `DELETE FROM` on the table first.
    ///
    /// Without that PRAGMA, foreign keys stay on unless the migration rebuilds a referenced table, that is, drops it
    /// and gives its name to a copy of its rows. If such a migration might also rely on a foreign key action, or on C dqlite it is
    /// unclear whether a `DROP TABLE` is meant to cascade, the migration is rejected before it runs and the error tells
    /// you which line to add. Adding it as the first line does not count as modifying an applied migration.
    ///
    /// As in SQLite, rebuilding a table drops its triggers and indexes, so create them again in the same migration.
    ///
    /// A migration is also rejected if it contains a statement that has no effect inside a transaction, or the "down"
    /// section of another tool's file format.
    pub sql: Cow<'static, str>,
}

impl Migration {
    /// Reads the `.sql` files in `dir`. Each migration is named after its file, without the extension.
    /// They are sorted by numeric prefix or by Flyway's version, as in `V1.2__name`, and then by name.
    ///
    /// Down migrations are skipped: `NAME.down.sql` as used by sqlx and golang-migrate, and the equivalents of similar
    /// tools.
    ///
    /// # Errors
    /// Fails if the directory or a file cannot be read, or if the migrations are in subdirectories, as with Diesel and
    /// Prisma. Also fails on a file with the extension in another letter case, such as `.SQL`, or whose name is not
    /// UTF-8.
    pub fn read_dir(dir: impl AsRef<Path>) -> Result<Vec<Migration>> {
        let dir = dir.as_ref();
        let failed = |path: &Path, error| Error::io(&path.display().to_string(), error);
        let mut migrations = Vec::new();
        let mut nested = None;
        for entry in fs::read_dir(dir).map_err(|error| failed(dir, error))? {
            let path = entry.map_err(|error| failed(dir, error))?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            if ["up.sql", "migration.sql"]
                .iter()
                .any(|file| path.join(file).exists())
            {
                nested = Some(path);
            } else if let Some(name) = name.and_then(|name| name.strip_suffix(".sql")) {
                let sql = fs::read_to_string(&path).map_err(|error| failed(&path, error))?;
                migrations.push(Migration {
                    name: name.to_owned().into(),
                    sql: sql.into(),
                });
            } else if path
                .extension()
                .is_some_and(|it| it.eq_ignore_ascii_case("sql"))
            {
                // Reading it could put it before migrations that have been applied without it.
                let message = format!(
                    "{}: a migration needs a UTF-8 name that ends in .sql, in lower case: rename the file, or move it \
                     out of the directory",
                    path.display()
                );
                return Err(Error::new(ErrorKind::Io, message));
            }
        }
        if let Some(path) = nested.filter(|_| migrations.is_empty()) {
            let message = format!(
                "{}: migrations in subdirectories are not read: make each one a file NAME.sql",
                path.display()
            );
            return Err(Error::new(ErrorKind::Io, message));
        }
        let all = migrations.clone();
        migrations.retain(|migration| !is_down_migration(&migration.name, &all));
        migrations.sort_by(|a, b| order(&a.name).cmp(&order(&b.name)));
        Ok(migrations)
    }

    fn checksum(&self) -> String {
        checksum(&self.sql)
    }

    /// Returns whether this migration matches the checksum recorded when it was applied. A leading
    /// `PRAGMA foreign_keys` line may have been added since, because other databases would reject the migration without
    /// it. For the same reason, its lines may have ended in carriage returns.
    fn has_checksum(&self, applied: &str) -> bool {
        let rest = self.sql.split_once('\n').filter(|(first, _)| {
            let words: Vec<String> = words(first).collect();
            words.len() == 5 && words[..2] == ["pragma", "foreign_keys"]
        });
        [&self.checksum(), ANY_TEXT].contains(&applied)
            || rest.is_some_and(|(_, rest)| checksum(rest) == applied)
            || self.had_carriage_returns(applied)
    }

    /// An editor may have ended the last line with a line feed even then.
    fn had_carriage_returns(&self, applied: &str) -> bool {
        let text = self.sql.replace("\r\n", "\n").replace('\n', "\r");
        let with_line_feed = text.strip_suffix('\r').map(|rest| format!("{rest}\n"));
        checksum(&text) == applied || with_line_feed.is_some_and(|it| checksum(&it) == applied)
    }
}

/// Returns the SHA-256 of a text in hexadecimal. `\r\n` counts as `\n`, since git may convert it.
fn checksum(sql: &str) -> String {
    let text = sql.replace("\r\n", "\n");
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let bytes = digest.as_ref().iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// Returns whether this name denotes a down migration under another tool's conventions.
fn is_down_migration(name: &str, others: &[Migration]) -> bool {
    let name = name.to_ascii_lowercase();
    let exists = |other: String| {
        others
            .iter()
            .any(|one| one.name.eq_ignore_ascii_case(&other))
    };
    // Flyway pairs its files by their version; the descriptions may differ.
    let has_version = |version: &str| {
        let prefix = format!("v{version}__");
        (others.iter()).any(|one| one.name.to_ascii_lowercase().starts_with(&prefix))
    };
    // sqlx and golang-migrate, Postgrator, yoyo.
    let mut parts = name.split('.').skip(1);
    parts.any(|part| matches!(part, "down" | "undo" | "rollback"))
        // `1_a_down` next to `1_a_up`; Flyway's `U1__a` next to `V1__b`.
        || name.strip_suffix("down").is_some_and(|stem| exists(format!("{stem}up")))
        || name.strip_prefix('u').and_then(|rest| rest.split_once("__")).is_some_and(|(version, _)| has_version(version))
}

/// Returns the sort key of a migration: `2_b` comes before `10_a`, and `V9__b` before `V10__a`.
fn order(name: &str) -> (u128, &str, Vec<u128>, &str) {
    let digits = name.bytes().take_while(u8::is_ascii_digit).count();
    match flyway_version(name) {
        Some(version) => (0, &name[..1], version, name),
        None => (name[..digits].parse().unwrap_or(0), name, Vec::new(), name),
    }
}

/// Returns the parts of the version in a name such as `V1.2__name`.
fn flyway_version(name: &str) -> Option<Vec<u128>> {
    let rest = name.strip_prefix(['V', 'v'])?;
    let version = rest.split_once("__").map_or(rest, |(version, _)| version);
    let parts = version
        .split(['.', '_'])
        .map_while(|part| part.parse().ok());
    Some(Vec::from_iter(parts)).filter(|parts| !parts.is_empty())
}

/// Embeds SQL files in the binary as an array of [`Migration`](crate::Migration)s, in the order given.
///
/// The directory is relative to the crate's `Cargo.toml`. Give the file names without `.sql`.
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
    ($dir:literal: $($name:literal),+ $(,)?) => {
        [$($crate::Migration {
            name: ::std::borrow::Cow::Borrowed($name),
            sql: ::std::borrow::Cow::Borrowed(include_str!(concat!(
                env!("CARGO_MANIFEST_DIR"), "/", $dir, "/", $name, ".sql"
            ))),
        }),+]
    };
}

/// An error from [`Pool::migrate`]. Migrations applied before the error remain applied.
#[derive(Debug)]
#[non_exhaustive]
pub enum MigrateError {
    /// A migration's SQL has changed since it was applied.
    Changed {
        /// Name of the migration.
        name: String,
    },
    /// The database has a different migration at this position in the sequence.
    OutOfOrder {
        /// Name of the migration that the application expected.
        name: String,
        /// Name of the migration that was applied instead.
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
                "migration {name} has changed since it was applied: restore its text, and make the change in a new migration. \
                 If the new text has the same result, accept it with: UPDATE dq_migration SET checksum = '{ANY_TEXT}' WHERE name = '{}'",
                name.replace('\'', "''")
            ),
            MigrateError::OutOfOrder { name, applied } => write!(
                f,
                "migration {name} is out of order: {applied} was applied in its place; rename it \
                 so that it comes after the applied migrations"
            ),
            MigrateError::Failed { name, error } => write!(f, "migration {name}: {error}"),
            MigrateError::Unreadable(error) => write!(f, "table dq_migration: {error}"),
        }
    }
}

/// Keeps the kind and the outcome of the cause. A list that does not match the database becomes [`ErrorKind::Sql`].
impl From<MigrateError> for Error {
    fn from(error: MigrateError) -> Error {
        match error {
            MigrateError::Failed { name, error } => error.during(&format!("migration {name}")),
            MigrateError::Unreadable(error) => error.during("table dq_migration"),
            mismatch => Error::new(ErrorKind::Sql, mismatch.to_string()),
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
    /// Applies the pending migrations in order, and returns how many it applied. It is safe for several processes to
    /// call this concurrently.
    ///
    /// Each migration runs in its own transaction. If the database has further migrations from a newer version of the
    /// application, it is left unchanged.
    ///
    /// A migration may take as long as it needs: the [request timeout](crate::Config::request_timeout) does not apply.
    /// If the leader changes meanwhile, it starts again on the new one.
    ///
    /// # Errors
    /// Fails if a migration fails, or the applied migrations do not match `migrations`.
    pub fn migrate(&self, migrations: &[Migration]) -> Result<usize, MigrateError> {
        let policy = RetryPolicy::default().idempotent();
        let applied = self.retry(policy, |session| Ok(applied(session)?));
        let applied = applied.map_err(MigrateError::Unreadable)?;
        let begun = in_begun_order(migrations, &applied);
        let migrations = begun.as_deref().unwrap_or(migrations);
        // Usually there is nothing to do, and no need to wait for the write lock.
        let first = migrations.len() - pending(migrations, &applied)?.len();
        for migration in &migrations[..first] {
            if (applied.iter())
                .any(|(name, checksum)| checksum == ANY_TEXT && *name == migration.name)
            {
                let sql = "UPDATE dq_migration SET checksum = ? WHERE name = ? AND checksum = ?";
                let values = (migration.checksum(), &migration.name, ANY_TEXT);
                self.execute(sql, values)
                    .map_err(MigrateError::Unreadable)?;
            }
        }
        let mut count = 0;
        for migration in &migrations[first..] {
            count += usize::from(self.apply(migrations, migration)?);
        }
        Ok(count)
    }

    /// Applies a migration unless another process got there first. Returns whether this call applied it.
    fn apply(&self, all: &[Migration], migration: &Migration) -> Result<bool, MigrateError> {
        if Script::new(&migration.sql).statements().is_empty() {
            log::warn!(
                "migration {} has no statement: it is recorded as applied, and cannot be edited afterwards",
                migration.name
            );
        }
        let done = Plan::of(&migration.sql).and_then(|plan| self.apply_plan(&plan, all, migration));
        done.unwrap_or_else(|error| {
            let name = migration.name.clone().into_owned();
            Err(MigrateError::Failed { name, error })
        })
    }

    fn apply_plan(
        &self,
        plan: &Plan,
        all: &[Migration],
        migration: &Migration,
    ) -> Result<Result<bool, MigrateError>> {
        let checks = Cell::new(false);
        let prepare = |session: &mut Session| {
            // Never reuse the connection, so that the migration's PRAGMAs cannot leak to other users.
            session.prevent_reuse();
            // The watchdog and TCP keepalives still end the wait for a leader that is gone.
            session.conn().set_timeout(None)?;
            session.conn().limit_lock_waits();
            let is_this = |(name, _): &(String, String)| *name == migration.name;
            match configure_session(session, plan, &migration.sql) {
                Ok(is_off) => checks.set(is_off),
                // Another process has just applied it, changing the schema that we checked it against.
                Err(_) if !session.is_closed() && applied(session)?.iter().any(is_this) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        };
        let policy = RetryPolicy {
            locked_max: LOCKED_MAX,
            ..RetryPolicy::attempts(ATTEMPTS).idempotent()
        };
        self.transaction_after(policy, prepare, |tx| {
            let before = applied(tx)?;
            let later = match pending(all, &before) {
                Ok([next, later @ ..]) if next == migration => later,
                Ok(_) => return Ok(Ok(false)),
                Err(error) => return Ok(Err(error)),
            };
            execute(tx, &plan.within)?;
            if applied(tx)? != before {
                let message = "it changes the table dq_migration, which records the applied migrations: remove those statements";
                return Err(Error::new(ErrorKind::Sql, message));
            }
            if checks.get() {
                check_foreign_keys(tx)?;
                foreign_keys::check_renamed_parents(tx, &migration.sql, later)?;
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

/// Executes a migration's statements, and discards the rows of its queries.
fn execute(session: &mut Session, sql: &str) -> Result<()> {
    let script = Script::new(sql);
    let statements = script.statements();
    for group in statements.chunk_by(|a, b| a.kind != Kind::Select && b.kind != Kind::Select) {
        if group[0].kind == Kind::Select {
            session.query(group[0].text, ())?.each(|_| Ok(()))?;
        } else {
            let mut sql = String::new();
            group.iter().for_each(|one| plan::append(&mut sql, one));
            session.execute_batch(&sql)?;
        }
    }
    Ok(())
}

/// Executes the migration's leading PRAGMAs, and turns foreign keys off for a rebuild. Returns whether they were turned
/// off.
fn configure_session(session: &mut Session, plan: &Plan, sql: &str) -> Result<bool> {
    let before: bool = session.query_one("PRAGMA foreign_keys", ())?;
    if !plan.before.is_empty() {
        session.execute_batch(&plan.before)?;
    }
    if before && !plan.sets_foreign_keys && foreign_keys::must_be_off(session, sql)? {
        session.execute_batch("PRAGMA foreign_keys = OFF")?;
    }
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

/// Returns Flyway's files in the order of their names, if dq 0.11 has applied some of them so, and they fit no other order.
fn in_begun_order(
    migrations: &[Migration],
    applied: &[(String, String)],
) -> Option<Vec<Migration>> {
    pending(migrations, applied).err()?;
    migrations
        .is_sorted_by_key(|it| order(&it.name))
        .then_some(())?;
    let mut by_name = migrations.to_vec();
    by_name.sort_by(|a, b| (order(&a.name).0, &a.name).cmp(&(order(&b.name).0, &b.name)));
    pending(&by_name, applied).is_ok().then_some(by_name)
}

/// Returns the migrations that have not been applied yet.
fn pending<'m>(
    migrations: &'m [Migration],
    applied: &[(String, String)],
) -> Result<&'m [Migration], MigrateError> {
    // Earlier releases also applied and recorded down migrations.
    let is_listed = |name: &str| migrations.iter().any(|migration| migration.name == name);
    let mut applied: Vec<_> = (applied.iter())
        .filter(|(name, _)| !is_down_migration(name, migrations) || is_listed(name))
        .collect();
    // They also applied Flyway's files in the order of their names.
    if (migrations.iter().zip(&applied))
        .any(|(migration, (name, _))| migration.name != *name && flyway_version(name).is_some())
        && migrations.is_sorted_by(|a, b| order(&a.name) <= order(&b.name))
    {
        applied.sort_by(|a, b| order(&a.0).cmp(&order(&b.0)));
    }
    for (migration, (name, checksum)) in migrations.iter().zip(&applied) {
        if migration.name != *name {
            return Err(MigrateError::OutOfOrder {
                name: migration.name.clone().into_owned(),
                applied: name.clone(),
            });
        }
        if !migration.has_checksum(checksum) {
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
    fn applied_migrations_must_match_in_order() {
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
    fn added_foreign_keys_line_is_not_a_change() {
        let applied = [row(&migration("a", "DROP TABLE t"))];
        let added = [migration("a", "PRAGMA foreign_keys = OFF;\r\nDROP TABLE t")];
        assert_eq!(pending(&added, &applied).expect("the same"), []);
        let more = "PRAGMA foreign_keys = OFF; DROP TABLE u;\nDROP TABLE t";
        pending(&[migration("a", more)], &applied).expect_err("changed");
    }

    #[test]
    fn down_files_are_skipped() {
        let dir = tempfile::tempdir().expect("a directory");
        let up = ["1_a.up", "2_b_up", "3_mark_down", "4.do.c", "V5__d"];
        let down = ["1_a.down", "2_b_down", "4.undo.c", "U5__undo_d"];
        for name in up.iter().chain(&down) {
            fs::write(dir.path().join(format!("{name}.sql")), name).expect("written");
        }
        let read = Migration::read_dir(dir.path()).expect("read");
        let mut names: Vec<&str> = read.iter().map(|one| &*one.name).collect();
        names.sort_unstable();
        assert_eq!(names, up);

        // An earlier release has applied one.
        let all = [migration("1.up", ""), migration("2.up", "")];
        let applied = [row(&migration("1.down", "")), row(&all[0])];
        assert_eq!(pending(&all, &applied).expect("it fits"), &all[1..]);
    }

    #[test]
    fn subdirectories_of_other_tools_are_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("1_a")).expect("created");
        fs::write(dir.path().join("1_a/up.sql"), "").expect("written");
        let error = Migration::read_dir(dir.path()).expect_err("nothing to read");
        assert!(error.message().contains("subdirectories"), "{error}");
    }

    #[test]
    fn file_that_would_be_skipped_is_refused() {
        use std::os::unix::ffi::OsStrExt;

        for name in [&b"2_b.SQL"[..], b"2_b.Sql", b"2_b\xe4.sql"] {
            let dir = tempfile::tempdir().expect("a directory");
            for name in [b"1_a.sql", name, b"3_c.sql"] {
                let path = dir.path().join(std::ffi::OsStr::from_bytes(name));
                fs::write(path, "SELECT 1").expect("written");
            }
            let error = Migration::read_dir(dir.path()).expect_err("one would be missing");
            let message = error.message();
            assert!(
                message.contains("2_b") && message.contains("lower case"),
                "{error}"
            );
        }
    }

    #[test]
    fn flyway_versions_sort_numerically_and_an_earlier_order_is_accepted() {
        let names = ["V1__a", "V1.1__b", "V1_2__c", "V2__d", "V10__e", "V11__f"];
        assert!(names.is_sorted_by(|a, b| order(a) < order(b)));
        let all = names.map(|name| migration(name, "SELECT 1"));
        let mut applied = Vec::from_iter(all[..5].iter().map(row));
        applied.sort();
        assert_eq!(pending(&all, &applied).expect("the same ones"), &all[5..]);
        let begun = in_begun_order(&all, &applied[..2]).expect("V1.1 and V10 were applied");
        assert_eq!(pending(&begun, &applied[..2]).expect("it goes on").len(), 4);
        assert_eq!(in_begun_order(&all, &[row(&all[0]), row(&all[3])]), None);
        applied.retain(|(name, _)| name != "V2__d");
        pending(&all, &applied).expect_err("one was left out");
    }

    #[test]
    fn comment_that_ends_in_a_carriage_return_is_refused_and_can_be_converted() {
        let old = migration("a", "SELECT 1;\r-- next\rSELECT 2;\r");
        let error = Plan::of(&old.sql).expect_err("half of it is hidden");
        assert!(error.message().contains("lack those statements"), "{error}");
        for sql in [
            "SELECT 1;\n-- next\nSELECT 2;\n",
            "SELECT 1;\r\n-- next\r\nSELECT 2;\r\n",
        ] {
            Plan::of(sql).expect("converted");
            assert_eq!(
                pending(&[migration("a", sql)], &[row(&old)]).expect("the same"),
                []
            );
        }
        let mixed = migration("a", "SELECT 1;\rSELECT 2;\n");
        pending(&[migration("a", "SELECT 1;\nSELECT 2;\n")], &[row(&mixed)]).expect("the same");
        Plan::of("SELECT '--\r';\rSELECT 2; -- last\r").expect("nothing is hidden");
    }

    #[test]
    fn checksum_ignores_crlf() {
        let unix = migration("a", "SELECT\n1");
        assert_eq!(unix.checksum(), migration("a", "SELECT\r\n1").checksum());
        // The output of `printf 'SELECT\n1' | sha256sum`.
        let digits = "97c53097fe7bba2586fb4367e9604c98ce48c2ee3fa65e6e8c35fa406951b2af";
        assert_eq!(unix.checksum(), digits);
    }

    #[test]
    fn embedded_migrations_match_read_dir() {
        let embedded = crate::migrations!("tests/migrations": "0001_note", "0002_tag");
        let read = Migration::read_dir("tests/migrations").expect("read");
        assert_eq!(read, embedded);
    }

    #[test]
    fn read_dir_sorts_numerically() {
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
        let error = Migration::read_dir(dir.path().join("absent")).expect_err("no such directory");
        assert!(error.message().contains("absent"), "{error}");
    }
}
