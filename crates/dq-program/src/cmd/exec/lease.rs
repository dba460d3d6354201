//! The lease of `--single` and `--volume`. Its deadline tells the [guard](super::guard) when to pause the program.

use std::ffi::OsString;
use std::sync::Arc;
use std::thread;

use clap::Parser;
use dq_client::Config;
use dq_client::internals::Roster;
pub(super) use dq_client::internals::lease::{Candidate, POLL};
use dq_client::internals::lease::{Renewal, release};
use dq_os::clock::now_ms;
pub(super) use dq_wire::lease::DATABASE;
use nix::sys::signal::Signal;

use super::guard::Control;
use super::signals::Signals;
use super::{Exec, TICK};
use crate::Result;
use crate::cmd::volume::instances;
use crate::connect::{LEADER_TIMEOUT, REFRESH_INTERVAL, Target, Tls, quick};

/// Returns this instance's candidate for a lease. It does not connect yet.
pub(super) fn candidate(exec: &Exec, name: &str) -> Result<Candidate> {
    let config = quick(exec.target.tls.client()?).request_timeout(Some(LEADER_TIMEOUT));
    let config = config.refresh_interval(REFRESH_INTERVAL);
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{}{name}", exec.prefix);
    let connect = |config: Config| config.connect_lazy(exec.target.store(), DATABASE);
    Ok(Candidate::new(
        name,
        host.trim(),
        exec.lease,
        config,
        connect,
    ))
}

/// Takes the lease if it is free, and then sets the deadline.
pub(super) fn try_acquire(candidate: &mut Candidate, control: &Control) -> bool {
    let deadline = candidate.try_acquire();
    deadline.inspect(|it| control.set_deadline(*it)).is_some()
}

/// Waits for the lease. Returns the exit status if a signal ends the wait.
pub(super) fn acquire(
    candidate: &mut Candidate,
    control: &Control,
    signals: &Signals,
) -> Option<u8> {
    while !try_acquire(candidate, control) {
        if let Some(status) = signals.wait_for_stop(POLL) {
            return Some(status);
        }
    }
    None
}

/// A lease that is being renewed. Dropping it lets a standby start at once.
pub(super) struct Lease(Holder);

#[derive(Clone)]
struct Holder {
    candidate: Candidate,
    control: Arc<Control>,
}

impl Holder {
    fn renew_until_lost(mut self) {
        // An instance that has failed may hang on its disk before it can release the lease.
        while self.control.check().is_ok() {
            let due = self.candidate.renewal_due(self.control.deadline());
            thread::sleep(TICK);
            if now_ms() >= due {
                self.renew_or_end();
            }
        }
    }

    fn renew_or_end(&mut self) {
        if self.renew() == Renewal::Lost {
            let name = self.candidate.name();
            (self.control).end(format!(
                "another instance has taken over the lease {name:?}"
            ));
        }
    }

    /// Moves the deadline if it can.
    fn renew(&mut self) -> Renewal {
        let renewal = self.candidate.renew();
        if let Renewal::Until(deadline) = renewal {
            (self.control).set_deadline(deadline.max(self.control.deadline()));
        }
        renewal
    }
}

impl Lease {
    pub(super) fn keep(candidate: Candidate, control: Arc<Control>) -> Result<Lease> {
        let holder = Holder { candidate, control };
        let lease = Lease(holder.clone());
        let thread = thread::Builder::new().name("dq-lease".to_owned());
        thread.spawn(move || holder.renew_until_lost())?;
        Ok(lease)
    }

    /// Fails if the program has been killed and the lease is lost. A mount kills a program whose commit the fence has
    /// refused, perhaps before a renewal has found out why.
    pub(super) fn explain(&mut self, status: u8) -> Result<u8> {
        if status == 128 + Signal::SIGKILL as u8 {
            self.0.renew_or_end();
            self.0.control.check_not_killed()?;
        }
        Ok(status)
    }

    /// Renews the lease now, and returns whether the cluster has confirmed it.
    pub(super) fn confirm(&mut self) -> bool {
        matches!(self.0.renew(), Renewal::Until(_))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Holder { candidate, control } = &self.0;
        // Otherwise it is lost, or the cluster does not respond.
        if !control.is_expired()
            && let Err(error) = candidate.release()
        {
            let name = candidate.name();
            log::warn!("cannot release the lease {name:?}, so it has to expire: {error}");
        }
    }
}

/// What the guard needs to release the lease of an `exec` that has died.
#[derive(Parser)]
#[command(no_binary_name = true)]
pub(super) struct Release {
    #[command(flatten)]
    tls: Tls,
    #[arg(long)]
    lease: String,
    #[arg(long)]
    holder: String,
}

impl Release {
    /// Returns the options that release this candidate's lease.
    pub(super) fn options(candidate: &Candidate, target: &Target) -> Result<Vec<OsString>> {
        let options = [("lease", candidate.name()), ("holder", candidate.id())];
        let mut options =
            Vec::from(options.map(|(name, value)| format!("--{name}={value}").into()));
        for (variable, value) in target.tls.variables()? {
            options.push(
                variable
                    .replace("DQ_", "--")
                    .replace('_', "-")
                    .to_lowercase()
                    .into(),
            );
            options.extend((variable != "DQ_INSECURE").then_some(value));
        }
        Ok(options)
    }

    /// Takes the result of [`Release::options`].
    pub(super) fn run(options: &[OsString], roster: Roster) -> Result<()> {
        let Release { tls, lease, holder } = Release::try_parse_from(options)?;
        let pool = quick(tls.client()?).connect_lazy(roster, DATABASE);
        if release(&pool, &lease, &holder)? {
            log::info!("released the lease {lease:?}");
        }
        instances::remove(&pool, &holder);
        Ok(())
    }
}
