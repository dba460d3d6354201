//! `dq-server backup` and `export`: write databases as SQLite files, from a running cluster or a stopped node.

pub(crate) mod dump;
mod follow;
mod format;
pub(crate) mod list;
pub(crate) mod options;
mod rebuild;
pub(crate) mod restore;
mod salvage;
mod scrub;

use std::error::Error;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use dq_backup::internals::{
    BackupDir, Content, Download, Written, file_names, is_user_data, store, write_file,
};
use dq_client::{Cluster, ErrorKind, MemStore};
use dq_server::internals::offline::{self, Contents};
use dq_server::internals::page_memory;
use dq_vfs::{DamagedPage, PageNo, Vfs, page_list};

use crate::connect::{LEADER_TIMEOUT, Lxd, Tls, server_address};
use crate::files::{at, is_unfinished, parent};
use crate::lock_holder::locked;
use crate::progress::Bar;
use crate::{Result, progress, temporary};

/// The path that stands for standard output.
const STDOUT: &str = "-";

/// The cluster or directory that databases are read from.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Comma-separated members of a running cluster. One voter that responds is enough.
    #[arg(
        long,
        value_delimiter = ',',
        required_unless_present = "dir",
        conflicts_with = "dir",
        value_name = "HOST:PORT",
        value_parser = server_address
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
    #[command(flatten)]
    lxd: Lxd,
    /// Name of a database; can be repeated. Default: all databases.
    #[arg(long, value_name = "NAME")]
    database: Vec<String>,
    /// Directory to create, with one file per database. With a single --database, the file itself, or - for standard
    /// output. It must not exist.
    path: PathBuf,
    #[command(flatten)]
    follow: follow::Follow,
}

#[derive(Debug, Args)]
pub(crate) struct Export {
    #[command(flatten)]
    source: Source,
    /// Name of the database.
    #[arg(long)]
    database: String,
    /// File to write, or - for standard output. It must not exist.
    #[arg(long)]
    out: PathBuf,
}

impl Backup {
    pub(crate) fn run(mut self) -> Result<()> {
        self.lxd.apply_to(&mut self.source.tls);
        // Without --follow, any other text is the name of a new file.
        let text = self.path.to_string_lossy();
        if self.follow.follow || text.contains("://") {
            store::refuse_secrets(&text)?;
        }
        if self.follow.follow {
            return self.follow.run(&self.source, &self.path);
        }
        let path = self.path.display();
        let (source, corrupt, unread) = match &self.database[..] {
            [name] => {
                let (source, written) = self.source.write_one(name, &self.path, Damage::Refuse)?;
                (
                    source,
                    usize::from(written.corruption.is_some()),
                    Vec::new(),
                )
            }
            _ if self.path == Path::new(STDOUT) => bail!(
                "standard output takes one database: name it with --database, or give a directory"
            ),
            _ if is_unfinished(&self.path) => {
                bail!("{path}: this suffix marks an interrupted backup: choose another name")
            }
            names => {
                check_new_path(&self.path)?;
                let vfs = Vfs::register()?;
                let source = self.source.open(&vfs, &self.path, Damage::Refuse)?;
                let (corrupt, unread) = self.write_directory(&vfs, &source, names)?;
                (source, corrupt, unread)
            }
        };
        if !unread.is_empty() {
            let unread = unread.join(", ");
            let advice = match self.source.dir {
                Some(_) => "back up another node, or see \"Damaged pages\" in docs/RECOVERY.md",
                None => "for a complete backup, stop a node and give its directory as --dir",
            };
            bail!("{path}: written, but without {unread}: {advice}");
        }
        if self.database.is_empty() && !self.source.reads_all()? {
            bail!(
                "{path}: written, but only with the databases that the certificate may read: name those with --database, \
                 or use one that may read '*'. With only one --database, give the path of a file that has its name"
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

    /// Writes the named databases, or all of them. Returns how many are corrupt, and those that could not be read.
    fn write_directory(
        &self,
        vfs: &Arc<Vfs>,
        source: &Opened,
        names: &[String],
    ) -> Result<(usize, Vec<String>)> {
        let listed: Vec<Vec<u8>> = match names {
            [] => source
                .names()?
                .into_iter()
                .filter(|name| is_user_data(name))
                .collect(),
            names => names.iter().map(|name| name.clone().into_bytes()).collect(),
        };
        // Before they are read, since the leader may check them in between.
        let of_c = source.of_c(&listed)?;
        let mut directory = BackupDir::create(&self.path)?;
        let (mut written, mut corrupt, mut unread) = (0, 0, Vec::new());
        for name in &listed {
            let text = String::from_utf8_lossy(name);
            let content = match source.content(name) {
                Ok(Some(content)) => content,
                Err(error) if is_refusal(&*error) => {
                    unread.push(format!("{text:?} ({error})"));
                    directory.record_missing(name);
                    continue;
                }
                Err(error) => return Err(error),
                Ok(None) if !names.is_empty() => return Err(source.without(&text).into()),
                Ok(None) => {
                    writeln!(
                        io::stdout(),
                        "{}: deleted during the backup",
                        printable(&text)
                    )?;
                    continue;
                }
            };
            let bar = Bar(progress::bytes(&printable(&text)));
            let file = directory.write(vfs, name, content, Some(scrub::scrub), &bar);
            bar.0.finish_and_clear();
            let file = match file.map_err(|error| source.explain(name, error)) {
                Err(error) if is_refusal(&*error) => {
                    unread.push(format!("{text:?} ({error})"));
                    directory.record_missing(name);
                    continue;
                }
                file => file?,
            };
            written += 1;
            report(io::stdout(), &text, &file)?;
            corrupt += usize::from(file.corruption.is_some());
        }
        match (written, &unread[..]) {
            (0, []) => bail!("there are no databases"),
            (0, unread) => bail!("cannot read {}", unread.join(", ")),
            _ => {
                directory.mark_as_of_c(&of_c);
                directory.write_manifest()?;
                directory.finish(&self.path)?;
            }
        }
        Ok((corrupt, unread))
    }
}

impl Export {
    /// Like a backup of one database, except that corruption is not a failure: a repair needs the file as it is.
    /// Damaged pages are one, because nothing in the file may show that they are wrong.
    pub(crate) fn run(&self) -> Result<()> {
        let (source, written) =
            self.source
                .write_one(&self.database, &self.out, Damage::Salvage)?;
        if let Some(missing) = source.missing() {
            writeln!(io::stderr(), "warning: {missing}")?;
        }
        if !written.damaged.is_empty() {
            if self.out != Path::new(STDOUT) {
                self.salvage(&written.damaged)?;
            }
            bail!(
                "{}: written, but with damaged pages: see \"Damaged pages\" in docs/RECOVERY.md",
                self.out.display()
            );
        }
        Ok(())
    }

    /// Copies the intact rows to a second file, and says what that lacks. The export stays as it is.
    fn salvage(&self, damaged: &[PageNo]) -> io::Result<()> {
        let (path, damaged) = (salvage::path_for(&self.out), damaged.iter().map(|it| it.0));
        let written = check_new_path(&path)
            .and_then(|()| salvage::write(&self.out, damaged.collect(), &path));
        let (path, mut out) = (path.display(), io::stderr());
        match written {
            Err(why) => writeln!(out, "warning: the intact rows were not salvaged: {why}"),
            Ok(notes) if notes.is_empty() => writeln!(out, "{path} has all rows of the export"),
            Ok(notes) => {
                let notes = notes.join("\n  ");
                writeln!(out, "{path} has all intact rows, but:\n  {notes}")
            }
        }
    }
}

impl Source {
    /// Returns false if a leader would leave out databases that the certificate may not read.
    fn reads_all(&self) -> Result<bool> {
        Ok(self.dir.is_some()
            || self
                .tls
                .config()?
                .is_none_or(|tls| tls.rights().reads_all()))
    }

    /// Writes one database to a file or to standard output. Returns the source, and what was written.
    fn write_one(&self, name: &str, path: &Path, damage: Damage) -> Result<(Opened, Written)> {
        if path != Path::new(STDOUT) {
            let (source, written) = self.write_file(name, path, damage)?;
            report(io::stdout(), name, &written)?;
            return Ok((source, written));
        }
        if io::stdout().is_terminal() {
            bail!("standard output is a terminal: redirect it, or give a file name");
        }
        // SQLite can only check a file. This way, a slow pipe also does not make the leader keep old pages.
        temporary::delete_on_signal()?;
        let directory = temporary::directory("backup")?;
        let path = directory.path().join("database");
        let (source, written) = self.write_file(name, &path, damage)?;
        let mut file = File::open(&path).map_err(|error| at(&path, &error))?;
        drop(directory);
        let copied = io::copy(&mut file, &mut io::stdout()).and_then(|_| io::stdout().flush());
        copied.map_err(|error| format!("standard output: {error}"))?;
        report(io::stderr(), name, &written)?;
        Ok((source, written))
    }

    fn write_file(&self, name: &str, path: &Path, damage: Damage) -> Result<(Opened, Written)> {
        check_new_path(path)?;
        let vfs = Vfs::register()?;
        let source = self.open(&vfs, path, damage)?;
        let content = source.required(name)?;
        let bar = Bar(progress::bytes(&printable(name)));
        let written = write_file(&vfs, content, path, Some(scrub::scrub), &bar)
            .map_err(|error| source.explain(name.as_bytes(), error))?;
        bar.0.finish_and_clear();
        Ok((source, written))
    }

    /// Reads the data directory, or connects to the cluster. Pages beyond half of the memory spill next to the output
    /// path, since the data directory may be read-only.
    fn open(&self, vfs: &Arc<Vfs>, path: &Path, damage: Damage) -> Result<Opened> {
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
        Ok(Opened::Directory(contents, damage))
    }
}

/// What becomes of a database in a data directory that has damaged pages.
#[derive(Clone, Copy)]
enum Damage {
    /// It is not written, because a restore could not tell that its values are wrong.
    Refuse,
    /// It is written as it is.
    Salvage,
}

enum Opened {
    Cluster(Cluster<'static>),
    Directory(Contents, Damage),
}

impl Opened {
    /// Returns a warning if acknowledged writes may be missing.
    fn missing(&self) -> Option<&str> {
        match self {
            Opened::Cluster(_) => None,
            Opened::Directory(contents, _) => contents.missing.as_deref(),
        }
    }

    /// Returns the databases whose indexes C dqlite has computed. If it leads, those are all of the listed ones.
    fn of_c(&self, listed: &[Vec<u8>]) -> Result<Vec<Vec<u8>>> {
        Ok(match self {
            Opened::Cluster(cluster) => match cluster.database_names() {
                // Only dq can list its databases.
                Err(error) if error.kind() == ErrorKind::Protocol => listed.to_vec(),
                _ => cluster.databases_of_c_dqlite()?,
            },
            Opened::Directory(contents, _) => contents.of_c.clone(),
        })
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
            Opened::Directory(contents, _) => {
                let names = contents.databases.iter();
                Ok(names.map(|(name, _)| name.to_vec()).collect())
            }
        }
    }

    /// Returns a database that has to exist.
    fn required(&self, name: &str) -> Result<Content> {
        // A leader also dumps a database that clients have only opened.
        let is_listed = || {
            self.names().map_or(true, |names| {
                names.iter().any(|listed| listed == name.as_bytes())
            })
        };
        let content = self
            .content(name.as_bytes())?
            .filter(|content| match content {
                Content::Version(version) => version.page_count() > 1 || is_listed(),
                Content::Live(..) | Content::Download(_) => true,
            });
        content.ok_or_else(|| self.without(name).into())
    }

    /// Returns the committed version of a database, or `None` if it does not exist. From a data directory, it includes
    /// every entry of the log.
    fn content(&self, name: &[u8]) -> Result<Option<Content>> {
        match self {
            Opened::Cluster(cluster) => Ok(match Download::start(cluster, name)? {
                // Whether it is empty depends on its WAL.
                Some(small) if small.page_count <= 1 => small.into_version()?.map(Content::Version),
                download => download.map(Content::Download),
            }),
            Opened::Directory(contents, damage) => {
                let found = contents.databases.iter().find(|(found, _)| *found == name);
                Ok(found.map(|(_, version)| match damage {
                    Damage::Refuse => Content::Live(name.to_vec(), version.clone()),
                    Damage::Salvage => version.into(),
                }))
            }
        }
    }

    /// Returns the reason why a download has failed. A leader that meets a damaged page in the middle of a dump can only
    /// close the connection, but it refuses the next request with the reason.
    fn explain(&self, name: &[u8], error: Box<dyn Error>) -> Box<dyn Error> {
        let refusal = self.content(name).err().filter(|it| is_refusal(&**it));
        refusal.unwrap_or(error)
    }

    /// Returns the error for a missing database, listing those that exist.
    fn without(&self, name: &str) -> String {
        let Ok(names) = self.names() else {
            return format!("there is no database {name:?}");
        };
        let names: Vec<_> = names
            .iter()
            .map(|n| printable(&String::from_utf8_lossy(n)))
            .collect();
        let names = names.join(", ");
        format!("there is no database {name:?}; the databases are: {names}")
    }
}

/// Returns whether just this database cannot be read, so that others may still succeed.
fn is_refusal(error: &(dyn Error + 'static)) -> bool {
    let from_leader = error.downcast_ref::<dq_client::Error>();
    error.is::<DamagedPage>() || from_leader.is_some_and(|error| error.sqlite_code().is_some())
}

/// Checks that neither a path nor a journal for it exists, and that its parent directory does.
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
    for journal in ["-wal", "-journal"].map(|it| dq_os::file::with_suffix(path, it)) {
        // An empty one has no effect, and an import leaves a directory of this name.
        if journal
            .metadata()
            .is_ok_and(|it| it.is_file() && it.len() > 0)
        {
            let (journal, path) = (journal.display(), path.display());
            bail!(
                "{journal} is left from an earlier file, and SQLite would apply it to {path}: delete it, or choose another path"
            );
        }
    }
    Ok(())
}

/// Encodes the control characters in a database's name, which any client can choose.
fn printable(name: &str) -> String {
    file_names::encoded(name.as_bytes(), char::is_control)
}

/// Prints the result for one database.
fn report(mut out: impl Write, name: &str, written: &Written) -> Result<()> {
    writeln!(out, "{}: {} bytes", printable(name), written.bytes)?;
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
    if !written.damaged.is_empty() {
        let pages = page_list(written.damaged.iter().copied());
        writeln!(
            io::stderr(),
            "warning: database {name:?} is damaged on disk, and written as it is: {pages}"
        )?;
    }
    Ok(())
}
