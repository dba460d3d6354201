//! `--volume`: follows the volume, takes its lease, and runs the program on it.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use dq_client::{Config, RetryPolicy};
use dq_server::internals::{MetricsEndpoint, page_memory};
use dq_volume::{Error, Metrics, Mount, Standby};

use super::guard::Guard;
use super::lease::{self, Lease, POLL, Release};
use super::signals::Signals;
use super::unused::{self, Openers};
use super::{Exec, access};
use crate::Result;
use crate::cmd::volume::{database_name, instances::Registration};
use crate::connect::{LEADER_TIMEOUT, quick};

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Replicate this whole directory as the volume NAME, with FUSE. One instance runs the program, and the others
    /// stand by with a copy.
    #[arg(
        long,
        value_name = "NAME:DIR",
        groups = ["directory", "leased"],
        conflicts_with_all = ["prefix", "reads", "allow_read_only"],
        value_parser = OsStringValueParser::new().try_map(database_and_directory)
    )]
    volume: Option<(String, PathBuf)>,
    /// Keep this subdirectory of the volume on each machine, for caches or logs; can be repeated.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["mount", "preload", "single"])]
    local: Vec<PathBuf>,
    /// How much the volume may hold. Every node but a spare stores all of it.
    #[arg(long, value_name = "SIZE", default_value = "2G", conflicts_with_all = ["mount", "preload", "single"], value_parser = page_memory::parse)]
    quota: u64,
    /// Serve the volume's Prometheus metrics at /metrics on this address.
    #[arg(long, value_name = "IP:PORT", conflicts_with_all = ["mount", "preload", "single"])]
    metrics: Option<SocketAddr>,
}

impl Options {
    /// Returns the name of the volume's database, which is also that of its lease.
    pub(super) fn database(&self) -> Option<&str> {
        self.volume.as_ref().map(|(database, _)| database.as_str())
    }

    pub(super) fn directory(&self) -> Option<&PathBuf> {
        self.volume.as_ref().map(|(_, directory)| directory)
    }
}

fn database_and_directory(text: OsString) -> Result<(String, PathBuf), &'static str> {
    let mut parts = text.as_bytes().splitn(2, |byte| *byte == b':');
    match (parts.next(), parts.next()) {
        (Some(name), Some(directory @ [_, ..])) => Ok((
            database_name(&String::from_utf8_lossy(name))?,
            OsStr::from_bytes(directory).into(),
        )),
        _ => Err("expected NAME:DIR, such as gitea:/var/lib/gitea"),
    }
}

pub(super) fn serve(
    exec: &Exec,
    database: &str,
    directory: &Path,
    guard: Guard,
    signals: &Signals,
) -> Result<u8> {
    let stop = Stop {
        signals,
        status: Cell::new(None),
    };
    run(exec, database, directory, guard, &stop).or_else(|error| stop.status.get().ok_or(error))
}

fn run(
    exec: &Exec,
    database: &str,
    directory: &Path,
    mut guard: Guard,
    stop: &Stop<'_>,
) -> Result<u8> {
    let metrics = Arc::<Metrics>::default();
    let config = quick(exec.target.tls.client()?);
    let pool = |config: Config| config.connect_lazy(exec.target.store(), database);
    let mut standby = Standby::new(dq_volume::Options {
        pool: pool(config.clone().request_timeout(Some(LEADER_TIMEOUT))),
        nearest_pool: pool(config.clone().read_only().retry(RetryPolicy::never())),
        rewrite_pool: pool(config.request_timeout(None)),
        directory: directory.to_owned(),
        local: exec.volume.local.clone(),
        import: exec.import,
        quota: exec.volume.quota,
        metrics: metrics.clone(),
    })?;
    let endpoint = exec.volume.metrics.map(|address| {
        let metrics = metrics.clone();
        MetricsEndpoint::start(address, move || Some(metrics.to_string()))
            .map_err(|error| format!("cannot serve metrics on {address}: {error}"))
    });
    let _endpoint = endpoint.transpose()?;
    let (control, openers) = (guard.control(), Arc::<Openers>::default());
    let has_ended = || control.check().is_err();
    let ender = control.clone();
    let end = move |error: Error| ender.end(error.to_string());
    let cover = || {
        let openers = openers.clone();
        Mount::new(directory, move |thread| openers.note(thread), end.clone())
            .inspect(|mount| stop.signals.before_exit(mount.unmounter()))
    };
    let mount = (!standby.has_foreign_files()?).then(cover).transpose()?;
    if let Some(status) = exec.check_program(&guard, directory) {
        return Ok(status);
    }
    access::check_rights(exec, &access::wait_for_cluster(exec)?)?;

    // Only an instance that has caught up competes for the lease.
    stop.repeat(|| catch_up(&mut standby).map(|()| true))?;
    stop.signals.defer();
    let mount = mount.map_or_else(cover, Ok)?;
    standby.seal();
    let mut candidate = lease::candidate(exec, database)?;
    guard
        .command
        .args(Release::options(&candidate, &exec.target)?);
    let registration = Registration::keep(&exec.target, database, candidate.id(), metrics)?;
    stop.repeat(|| {
        let result = candidate.meanwhile(|| catch_up(&mut standby));
        registration.set_ready(result.is_ok());
        result.map(|()| has_ended() || lease::try_acquire(&mut candidate, &control))
    })?;
    control.check()?;
    let mut lease = Lease::keep(candidate, control.clone())?;
    stop.repeat(|| Ok(has_ended() || standby.claim(|| lease.confirm()).map(|()| true)?))?;
    control.check()?;

    let holder = standby.promote(end)?;
    let imported = holder.import(&|| has_ended() || stop.check(Duration::ZERO).is_err());
    control.check()?;
    imported?;
    holder.serve(&mount)?;
    stop.check(Duration::ZERO)?;
    let run = || guard.run(&exec.program, stop.signals);
    let check = unused::daemon_check(|| holder.has_writer());
    let warning = (unused::FILES, Some(directory));
    let status = unused::watch(warning, &control, || openers.is_used(), check, run)?;

    let exited = Instant::now();
    if !holder.finish(&|| {
        has_ended() || control.is_expired() || exited.elapsed() > exec.wait.max(exec.lease)
    }) {
        let message =
            "the program's last changes may not have been replicated: see `dq-server status`";
        if status == 0 {
            control.check()?;
            bail!("{message}");
        }
        log::warn!("{message}");
    }
    Ok(status)
}

fn catch_up(standby: &mut Standby) -> dq_volume::Result<()> {
    let incomplete = "waiting for the import; if it was interrupted, repeat it";
    match standby.catch_up() {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Transient(incomplete.to_owned())),
        Err(Error::DiskFull(why)) => Err(Error::Transient(why)),
        Err(error) => Err(error),
    }
}

/// Turns a request to stop, before the program has started, into an error and an exit status.
struct Stop<'a> {
    signals: &'a Signals,
    status: Cell<Option<u8>>,
}

impl Stop<'_> {
    fn check(&self, timeout: Duration) -> Result<()> {
        self.status
            .update(|status| status.or_else(|| self.signals.wait_for_stop(timeout)));
        self.status.get().map_or(Ok(()), |_| Err("stopped".into()))
    }

    /// Repeats a step until it returns true. A transient error is reported once a minute.
    fn repeat(&self, mut step: impl FnMut() -> dq_volume::Result<bool>) -> Result<()> {
        let mut reported: Option<Instant> = None;
        loop {
            match step() {
                Ok(true) => return Ok(()),
                Ok(false) => reported = None,
                Err(Error::Transient(why)) => {
                    if reported.is_none_or(|time| time.elapsed().as_secs() >= 60) {
                        log::warn!("not ready to take over: {why}");
                        reported = Some(Instant::now());
                    }
                }
                Err(error) => return Err(error.into()),
            }
            self.check(POLL)?;
        }
    }
}
