//! `dq-server exec`: runs an unmodified program on a volume, or with the cluster's databases as its SQLite files.
//!
//! There are three processes. This one serves the directory and renews the lease. Its child is the [`guard`], which
//! starts the program, pauses it if the lease is not renewed, and ends it and releases the lease if this process dies.

mod access;
mod bypass;
mod descendants;
mod directory;
mod extension;
pub(crate) mod guard;
mod import;
mod lease;
mod preload;
mod program;
mod signals;
mod unused;
mod volume;

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use dq_client::internals::pages::Reads;
use dq_mount::Mount;
use dq_server::internals::options;
use dq_sqlite_vfs::{environment, stubs, usage};
use dq_wire::lease::Fence;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;

use self::bypass::Bypasses;
use self::guard::{Control, Guard};
use self::lease::{Candidate, Lease, Release};
use self::preload::Preload;
use self::signals::Signals;
use crate::Result;
use crate::connect::{Target, with_connection_advice};

/// The exit status for a failure of `exec` itself, as with `env` and `timeout`.
const FAILED: u8 = 125;

/// How often deadlines are checked. A longer timer would not count the time for which the machine is suspended.
const TICK: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("directory"), group = ArgGroup::new("leased"))]
#[command(group = ArgGroup::new("mode").args(["volume", "mount", "preload", "single"]).required(true).multiple(true))]
pub(crate) struct Exec {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    volume: volume::Options,
    /// Mount the cluster's databases on this directory with FUSE. This works however the program links SQLite.
    #[arg(long, value_name = "DIR", group = "directory")]
    mount: Option<PathBuf>,
    /// Serve this directory by preloading libdq_sqlite.so instead. This is for PHP and for containers without FUSE, and
    /// works only if the program links SQLite dynamically.
    #[arg(long, value_name = "DIR", group = "directory")]
    preload: Option<PathBuf>,
    /// Put this text before each file's name to get the name of its database, so that applications can share a cluster.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true,
        requires = "directory"
    )]
    prefix: String,
    /// With `local`, reads use the data of the first node in --server, without asking the leader. They are faster and
    /// need no leader, but may miss writes through other nodes. The default is DQ_SQLITE_READS, or else `linearizable`.
    #[arg(long, value_name = "MODE")]
    reads: Option<Reads>,
    /// Load the directory's SQLite files into the cluster, or all of its files into a new volume. Nothing in the cluster is
    /// replaced. The originals move to the subdirectory dq-imported. It is an error if there are none, and the cluster has no
    /// data either.
    #[arg(long, requires = "directory")]
    import: bool,
    /// Run the program only while no other instance with this name and prefix does, and wait until then. Without a directory,
    /// this is for a program that loads the extension.
    #[arg(long, value_name = "NAME", group = "leased", value_parser = NonEmptyStringValueParser::new())]
    single: Option<String>,
    /// How long the other instances wait after this one goes silent. The program is paused if the cluster is
    /// unreachable for nearly as long.
    #[arg(long, value_name = "DURATION", default_value = "7s", requires = "leased", value_parser = lease_duration)]
    lease: Duration,
    /// How long to wait for the cluster before giving up.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = options::seconds)]
    wait: Duration,
    /// Start the program even if the certificate may only read its databases.
    #[arg(long)]
    allow_read_only: bool,
    /// The program and its arguments. It must stay in the foreground.
    #[arg(required = true, last = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

impl Exec {
    pub(crate) fn run(&self) -> ExitCode {
        ExitCode::from(self.serve().unwrap_or_else(|error| {
            log::error!("{}", with_connection_advice(error));
            FAILED
        }))
    }

    fn serve(&self) -> Result<u8> {
        let signals = Signals::handle()?;
        self.name_ignored_settings();
        if let (Some(name), None, None) = (&self.single, &self.mount, &self.preload) {
            return extension::run_single(self, name, Guard::new(self.target.store())?, &signals);
        }
        // It may be in a dead mount, and has no path once that is detached.
        let current = std::env::current_dir().ok();
        let directory = directory::prepare(self, current.as_deref())?;
        let mut guard = Guard::new(self.target.store())?;
        raise_descriptor_limit(&mut guard.command)?;
        if let Some(current) = current.filter(|it| it.starts_with(&directory)) {
            // An inherited working directory would be the one underneath the mount.
            guard.command.current_dir(current);
        }
        if let Some(database) = self.volume.database() {
            return volume::serve(self, database, &directory, guard, &signals);
        }
        let owner = directory::nearest_owner(&directory);
        let preload = self
            .preload
            .is_some()
            .then(|| Preload::new(self, &directory));
        let preload = preload.transpose()?;
        let existing = access::wait_for_cluster(self)?;
        let files = import::candidates(&directory, self.import, &existing)?;
        access::check_rights(self, &existing)?;
        if self.import && files.is_empty() {
            import::check_is_done(self, &directory, &existing)?;
        }

        let control = guard.control();
        let candidate = self
            .single
            .as_ref()
            .map(|name| lease::candidate(self, name));
        let candidate = candidate.transpose()?;
        let fence = candidate.as_ref().map(Candidate::fence);
        if let Some(candidate) = &candidate {
            if let Some(status) = self.check_program(&guard, &directory) {
                return Ok(status);
            }
            guard
                .command
                .args(Release::options(candidate, &self.target)?);
        }
        if !files.is_empty() {
            // Nothing is moved on a machine that then cannot mount.
            drop(self.mount(&directory, &control, None)?);
            import::adopt(self, &directory, &files, &existing)?;
        }
        signals.defer();
        // Before the lease, so that a standby does not find out during a failover that it cannot mount.
        let mount = self.mount(&directory, &control, fence.clone())?;
        let mut lease = None;
        if let Some(mut candidate) = candidate {
            if let Some(status) = lease::acquire(&mut candidate, &control, &signals) {
                return Ok(status);
            }
            // The previous instance may have written through another node.
            mount.iter().for_each(Mount::require_latest);
            lease = Some(Lease::keep(candidate, control.clone())?);
        }
        if let Some(preload) = &preload {
            preload.start(self, fence, &mut guard)?;
        }
        if let Some(mount) = mount.as_ref().filter(|_| lease.is_some()) {
            // The previous instance may have created a database in its last second.
            mount.refresh()?;
        }
        if let Err(error) = directory::record_owner(self, owner) {
            log::warn!(
                "cannot tell the standbys who owns {}: {error}",
                directory.display()
            );
        }
        if let Some(status) = signals.wait_for_stop(Duration::ZERO) {
            return Ok(status);
        }

        log::info!(
            "only the databases in {} are replicated. Its other files stay on this machine, unless you use --volume",
            directory.display()
        );
        let listener = preload
            .as_ref()
            .map(|_| usage::Listener::new(&mut guard.command));
        let listener = listener.transpose()?;
        let is_used = || {
            mount.as_ref().is_some_and(Mount::is_used)
                || listener.as_ref().is_some_and(usage::Listener::has_report)
        };
        let bypasses = preload.map(|_| Bypasses::new(&directory));
        let mut bypasses = bypasses.transpose()?;
        let check = |is_used, has_ended| match &mut bypasses {
            Some(bypasses) => bypasses.check(is_used, has_ended),
            None => Ok(()),
        };
        let warning = (unused::DATABASES, Some(directory.as_path()));
        let status = unused::watch(warning, &control, is_used, check, || {
            let status = guard.run(&self.program, &signals)?;
            (lease.as_mut()).map_or(Ok(status), |lease| lease.explain(status))
        });
        if let Some(Err(error)) = mount.map(Mount::unmount) {
            log::warn!("cannot unmount {}: {error}", directory.display());
        }
        drop(lease);
        status
    }

    /// They are no error, because the program may also load the extension, which reads them.
    fn name_ignored_settings(&self) {
        let (mode, ignored): (_, &[_]) = if self.mount.is_some() {
            ("--mount", &["IMMEDIATE", "DIR", "PREFIX"])
        } else if self.volume.database().is_some() {
            (
                "--volume",
                &[
                    "IMMEDIATE",
                    "DIR",
                    "PREFIX",
                    "READS",
                    "CACHE_MIB",
                    "TIMEOUT_MS",
                ],
            )
        } else if self.preload.is_some() {
            ("--preload", &["DIR", "PREFIX"])
        } else {
            return;
        };
        for name in ignored.iter().map(|it| format!("DQ_SQLITE_{it}")) {
            if environment::variable(&name).is_some() {
                log::warn!("{name} has no effect with {mode}");
            }
        }
    }

    /// Returns the exit status if the program cannot run.
    fn check_program(&self, guard: &Guard, directory: &Path) -> Option<u8> {
        program::check(
            &self.program[0],
            guard.command.get_current_dir(),
            Some(directory),
        )
    }

    fn reads(&self) -> Result<Reads> {
        Ok(self.reads.map_or_else(environment::reads, Ok)?)
    }

    fn mount(
        &self,
        directory: &Path,
        control: &Arc<Control>,
        fence: Option<Fence>,
    ) -> Result<Option<Mount>> {
        if self.mount.is_none() {
            return Ok(None);
        }
        // The stub of a database that was never written would get in its way.
        for entry in fs::read_dir(directory)?.flatten() {
            if entry.file_type()?.is_file() && stubs::is_stub(&entry.path()) {
                let _ = fs::remove_file(entry.path());
            }
        }
        let timeout = environment::timeout()?;
        let options = dq_mount::Options {
            config: self
                .target
                .tls
                .client()?
                .acquire_timeout(timeout)
                .fence(fence),
            nodes: Vec::new(),
            reads: self.reads()?,
            prefix: self.prefix.clone(),
            cache_pages: environment::cache_pages()?,
        };
        let mount = Mount::with_roster(directory, options, self.target.store(), control.clone())?;
        Ok(Some(mount))
    }
}

impl dq_mount::Supervisor for Control {
    fn end_program(&self, caller: u32, reason: &str) {
        // A caller that has gone may have been part of the program.
        let is_alive = Path::new(&format!("/proc/{caller}")).exists();
        if is_alive && !descendants::may_be_descendant(caller) {
            log::error!("process {caller}, which exec has not started: {reason}");
            return;
        }
        log::error!("{reason}");
        self.signal(Signal::SIGKILL);
    }

    fn report(&self, message: &str) {
        log::warn!("{message}");
    }
}

/// A mount needs descriptors for the files and connections of all the program's processes. The program keeps the
/// original limit, since it may use `select`.
fn raise_descriptor_limit(program: &mut Command) -> Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok() {
        // SAFETY: this is a single system call.
        unsafe { program.pre_exec(move || Ok(setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?)) };
    }
    Ok(())
}

fn lease_duration(text: &str) -> Result<Duration, &'static str> {
    Some(options::seconds(text)?)
        .filter(|duration| (Duration::from_secs(3)..=Duration::from_secs(3600)).contains(duration))
        .ok_or("expected a duration between 3s and 1h")
}
