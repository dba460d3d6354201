//! Programs that connect to the cluster by themselves: their environment, and `--single` without a directory.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use dq_sqlite_vfs::usage;
use dq_wire::lease::{self as wire, Fence};

use super::guard::Guard;
use super::lease::{self, Lease, Release};
use super::signals::Signals;
use super::{Exec, access, program, unused};
use crate::Result;

/// Passes the cluster, the credentials and the lease on to `libdq_sqlite.so`.
pub(super) fn configure(exec: &Exec, fence: Option<Fence>, guard: &mut Guard) -> Result<()> {
    let (roster, command) = (exec.target.store(), &mut guard.command);
    command
        .env("DQ_SERVER", roster.addresses()?.join(","))
        .env(wire::CLUSTER_VARIABLE, roster.identity_text())
        .env("DQ_SQLITE_READS", exec.reads()?.name());
    if let Some(Fence { lease, holder }) = fence {
        let values = [lease, holder].map(OsString::from_vec);
        command.envs(wire::VARIABLES.into_iter().zip(values));
    }
    command.envs(exec.target.tls.variables()?);
    guard.passes_secret = true;
    Ok(())
}

/// Runs a program that loads the extension, once this instance has the lease with this name.
pub(super) fn run_single(
    exec: &Exec,
    name: &str,
    mut guard: Guard,
    signals: &Signals,
) -> Result<u8> {
    access::check_rights(exec, &access::wait_for_cluster(exec)?)?;
    if let Some(status) = program::check(&exec.program[0], None, None) {
        return Ok(status);
    }
    let (mut candidate, control) = (lease::candidate(exec, name)?, guard.control());
    (guard.command).args(Release::options(&candidate, &exec.target)?);
    signals.defer();
    if let Some(status) = lease::acquire(&mut candidate, &control, signals) {
        return Ok(status);
    }
    let fence = candidate.fence();
    let mut lease = Lease::keep(candidate, control.clone())?;
    configure(exec, Some(fence), &mut guard)?;
    let listener = usage::Listener::new(&mut guard.command)?;
    let run = || lease.explain(guard.run(&exec.program, signals)?);
    let warning = (unused::EXTENSION, None);
    unused::watch(
        warning,
        &control,
        || listener.has_report(),
        |_, _| Ok(()),
        run,
    )
}
