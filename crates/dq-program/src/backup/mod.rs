//! `dq-server backup` and `export`: write databases as SQLite files, from a running cluster or a stopped node.

mod by_pages;
pub(crate) mod by_sql;
pub(crate) mod dump;
mod file_names;
pub(crate) mod list;
mod manifest;
pub(crate) mod restore;
pub(crate) mod scheduled;
pub(crate) mod sqlite_file;
mod stored;
mod temporary;
pub(crate) mod write;

use std::error::Error;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use dq_client::{Cluster, ErrorKind, MemStore};
use dq_server::internals::offline::{self, Contents};
use dq_server::internals::page_memory;
use dq_server::internals::snapshot;
use dq_vfs::{Version, Vfs};

use self::write::{StagingDir, Written, at, is_unfinished, parent, write_file};
use crate::cmd::recover::locked;
use crate::connect::{LEADER_TIMEOUT, Tls};
use crate::{Result, progress};

/// The error code for a database that does not exist.
const NOT_FOUND: i32 = 1002;

/// The cluster or directory that databases are read from.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Comma-separated members of a running cluster. One voter that responds is enough.
    #[arg(
        long,
        value_delimiter = ',',
        required_unless_present = "dir",
        conflicts_with = "dir",
        value_name = "HOST:PORT"
    )]
    server: Vec<String>,
    /// Data directory of a stopped node.
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    tls: Tls,
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    #[command(flatten)]
    source: Source,
    /// Name of a database; can be repeated. Default: all databases.
    #[arg(long, value_name = "NAME")]
    database: Vec<String>,
    /// Directory to create, with one file per database. With a single --database, the file itself. It must not exist.
    path: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Export {
    #[command(flatten)]
    source: Source,
    /// Name of the database.
    #[arg(long)]
    database: String,
    /// File to write. It must not exist.
    #[arg(long)]
    out: PathBuf,
}

impl Backup {
    pub(crate) fn run(&self) -> Result<()> {
        let vfs = Vfs::register()?;
        check_new_path(&self.path)?;
        if self.database.len() != 1 && is_unfinished(&self.path) {
            let path = self.path.display();
            bail!("{path}: this suffix marks an interrupted backup: choose another name");
        }
        let source = self.source.open(&vfs, &self.path)?;
        let (corrupt, unread) = match &self.database[..] {
            [name] => {
                let version = source.required(name)?;
                let bar = progress::bytes(name);
                let written = write_file(&vfs, &version, &self.path, &bar)?;
                bar.finish_and_clear();
                (usize::from(!report(name, &written)?), Vec::new())
            }
            names => self.write_directory(&vfs, &source, names)?,
        };
        let path = self.path.display();
        if !unread.is_empty() {
            let unread = unread.join(", ");
            bail!(
                "{path}: written, but without {unread}: for a complete backup, stop a node and give its directory as --dir"
            );
        }
        match (corrupt, source.missing()) {
            (0, None) => Ok(()),
            (0, Some(missing)) => {
                bail!("{path}: written, but {missing}: back up another node, if there is one")
            }
            (count, _) => bail!(
                "{path}: {count} corrupt, and written as found: `sqlite3 FILE .dump` prints what can be read"
            ),
        }
    }

    /// Writes the named databases, or all of them. Returns how many are corrupt, and those that the leader refused to
    /// send.
    fn write_directory(
        &self,
        vfs: &Arc<Vfs>,
        source: &Opened,
        names: &[String],
    ) -> Result<(usize, Vec<String>)> {
        let listed = match names {
            [] => source.names()?,
            names => names.iter().map(|name| name.clone().into_bytes()).collect(),
        };
        let mut directory = StagingDir::create(&self.path)?;
        let (mut written, mut corrupt, mut unread) = (0, 0, Vec::new());
        for name in &listed {
            let text = String::from_utf8_lossy(name);
            let version = match source.version(name) {
                Ok(Some(version)) => version,
                Err(error) if is_refusal(&*error) => {
                    unread.push(format!("{text:?} ({error})"));
                    directory.record_missing(name);
                    continue;
                }
                Err(error) => return Err(error),
                Ok(None) if !names.is_empty() => return Err(source.without(&text).into()),
                Ok(None) => {
                    writeln!(io::stdout(), "{text}: deleted during the backup")?;
                    continue;
                }
            };
            let bar = progress::bytes(&text);
            let file = directory.write(vfs, name, &version, &bar)?;
            bar.finish_and_clear();
            written += 1;
            corrupt += usize::from(!report(&text, &file)?);
        }
        match (written, &unread[..]) {
            (0, []) => bail!("there are no databases"),
            (0, unread) => bail!("cannot read {}", unread.join(", ")),
            _ => {
                directory.write_manifest()?;
                directory.finish(&self.path)?;
            }
        }
        Ok((corrupt, unread))
    }
}

impl Export {
    /// Like a backup of one database, except that corruption is not a failure: a repair needs the file as it is.
    pub(crate) fn run(&self) -> Result<()> {
        check_new_path(&self.out)?;
        let vfs = Vfs::register()?;
        let source = self.source.open(&vfs, &self.out)?;
        let version = source.required(&self.database)?;
        let bar = progress::bytes(&self.database);
        let written = write_file(&vfs, &version, &self.out, &bar)?;
        bar.finish_and_clear();
        if let Some(missing) = source.missing() {
            writeln!(io::stderr(), "warning: {missing}")?;
        }
        report(&self.database, &written).map(|_| ())
    }
}

impl Source {
    /// Reads the data directory, or connects to the cluster. Pages that do not fit in memory spill next to the output
    /// path, which must have free space anyway, whereas the data directory may be read-only.
    fn open(&self, vfs: &Arc<Vfs>, path: &Path) -> Result<Opened> {
        page_memory::limit(None, parent(path))?;
        let Some(dir) = &self.dir else {
            let config = self.tls.client()?.acquire_timeout(LEADER_TIMEOUT);
            let store = MemStore::new(self.server.iter().cloned());
            return Ok(Opened::Cluster(Cluster::new(config, store)));
        };
        let contents = offline::read(dir, vfs).map_err(|error| match error {
            offline::ReadError::Directory(error) => locked(&error, dir),
            error => format!("{error} (in {})", dir.display()),
        })?;
        Ok(Opened::Directory(contents))
    }
}

enum Opened {
    Cluster(Cluster<'static>),
    Directory(Contents),
}

impl Opened {
    /// Returns a warning if acknowledged writes may be missing.
    fn missing(&self) -> Option<&str> {
        match self {
            Opened::Cluster(_) => None,
            Opened::Directory(contents) => contents.missing.as_deref(),
        }
    }

    fn names(&self) -> Result<Vec<Vec<u8>>> {
        match self {
            Opened::Cluster(cluster) => {
                let names = cluster.database_names();
                names.map_err(|error| match error.kind() {
                    ErrorKind::Protocol => format!("{error}: name them with --database").into(),
                    _ => error.into(),
                })
            }
            Opened::Directory(contents) => {
                let names = contents.databases.iter();
                Ok(names.map(|(name, _)| name.to_vec()).collect())
            }
        }
    }

    /// Returns the version of a database that has to exist.
    fn required(&self, name: &str) -> Result<Version> {
        // A leader also dumps a database that clients have only opened.
        let is_listed = || {
            self.names().map_or(true, |names| {
                names.iter().any(|listed| listed == name.as_bytes())
            })
        };
        let version = self.version(name.as_bytes())?;
        let version = version.filter(|version| version.page_count() > 1 || is_listed());
        version.ok_or_else(|| self.without(name).into())
    }

    /// Returns the committed version of a database, or `None` if it does not exist. From a data directory, it includes
    /// every entry of the log.
    fn version(&self, name: &[u8]) -> Result<Option<Version>> {
        match self {
            Opened::Cluster(cluster) => fetch(cluster, name),
            Opened::Directory(contents) => {
                let found = contents.databases.iter().find(|(found, _)| *found == name);
                Ok(found.map(|(_, version)| version.clone()))
            }
        }
    }

    /// Returns the error for a missing database, listing those that exist.
    fn without(&self, name: &str) -> String {
        let Ok(names) = self.names() else {
            return format!("there is no database {name:?}");
        };
        let names: Vec<_> = names.iter().map(|n| String::from_utf8_lossy(n)).collect();
        let names = names.join(", ");
        format!("there is no database {name:?}; the databases are: {names}")
    }
}

/// Returns whether the leader refused just this request, so that others may still succeed.
fn is_refusal(error: &(dyn Error + 'static)) -> bool {
    let error = error.downcast_ref::<dq_client::Error>();
    error.is_some_and(|error| error.sqlite_code().is_some())
}

/// Returns the committed version of a database from the leader. `None` if there is no such database.
pub(crate) fn fetch(cluster: &Cluster<'_>, name: &[u8]) -> Result<Option<Version>> {
    let files = match cluster.dump_named(name) {
        Ok(files) => files,
        Err(error) if error.sqlite_code() == Some(NOT_FOUND) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let name = String::from_utf8_lossy(name);
    let file = |name: &str| {
        let file = files.iter().find(|file| file.name == name);
        file.map_or(&[][..], |file| &file.data)
    };
    let version = snapshot::image(file(&name), file(&format!("{name}-wal")))?;
    // C dqlite up to 1.18.2 returns an empty database if this one does not exist.
    Ok(Some(version).filter(|version| version.page_count() > 0))
}

/// Checks that a path does not exist, and that its parent directory does.
fn check_new_path(path: &Path) -> Result<()> {
    if let Err(error) = parent(path).metadata()
        && error.kind() == io::ErrorKind::NotFound
    {
        let (parent, path) = (parent(path).display(), path.display());
        bail!(
            "cannot write {path}: its parent directory {parent} does not exist: create it, or mount its disk"
        );
    }
    if path.try_exists().map_err(|error| at(path, &error))? {
        bail!("{} already exists: choose another path", path.display());
    }
    Ok(())
}

/// Prints the result for one database. Returns false if it is corrupt.
fn report(name: &str, written: &Written) -> Result<bool> {
    writeln!(io::stdout(), "{name}: {} bytes", written.bytes)?;
    if let Some(warning) = &written.warning {
        writeln!(
            io::stderr(),
            "warning: database {name:?} is usable, but SQLite's check reports: {warning}"
        )?;
    }
    if let Some(corruption) = &written.corruption {
        writeln!(
            io::stderr(),
            "warning: database {name:?} is corrupt, and written as it is: {corruption}"
        )?;
    }
    Ok(written.corruption.is_none())
}
