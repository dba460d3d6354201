//! `dq-server restore` and `import`: load SQLite files and dumps into databases of a running cluster.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args};
use dq_backup::internals::store::{self, Entry};
use dq_backup::internals::{
    BackupDir, Download, Fetched, History, Identities, Provenance, Stored, TakeOver, Time,
    file_name, file_names, is_user_data, quoted, replay,
};
use dq_client::{Cluster, Connection, Error, ErrorKind};

use super::rebuild::Rebuild;
use super::{check_new_path, list, printable};
use crate::connect::{Lxd, Target};
use crate::files::is_unfinished;
use crate::load::{self, LeaderLost, Options, Source};
use crate::sqlite_file::Counts;
use crate::{Result, gzip, progress, temporary};

/// Request timeout. Committing a large database takes a while.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
#[command(mut_arg("server", |server| server.required(false).required_unless_present("to")))]
#[command(group(ArgGroup::new("scheduled").args(["latest", "at"]).multiple(true)))]
pub(crate) struct Restore {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    lxd: Lxd,
    /// Name of a database; can be repeated. Default: every file in the backup, under its own name.
    #[arg(long, value_name = "NAME")]
    database: Vec<String>,
    /// Restore the one --database under this name, and leave the original as it is.
    #[arg(long = "as", value_name = "NAME", requires = "database", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    new_name: Option<String>,
    /// Write SQLite files into this new directory, instead of loading them into a cluster.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["server", "replace", "in_parts"])]
    to: Option<PathBuf>,
    /// Replace the contents of the databases. Without this option, each must have no tables, or be as a restore of this backup has left it.
    #[arg(long)]
    replace: bool,
    /// Use several transactions per database, so that it can exceed 256 MiB even if a member runs C dqlite. Clients see
    /// incomplete data meanwhile, and an error leaves the database partly loaded.
    #[arg(long)]
    in_parts: bool,
    /// Load files without a manifest, or use --replace, even if an index differs from the one that dq would build. This is for
    /// applications with their own SQLite, which may redefine a built-in function or collation, such as lower or NOCASE.
    #[arg(long)]
    trust_indexes: bool,
    /// Afterwards, make this cluster the owner of the location, so that its backups go there. Needs --latest or --at. It
    /// refuses while the former owner still writes there.
    #[arg(long, requires = "scheduled", conflicts_with_all = ["to", "new_name", "lxd"])]
    take_over: bool,
    /// Succeed without a change if this restore has built the cluster before. Argo CD repeats the chart's Job at each sync.
    #[arg(long, hide = true)]
    once: bool,
    #[command(flatten)]
    choice: Choice,
    /// Backup directory, backup in S3 (s3://BUCKET/PREFIX/NAME), SQLite file or SQL dump. Nothing may write to it meanwhile.
    path: PathBuf,
}

// Which state of a backup to restore.
#[derive(Debug, Args)]
pub(crate) struct Choice {
    /// Restore the newest good scheduled backup, and any changes that were backed up after it. PATH is then the value of --backup-to.
    #[arg(long)]
    latest: bool,
    /// Restore the data as it was at this time, such as 2026-12-29T14:03:07Z or '10m ago'. PATH is then the value of
    /// --backup-to.
    #[arg(long, value_name = "TIME", conflicts_with = "latest", value_parser = Time::parse)]
    at: Option<Time>,
    /// File with the private key of an encrypted backup, as `age-keygen` writes it; can be repeated.
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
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
    pub(crate) fn run(mut self) -> Result<()> {
        self.lxd.apply_to(&mut self.target.tls);
        temporary::delete_on_signal()?;
        if self.new_name.is_some() && self.database.len() > 1 {
            bail!("--as renames one database: give --database only once");
        }
        if let Some(directory) = &self.to {
            check_new_path(directory)?;
        }
        if self.to.is_some() && self.path.is_file() {
            bail!(
                "{} is a file already: --to needs a backup",
                self.path.display()
            );
        }
        let text = self.path.to_string_lossy();
        let (location, _) = self.choice.location(&text);
        if self.choice.latest && self.to.is_none() {
            self.check_is_shared()?;
        }
        // A wrong source is reported before the wait for a leader. The chart's repeat needs none.
        let is_scheduled = self.choice.latest || self.choice.at.is_some();
        if is_scheduled && !self.once {
            list::entries(&*store::parse(location)?.for_reading()?)?;
            Identities::read(&self.choice.identity)?;
        }
        let mut rebuild = if is_scheduled {
            self.rebuild(location)?
        } else {
            None
        };
        let earlier = rebuild
            .as_ref()
            .and_then(Rebuild::earlier)
            .filter(|_| !self.replace);
        let is_owner = self.take_over && earlier.is_some() && self.owns(location)?;
        // Any other repeat may be meant to reset the data, and must not pass for done.
        if let Some(done) = earlier.filter(|it| it.is_complete && (is_owner || self.once)) {
            let time = done.time;
            return Ok(writeln!(
                io::stdout(),
                "nothing was changed, since this restore has already taken the cluster to {time}: --replace repeats it"
            )?);
        }
        let take_over = (self.take_over && !is_owner)
            .then(|| self.check_take_over(location))
            .transpose()?;
        // A location that stays with its owner has moved on since the first attempt.
        let begun = earlier.filter(|it| !it.is_complete && !self.take_over);
        let mut fetched =
            (self.choice).fetch_as_of(&self.path, &self.database, begun.map(|it| it.time))?;
        if let (Some(new_name), [(name, _)]) = (&self.new_name, &mut fetched.files[..]) {
            *name = new_name.clone().into_bytes();
        }
        // In a backup, a file that is not a database is a corrupt one.
        let is_single = matches!(&fetched.files[..], [(_, path)] if *path == self.path);
        let read = if is_single && self.to.is_none() {
            Source::of_file_or_dump
        } else {
            Source::of_file
        };
        let checked = check(&fetched, read)?;
        if fetched.time.is_some() || self.to.is_some() {
            refuse_corrupt(&checked)?;
        }
        let options = Options {
            replace: self.replace,
            in_parts: self.in_parts,
            trust_indexes: self.trust_indexes,
            is_restore: true,
        };
        match &self.to {
            Some(directory) => write_directory(&fetched, &checked, directory)?,
            None => {
                if !is_scheduled {
                    rebuild = self.rebuild(location)?;
                }
                let missing = to_load(&self.target, checked, options)?;
                if let Some(rebuild) = &mut rebuild {
                    rebuild.begin(&self.target, fetched.time, &fetched.files)?;
                }
                load_all(&self.target, &missing, options)?;
            }
        }
        if let Some(time) = fetched.time {
            writeln!(io::stdout(), "restored to {time}")?;
        }
        if let Some(take_over) = take_over {
            let completed = take_over.complete(&self.patient_cluster()?);
            completed.map_err(|error| {
                format!(
                    "the databases were restored, but the location was not handed over: {error}"
                )
            })?;
            writeln!(io::stdout(), "{location} now belongs to this cluster")?;
        }
        rebuild.map_or(Ok(()), Rebuild::finish)
    }

    /// Reads what an earlier restore has recorded, if this one goes into a cluster that can say so.
    fn rebuild(&self, location: &str) -> Result<Option<Rebuild>> {
        if self.to.is_some() {
            return Ok(None);
        }
        let state = match self.choice.at {
            Some(time) => Some(time.to_string()),
            None => self.choice.latest.then(|| "latest".to_owned()),
        };
        // A URL is no path.
        let path = std::fs::canonicalize(location).unwrap_or(location.trim_end_matches('/').into());
        let (location, take_over) = (path.display(), self.take_over);
        let request = state.filter(|_| self.database.is_empty());
        let request = request.map(|state| format!("{location} {state} take-over={take_over}"));
        match Rebuild::read(&self.target, request) {
            Err(error) if error.downcast_ref().map(Error::kind) == Some(ErrorKind::NoLeader) => {
                Err(error)
            }
            // C dqlite keeps no record, and a certificate need not cover it.
            read => Ok(read.ok()),
        }
    }

    fn owns(&self, location: &str) -> Result<bool> {
        let store = store::parse(location)?.for_reading()?;
        TakeOver::is_done(&*store, &self.patient_cluster()?)
    }

    fn check_take_over(&self, location: &str) -> Result<TakeOver> {
        let location = store::parse(location)?;
        // This explains a location that does not exist.
        location.for_reading()?;
        TakeOver::check(location.for_writing(None)?, &self.patient_cluster()?)
    }

    /// Returns a client that waits for an election, but not for a lost machine.
    fn patient_cluster(&self) -> Result<Cluster<'static>> {
        Ok(Cluster::new(
            self.target.leader_config()?,
            self.target.store(),
        ))
    }

    /// Refuses a store that a member of the cluster backs up to, while its leader writes to another one.
    fn check_is_shared(&self) -> Result<()> {
        let store = store::parse(&self.path.to_string_lossy())?.for_reading()?;
        if let Ok(Some(id)) = store.id()
            && let Ok(report) = self.target.report()
            && report.unshared_backups().any(|(_, other)| other == id)
        {
            bail!(
                "{} is not shared with the leader, which has later changes in its own location: restore there, or \
                 choose a time from `dq-server list-backups` with --at",
                self.path.display()
            );
        }
        Ok(())
    }
}

impl Choice {
    /// Returns the selected databases, or all if none is selected, from a store, one backup or one file.
    #[cfg(target_os = "linux")]
    pub(crate) fn fetch(&self, path: &Path, selected: &[String]) -> Result<Fetched> {
        self.fetch_as_of(path, selected, None)
    }

    /// Like `fetch`, but takes the state that was the latest at this time.
    fn fetch_as_of(&self, path: &Path, selected: &[String], time: Option<Time>) -> Result<Fetched> {
        store::refuse_secrets(&path.to_string_lossy())?;
        // The path may be a symbolic link or `.`.
        let real = path.canonicalize();
        let is_unfinished = is_unfinished(path) || real.is_ok_and(|path| is_unfinished(&path));
        // A single file may just be named after a database that ends in this suffix.
        if is_unfinished && (selected.is_empty() || path.is_dir()) {
            let path = path.display();
            bail!("{path}: this backup was interrupted, and is not complete: restore another one");
        }
        let (text, keys) = (path.to_string_lossy(), Identities::read(&self.identity)?);
        if self.latest || self.at.is_some() {
            return self.fetch_scheduled(&text, selected, &keys, time);
        }
        if text.starts_with("s3://") {
            return Stored::at_url(&text)?.fetch(selected, &keys);
        }
        if path.is_dir() {
            return Stored::in_directory(path).fetch(selected, &keys);
        }
        check_is_file(path)?;
        Ok(Fetched::new(
            vec![(name_of_file(path, selected)?, path.to_owned())],
            None,
        ))
    }

    /// Splits off a backup's name, which selects that backup's lineage from there on.
    fn location<'t>(&self, text: &'t str) -> (&'t str, Option<Entry>) {
        let parts = text.trim_end_matches('/').rsplit_once('/');
        let named = parts.and_then(|(location, name)| Some((location, Some(Entry::parse(name)?))));
        named.filter(|_| self.at.is_some()).unwrap_or((text, None))
    }

    fn fetch_scheduled(
        &self,
        text: &str,
        selected: &[String],
        keys: &Identities,
        as_of: Option<Time>,
    ) -> Result<Fetched> {
        let (location, first) = self.location(text);
        let store = store::parse(location)?.for_reading()?;
        let mut entries = list::entries(&*store)?;
        entries.retain(|entry| first.is_none_or(|first| entry.time >= first.time));
        let history = match first {
            Some(_) => History::read_from_first(&store, &entries)?,
            None => History::read(&store, &entries)?,
        };
        for foreign in entries.extract_if(.., |it| history.is_foreign(it)) {
            log::warn!(
                "skipping {}, which another cluster has made",
                foreign.name()
            );
        }
        let end = match self.at {
            Some(time) => Some(history.at(time)?),
            None => (history.latest()?)
                .map(|latest| as_of.map_or(Ok(latest), |time| history.at(time)))
                .transpose()?,
        };
        if !self.identity.is_empty() {
            history.check_is_encrypted(end)?;
        }
        let check_is_latest = |time| match (self.at, as_of) {
            (None, None) => history.check_is_latest(time),
            _ => Ok(()),
        };
        if let Some(end) = end {
            check_is_latest(end.time)?;
            writeln!(
                io::stderr(),
                "restoring {store} with the changes up to {}",
                end.time
            )?;
            return replay(history, end, selected, keys);
        }
        let entry = list::latest(&store, &entries, |backup| {
            refuse_corrupt(&check(&backup.fetch(selected, keys)?, Source::of_file)?)
        })?;
        check_is_latest(entry.time.into())?;
        let backup = Stored::of(&store, &entry.name());
        writeln!(io::stderr(), "restoring {backup}")?;
        let mut fetched = backup.fetch(selected, keys)?;
        fetched.time = Some(entry.time.into());
        Ok(fetched)
    }
}

fn name_of_file(path: &Path, selected: &[String]) -> Result<Vec<u8>> {
    match selected {
        [name] => Ok(name.clone().into_bytes()),
        [] => {
            let name = file_name(path)?;
            let plain = name.strip_suffix(".gz").filter(|_| gzip::is_gzip(path));
            Ok(file_names::database(plain.unwrap_or(name)))
        }
        _ => bail!(
            "{} is a single file: give --database only once",
            path.display()
        ),
    }
}

impl Import {
    pub(crate) fn run(&self) -> Result<()> {
        temporary::delete_on_signal()?;
        check_is_file(&self.file)?;
        let files = vec![(self.database.clone().into_bytes(), self.file.clone())];
        let fetched = Fetched::new(files, None);
        let (checked, options) = (
            check(&fetched, Source::of_file_or_dump)?,
            Options::default(),
        );
        load_all(
            &self.target,
            &to_load(&self.target, checked, options)?,
            options,
        )
    }
}

/// A database to restore.
struct Checked<'f> {
    name: &'f [u8],
    path: &'f Path,
    source: Source,
}

/// Runs SQLite's check on all files, before any of them is used.
fn check(fetched: &Fetched, read: fn(&Path) -> Result<Source>) -> Result<Vec<Checked<'_>>> {
    let mut checked = Vec::new();
    for (name, path) in &fetched.files {
        let _spinner = progress::spinner(&format!("checking {}", quoted(name)));
        let mut source = read(path).map_err(|error| {
            let (path, name) = (path.display(), quoted(name));
            format!("{path} (database {name}): {error}; nothing was loaded")
        })?;
        source.provenance = fetched.provenance(path);
        checked.push(Checked { name, path, source });
    }
    Ok(checked)
}

fn refuse_corrupt(checked: &[Checked<'_>]) -> Result<()> {
    for Checked { name, source, .. } in checked {
        if let Some(why) = source.corruption() {
            bail!(
                "database {} is corrupt, so nothing was restored: {why}: restore an earlier time, or select the other \
                 databases with --database",
                quoted(name)
            );
        }
    }
    Ok(())
}

fn warn(name: &[u8], source: &Source) {
    if let Some(warning) = source.warning() {
        log::warn!("database {}: {warning}", quoted(name));
    }
}

/// Puts the files into a new directory, which is then a backup like any other.
fn write_directory(fetched: &Fetched, checked: &[Checked<'_>], path: &Path) -> Result<()> {
    let mut directory = BackupDir::create(path)?;
    let mut lines = String::new();
    for Checked { name, source, .. } in checked {
        warn(name, source);
        let text = printable(&String::from_utf8_lossy(name));
        let _spinner = progress::spinner(&format!("writing {text}"));
        let bytes = directory.add(name, |to| fetched.move_out(source.path(), to))?;
        lines += &format!("{text}: {bytes} bytes\n");
    }
    let of_c = (checked.iter()).filter(|it| it.source.provenance == Provenance::CDqlite);
    directory.mark_as_of_c(&Vec::from_iter(of_c.map(|it| it.name.to_vec())));
    directory.write_manifest()?;
    directory.finish(path)?;
    Ok(io::stdout().write_all(lines.as_bytes())?)
}

pub(super) fn connect(target: &Target, database: &[u8]) -> Result<Connection> {
    let config = target
        .leader_config()?
        .request_timeout(Some(COMMIT_TIMEOUT));
    Ok(config.connect_named(target.store(), database)?.get()?)
}

/// Returns whether a database has tables or other objects.
pub(crate) fn has_schema(target: &Target, database: impl AsRef<[u8]>) -> Result<bool> {
    Ok(load::has_schema(&mut *connect(target, database.as_ref())?)?)
}

/// How often a load begins again after it has lost its leader.
const REPEATS_MAX: u32 = 3;

/// Loads one database, and prints nothing on standard output.
pub(crate) fn load(
    target: &Target,
    database: &[u8],
    source: &Source,
    options: Options,
) -> Result<Counts> {
    if !source.is_reindexed(options) {
        warn(database, source);
    }
    // A large load is the very thing that can make a busy leader miss its heartbeats.
    let mut repeats = if options.in_parts { 0 } else { REPEATS_MAX };
    loop {
        let mut session = connect(target, database)?;
        if options.is_restore {
            session.execute_batch(dq_wire::restore::MARKER)?;
        }
        let bar = progress::rows(&String::from_utf8_lossy(database));
        let loaded = source.load(&mut session, options, &bar);
        bar.finish_and_clear();
        match loaded {
            Err(error) if error.is::<LeaderLost>() && repeats > 0 => {
                log::warn!("database {}: {error}; trying again", quoted(database));
                repeats -= 1;
            }
            Ok(counts) if source.is_reindexed(options) => {
                source.reindex(|| connect(target, database))?;
                return Ok(counts);
            }
            loaded => return loaded,
        }
    }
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

/// Returns the files that have yet to be loaded, after checking that each of their databases may be overwritten.
fn to_load<'f>(
    target: &Target,
    mut files: Vec<Checked<'f>>,
    options: Options,
) -> Result<Vec<Checked<'f>>> {
    for file in files.extract_if(.., |file| !is_user_data(file.name)) {
        log::warn!("skipping {}: leases are never restored", quoted(file.name));
    }
    let (mut missing, mut lines) = (Vec::new(), String::new());
    for file in files {
        let Checked { name, path, source } = &file;
        let text = String::from_utf8_lossy(name);
        let has_data = load::has_schema(&mut *connect(target, name)?);
        // A corrupt database has no readable schema, but can be replaced.
        let allowed = source.check_options(options, !matches!(has_data, Ok(false)));
        allowed.map_err(|error| format!("{}: {error} (database {text:?})", path.display()))?;
        if options.replace || !has_data? {
            missing.push(file);
        } else if options.is_restore && is_loaded(target, name, source)? {
            lines += &format!("{text}: equals the backup already\n");
        } else {
            bail!("database {text:?} is not empty: `restore --replace` replaces its content");
        }
    }
    io::stdout().write_all(lines.as_bytes())?;
    Ok(missing)
}

/// Returns whether an earlier attempt has loaded this file, and nothing has changed it since.
fn is_loaded(target: &Target, database: &[u8], source: &Source) -> Result<bool> {
    let _spinner = progress::spinner(&format!("comparing {}", quoted(database)));
    let cluster = Cluster::new(target.leader_config()?, target.store());
    // The leader refuses to send a very large database.
    let download = Download::start(&cluster, database).ok().flatten();
    download.map_or(Ok(false), |it| source.is_loaded_as(it))
}

/// Loads files into databases. A failure in one does not stop the others.
fn load_all(target: &Target, files: &[Checked<'_>], options: Options) -> Result<()> {
    let mut failed = Vec::new();
    for Checked { name, path, source } in files {
        let text = String::from_utf8_lossy(name);
        match load(target, name, source, options) {
            Ok(counts) => writeln!(io::stdout(), "{text}: {counts}")?,
            Err(error) => {
                let path = path.display();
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
