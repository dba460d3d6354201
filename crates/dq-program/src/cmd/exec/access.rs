//! Checks that the cluster will serve the program, before it starts.

use std::thread;
use std::time::Instant;

use dq_client::internals::Obstacle;
use dq_client::internals::pages::Reads;
use dq_client::{ErrorKind, Right, Rights};
use dq_sqlite_vfs::stubs;
use dq_wire::codes::AUTH;

use super::{Exec, TICK, lease};
use crate::Result;
use crate::connect::quick;

/// Returns a function that lists the file names of the program's databases.
pub(super) fn lister(exec: &Exec) -> Result<impl Fn() -> dq_client::Result<Vec<String>> + use<>> {
    let (config, rights) = (quick(exec.target.tls.client()?), rights(exec)?);
    let (nodes, prefix) = (exec.target.store(), exec.prefix.clone());
    // --single and --import must not take an existing database for missing.
    let is_local = exec.reads()? == Reads::Local
        && exec.single.is_none()
        && !exec.import
        && exec.volume.database().is_none();
    Ok(move || {
        let list = |reads| stubs::list(config.clone(), nodes.clone(), &rights, &prefix, reads);
        if is_local && let Ok(names) = list(Reads::Local) {
            return Ok(names);
        }
        list(Reads::Linearizable)
    })
}

/// Waits for the cluster, and returns the file names of the program's databases.
pub(super) fn wait_for_cluster(exec: &Exec) -> Result<Vec<String>> {
    let (list, start) = (lister(exec)?, Instant::now());
    let mut has_logged = false;
    loop {
        let error = match list() {
            Ok(names) => return Ok(names),
            Err(error) => error,
        };
        if error.kind() == ErrorKind::Protocol {
            bail!("{error}: exec needs a leader that runs dq; see `dq-server status`");
        } else if error.obstacle() == Some(Obstacle::TlsRequired) {
            return Err(error.into());
        } else if error.sqlite_code() == Some(AUTH) {
            bail!(
                "{error}: issue a certificate with `dq-server cert client NAME --write DATABASE`"
            );
        } else if start.elapsed() >= exec.wait {
            bail!(
                "the cluster is unavailable: {error}; check --server and `dq-server status`, or raise --wait"
            );
        } else if !std::mem::replace(&mut has_logged, true) {
            log::info!("waiting for the cluster: {error}");
        }
        thread::sleep(TICK);
    }
}

/// Fails if the certificate cannot write any database that the program could open, or the lease.
pub(super) fn check_rights(exec: &Exec, existing: &[String]) -> Result<()> {
    let rights = rights(exec)?;
    let refuse = |name: &str, or: &str| {
        bail!(
            "not authorized: the certificate has {rights}, and no write access to {name}: issue one with \
             `dq-server cert client NAME --write {name}`{or}"
        )
    };
    let may_write = |name: &[u8]| rights.allows(Right::Write(name));
    let leases = lease::DATABASE.as_bytes();
    if let Some(volume) = exec.volume.database() {
        if !may_write(volume.as_bytes()) {
            return refuse(volume, &format!(" and `--write {}`", lease::DATABASE));
        } else if !may_write(leases) {
            return refuse(lease::DATABASE, " added, which --volume needs");
        }
        return Ok(());
    }
    let example = exec.prefix.clone() + existing.first().map_or("FILE", String::as_str);
    let mut own = rights.databases().chain([example.as_bytes()]);
    let writes_any = own
        .any(|name| name.starts_with(exec.prefix.as_bytes()) && name != leases && may_write(name));
    if !writes_any && !exec.allow_read_only {
        return refuse(&example, ", or pass --allow-read-only");
    }
    if exec.single.is_some() && !may_write(leases) {
        return refuse(lease::DATABASE, " added, which --single needs");
    }
    Ok(())
}

fn rights(exec: &Exec) -> Result<Rights> {
    let tls = exec.target.tls.config()?;
    Ok(tls.map_or_else(Rights::all, |tls| tls.rights()))
}
