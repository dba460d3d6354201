//! `dq-server restore` and `import`: load SQLite files into databases of a running cluster.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use dq_vfs::Vfs;

use super::by_sql::Options;
use super::continuous::history::History;
use super::continuous::replay::replay;
use super::continuous::time::Time;
use super::scheduled::target::{self, Entry, State};
use super::sqlite_file::{Counts, DoubtfulIndex, SqliteFile};
use super::stored::{Fetched, Stored, quoted};
use super::write::{StagingDir, at, is_unfinished};
use super::{by_sql, check_new_path, file_names, is_user_data, list, printable, temporary};
use crate::connect::Target;
use crate::{Result, gzip, progress};

/// Request timeout. Committing a large database takes a while.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(600);

/// The first bytes of a database file.
const MAGIC: &[u8] = b"SQLite format 3\0";

/// Maximum length in bytes of a path that SQLite can open.
const PATH_MAX: usize = 511;

/// Files, with the names of their databases, which need not be UTF-8.
pub(super) type Files = Vec<(Vec<u8>, PathBuf)>;

#[derive(Debug, Args)]
#[command(mut_arg("server", |server| server.required(false).required_unless_present("to")))]
pub(crate) struct Restore {
    #[command(flatten)]
    target: Target,
    /// Name of a database; can be repeated. Default: every file in the backup, under its own name.
    #[arg(long, value_name = "NAME")]
    database: Vec<String>,
    /// Restore the one --database under this name, and leave the original as it is.
    #[arg(long = "as", value_name = "NAME", requires = "database", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    new_name: Option<String>,
    /// Write SQLite files into this new directory, instead of loading them into a cluster.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["server", "replace", "in_parts"])]
    to: Option<PathBuf>,
    /// Replace the contents of the databases. Without this option, they must have no tables.
    #[arg(long)]
    replace: bool,
    /// Use several transactions per database, so that it can exceed 256 MiB even if a member runs C dqlite. Clients see
    /// incomplete data meanwhile, and an error leaves the database partly loaded.
    #[arg(long)]
    in_parts: bool,
    /// Check only the structure of the files, and copy their indexes as they are. This is for applications that redefine a
    /// built-in function or collation, such as lower or NOCASE.
    #[arg(long, conflicts_with = "in_parts")]
    trust_indexes: bool,
    /// Restore the newest good scheduled backup, and any changes that were backed up after it. PATH is then the value of --backup-to.
    #[arg(long)]
    latest: bool,
    /// Restore the data as it was at this time, such as 2026-12-29T14:03:07Z or '10m ago'. PATH is then the value of
    /// --backup-to, and the nodes must have run with --backup-changes-every.
    #[arg(long, value_name = "TIME", conflicts_with = "latest", value_parser = Time::parse)]
    at: Option<Time>,
    /// Backup directory, backup in S3 (s3://BUCKET/PREFIX/NAME), or SQLite file. Nothing may write to it meanwhile.
    path: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    #[command(flatten)]
    target: Target,
    /// Name of the database. It must have no tables.
    #[arg(long)]
    database: String,
    /// File to load. Nothing may write to it meanwhile.
    file: PathBuf,
}

impl Restore {
    pub(crate) fn run(&self) -> Result<()> {
        temporary::delete_on_signal()?;
        let vfs = Vfs::register()?;
        // The path may be a symbolic link or `.`.
        let real = self.path.canonicalize();
        let is_unfinished =
            is_unfinished(&self.path) || real.is_ok_and(|path| is_unfinished(&path));
        // A single file may just be named after a database that ends in this suffix.
        if is_unfinished && (self.database.is_empty() || self.path.is_dir()) {
            let path = self.path.display();
            bail!("{path}: this backup was interrupted, and is not complete: restore another one");
        }
        if self.new_name.is_some() && self.database.len() > 1 {
            bail!("--as renames one database: give --database only once");
        }
        if let Some(directory) = &self.to {
            check_new_path(directory)?;
        }
        let (mut fetched, reached) = if self.latest || self.at.is_some() {
            self.fetch_scheduled()?
        } else {
            (self.fetch()?, None)
        };
        if reached.is_some() || self.to.is_some() {
            self.check(&vfs, &fetched.files)?;
        }
        if let (Some(new_name), [(name, _)]) = (&self.new_name, &mut fetched.files[..]) {
            *name = new_name.clone().into_bytes();
        }
        let options = Options {
            replace: self.replace,
            in_parts: self.in_parts,
            trust_indexes: self.trust_indexes,
            is_checked: reached.is_some(),
        };
        match &self.to {
            Some(directory) => write_directory(&fetched, directory)?,
            None => restore(&vfs, &self.target, fetched.files.clone(), options)?,
        }
        if let Some(time) = reached {
            writeln!(io::stdout(), "restored to {time}")?;
        }
        Ok(())
    }

    /// Returns the databases of the one backup or file that the path names.
    fn fetch(&self) -> Result<Fetched> {
        let text = self.path.to_string_lossy();
        if text.starts_with("s3://") {
            return Stored::at_url(&text)?.fetch(&self.database);
        }
        if self.path.is_dir() {
            return Stored::Directory(self.path.clone()).fetch(&self.database);
        }
        check_is_file(&self.path)?;
        if self.to.is_some() {
            bail!("{text} is a file already: --to needs a backup");
        }
        Ok(Fetched {
            files: vec![(self.name_of_file()?, self.path.clone())],
            temporary: None,
        })
    }

    /// Returns the databases for `--latest` or `--at`, and their time if the backup is continuous.
    fn fetch_scheduled(&self) -> Result<(Fetched, Option<Time>)> {
        let text = self.path.to_string_lossy();
        // A backup's name selects its stream, for a time that two clocks have shown.
        let parts = text.trim_end_matches('/').rsplit_once('/');
        let named = parts.and_then(|(location, name)| Some((location, Entry::parse(name)?)));
        let named = named.filter(|_| self.at.is_some());
        let location = named.map_or(&*text, |(location, _)| location);
        let target = list::open(&target::parse(location)?)?;
        let mut entries = list::entries(&target)?;
        entries.retain(|entry| named.is_none_or(|(_, first)| entry.time >= first.time));
        let history = History::read(&target, &entries)?;
        let end = match self.at {
            Some(time) => Some(history.at(time)?),
            None => history.latest()?,
        };
        if let Some(end) = end {
            if let Some(entry) = entries
                .last()
                .filter(|it| self.latest && it.state == State::Unfinished)
            {
                log::warn!("skipping {}, which is not complete", entry.name());
            }
            return Ok((replay(history, end, &self.database)?, Some(end.time)));
        }
        let backup = list::latest(&target, &entries)?;
        writeln!(io::stderr(), "restoring {backup}")?;
        Ok((backup.fetch(&self.database)?, None))
    }

    /// Runs SQLite's check on all files, before any of them is used.
    fn check(&self, vfs: &Arc<Vfs>, files: &Files) -> Result<()> {
        for (name, path) in files {
            let name = quoted(name);
            let _spinner = progress::spinner(&format!("checking {name}"));
            let checked = SqliteFile::open(vfs, path).and_then(|mut file| {
                if self.trust_indexes {
                    file.check_structure_only()
                } else {
                    file.check().map(drop)
                }
            });
            if let Err(error) = checked {
                bail!(
                    "database {name} is corrupt, so nothing was restored: {error}: restore an earlier time, or select \
                     the other databases with --database"
                );
            }
        }
        Ok(())
    }

    fn name_of_file(&self) -> Result<Vec<u8>> {
        match &self.database[..] {
            [name] => Ok(name.clone().into_bytes()),
            [] => {
                let name = file_name(&self.path)?;
                let plain = name
                    .strip_suffix(".gz")
                    .filter(|_| gzip::is_gzip(&self.path));
                Ok(file_names::database(plain.unwrap_or(name)))
            }
            _ => Err(format!(
                "{} is a single file: give --database only once",
                self.path.display()
            )
            .into()),
        }
    }
}

impl Import {
    pub(crate) fn run(&self) -> Result<()> {
        temporary::delete_on_signal()?;
        check_is_file(&self.file)?;
        let files = vec![(self.database.clone().into_bytes(), self.file.clone())];
        restore(&Vfs::register()?, &self.target, files, Options::default())
    }
}

/// Puts the files into a new directory, which is then a backup like any other.
fn write_directory(fetched: &Fetched, path: &Path) -> Result<()> {
    let (mut directory, mut lines) = (StagingDir::create(path)?, String::new());
    for (name, file) in &fetched.files {
        let text = printable(&String::from_utf8_lossy(name));
        let _spinner = progress::spinner(&format!("writing {text}"));
        let bytes = directory.add(name, |to| fetched.move_out(file, to))?;
        lines += &format!("{text}: {bytes} bytes\n");
    }
    directory.write_manifest()?;
    directory.finish(path)?;
    Ok(io::stdout().write_all(lines.as_bytes())?)
}

/// Returns whether a database has tables or other objects.
#[cfg(target_os = "linux")]
pub(crate) fn has_schema(target: &Target, database: &str) -> Result<bool> {
    let pool = target.leader_config()?.connect(target.store(), database)?;
    Ok(by_sql::size_of_schema(&mut *pool.get()?)? > 0)
}

/// Loads a file into a database that has no schema, and prints nothing on standard output.
#[cfg(target_os = "linux")]
pub(crate) fn load_new(
    vfs: &Arc<Vfs>,
    target: &Target,
    path: &Path,
    database: &str,
) -> Result<Counts> {
    open(vfs, path, Options::default())?;
    let config = target
        .leader_config()?
        .request_timeout(Some(COMMIT_TIMEOUT));
    let mut session = config.connect(target.store(), database)?.get()?;
    let (mut file, bar) = (SqliteFile::open(vfs, path)?, progress::rows(database));
    let loaded = by_sql::load(&mut file, path, &mut session, Options::default(), &bar);
    bar.finish_and_clear();
    loaded
}

/// Explains why a file cannot be read. SQLite would only say that it is unable to open it.
fn check_is_file(path: &Path) -> Result<()> {
    let name = path.display();
    match File::open(path) {
        Ok(_) if path.is_dir() => {
            bail!(
                "{name} is a directory: give an SQLite file, or load a whole backup with `dq-server restore`"
            )
        }
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("{name} does not exist: check the path, and that its disk is mounted")
        }
        Err(error) => bail!("cannot read {name}: {error}: check the path and its permissions"),
    }
}

pub(super) fn file_name(path: &Path) -> Result<&str> {
    let name = path.file_name().and_then(|name| name.to_str());
    name.ok_or_else(|| {
        format!(
            "{}: its name is not valid UTF-8: use --database",
            path.display()
        )
        .into()
    })
}

/// Returns whether a file starts with SQLite's magic string.
pub(crate) fn is_database(path: &Path) -> Result<bool> {
    let mut begin = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAGIC.len() as u64).read_to_end(&mut begin))
        .map_err(|error| at(path, &error))?;
    Ok(begin == MAGIC)
}

/// Loads files into databases, after checking that every file is readable and every database may be overwritten. A
/// failure in one database does not stop the others.
fn restore(vfs: &Arc<Vfs>, target: &Target, mut files: Files, options: Options) -> Result<()> {
    let config = target
        .leader_config()?
        .request_timeout(Some(COMMIT_TIMEOUT));
    let connect = |name: &[u8]| config.clone().connect_named(target.store(), name);
    for (name, _) in files.extract_if(.., |(name, _)| !is_user_data(name)) {
        log::warn!("skipping {}: leases are never restored", quoted(&name));
    }
    let given: Vec<PathBuf> = files.iter().map(|(_, path)| path.clone()).collect();
    let _copies = make_openable(&mut files)?;
    for ((name, path), given) in files.iter().zip(&given) {
        let text = String::from_utf8_lossy(name);
        open(vfs, path, options)
            .map_err(|error| format!("{}: {error} (database {text:?})", given.display()))?;
        if !options.replace && by_sql::size_of_schema(&mut *connect(name)?.get()?)? > 0 {
            bail!("database {text:?} is not empty: `restore --replace` replaces its content");
        }
    }
    let mut failed = Vec::new();
    for ((name, path), given) in files.iter().zip(&given) {
        let text = String::from_utf8_lossy(name);
        let bar = progress::rows(&text);
        let loaded = SqliteFile::open(vfs, path).and_then(|mut file| {
            by_sql::load(&mut file, path, &mut *connect(name)?.get()?, options, &bar)
        });
        bar.finish_and_clear();
        match loaded {
            Ok(Counts { tables, rows }) => {
                writeln!(io::stdout(), "{text}: {tables} tables, {rows} rows")?;
            }
            Err(error) => {
                let path = given.display();
                failed.push(format!("{path} into database {text:?}: {error}"));
            }
        }
    }
    match &failed[..] {
        [] => Ok(()),
        [error] => Err(error.as_str().into()),
        errors => {
            let (count, all, errors) = (errors.len(), files.len(), errors.join("\n"));
            bail!("{count} of {all} databases were not restored:\n{errors}")
        }
    }
}

/// Replaces files that are gzipped, or whose paths are too long for SQLite, with files in a temporary directory, which
/// lives as long as the result.
fn make_openable(files: &mut [(Vec<u8>, PathBuf)]) -> Result<Option<StagingDir>> {
    let mut copies = None;
    for (index, (_, path)) in files.iter_mut().enumerate() {
        let full = path.canonicalize();
        let is_gzip = gzip::is_gzip(path);
        if !is_gzip && full.is_ok_and(|path| path.as_os_str().len() <= PATH_MAX) || !path.exists() {
            continue;
        }
        let directory = match &copies {
            Some(directory) => directory,
            None => copies.insert(temporary::directory("input")?),
        };
        let copy = directory.path().join(index.to_string());
        let made = if is_gzip {
            gzip::decompress(path, &copy, u64::MAX).map(drop)
        } else {
            fs::hard_link(&*path, &copy).or_else(|_| fs::copy(&*path, &copy).map(drop))
        };
        made.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => at(path, &error),
            _ => at(&copy, &error),
        })?;
        *path = copy;
    }
    Ok(copies)
}

/// Checks that a file can be restored.
fn open(vfs: &Arc<Vfs>, path: &Path, options: Options) -> Result<()> {
    // SQLite treats an empty file as an empty database. No backup contains one, but copying to a full disk produces
    // them.
    if path.metadata().is_ok_and(|file| file.len() == 0) {
        bail!("the file is empty: this copy is not complete");
    }
    if matches!(is_database(path), Ok(false)) {
        bail!(
            "file is not a database: if it is an SQL dump, run it with `dq-server sql --bail --file FILE`, uncompressed"
        );
    }
    let mut file = SqliteFile::open(vfs, path)?;
    if options.in_parts {
        file.tables()?;
    } else {
        file.run("SELECT count(*) FROM sqlite_schema")?;
    }
    if options.is_checked {
        return Ok(());
    }
    if options.trust_indexes {
        let checked = file.check_structure_only();
        checked.map_err(|error| format!("it is corrupt: {error}: restore another backup"))?;
    } else if options.replace {
        // Never replace existing tables with those of a corrupt file.
        file.check().map_err(|error| {
            let advice = if error.is::<DoubtfulIndex>() {
                "; if not,"
            } else {
                ":"
            };
            format!(
                "it is corrupt, and nothing was replaced: {error}{advice} restore another backup"
            )
        })?;
    }
    Ok(())
}
