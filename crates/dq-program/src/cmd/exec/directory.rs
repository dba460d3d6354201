//! Creates the program's directory, whose owner is also that of its databases.
//!
//! A server that starts as root and drops its privileges cannot use a directory of root's, and a standby would find
//! that out only during a failover. So the active instance records that its directory has another owner.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use dq_client::Pool;
use dq_wire::codes::{AUTH, ERROR};
use nix::unistd::geteuid;

use super::{Exec, access, lease};
use crate::Result;
use crate::connect::quick;

/// Returns the directory's full path, after creating it or removing what a killed `exec` has left mounted there.
pub(super) fn prepare(exec: &Exec, current: Option<&Path>) -> Result<PathBuf> {
    let given = exec.mount.as_ref().or(exec.preload.as_ref());
    let given = given.or(exec.volume.directory()).expect("one is required");
    let explain = |error| {
        format!(
            "cannot use {}: {error}: give the directory that holds the program's databases, and check its permissions",
            given.display()
        )
    };
    let path = std::path::absolute(given).map_err(explain)?;
    dq_mount::clean_up(&path)?;
    if let Some(current) = current.filter(|_| env::current_dir().is_err()) {
        // This fails for a subdirectory that exists only in the volume. The program still starts there.
        let _ = env::set_current_dir(current);
    }
    if !path.exists()
        && nearest_owner(&path) == 0
        && let Some(uid) = recorded_owner(exec)?
    {
        bail!(
            "{} does not exist, and another instance's directory belongs to user {uid} rather than to root: create it, \
             and give it to the program's user",
            path.display()
        );
    }
    Ok(create(&path)
        .and_then(|()| path.canonicalize())
        .map_err(explain)?)
}

/// Creates a directory and its ancestors, given an absolute path. Root gives each to the owner of its parent.
pub(super) fn create(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else {
        return Ok(());
    };
    create(parent)?;
    match fs::create_dir(path) {
        Err(_) if path.is_dir() => return Ok(()),
        result => result?,
    }
    if geteuid().is_root() {
        let parent = parent.metadata()?;
        // In a container, root may lack the capability, or the owner may have no id.
        let _ = lchown(path, Some(parent.uid()), Some(parent.gid()));
    }
    Ok(())
}

/// Records the directory's owner for later standbys, unless that is root.
pub(super) fn record_owner(exec: &Exec, uid: u32) -> Result<()> {
    if uid != 0
        && let Some((pool, name)) = record(exec)?
    {
        pool.execute(dq_wire::catalog::OWNER, ())?;
        pool.execute("REPLACE INTO owner VALUES (?, ?)", (&name, i64::from(uid)))?;
    }
    Ok(())
}

fn recorded_owner(exec: &Exec) -> Result<Option<i64>> {
    let Some((pool, name)) = record(exec)? else {
        return Ok(None);
    };
    access::wait_for_cluster(exec)?;
    match pool.query_optional("SELECT uid FROM owner WHERE name = ?", (&name,)) {
        // There is no table yet, or a right is missing, which a later check explains.
        Err(error) if matches!(error.sqlite_code(), Some(ERROR | AUTH)) => Ok(None),
        result => Ok(result?),
    }
}

/// Returns where the record is, if the program has standbys and can change its user.
fn record(exec: &Exec) -> Result<Option<(Pool, String)>> {
    let Some(name) = exec.single.as_ref().filter(|_| geteuid().is_root()) else {
        return Ok(None);
    };
    let pool = quick(exec.target.tls.client()?).connect_lazy(exec.target.store(), lease::DATABASE);
    Ok(Some((pool, format!("{}{name}", exec.prefix))))
}

/// Returns the owner of a path, or of its nearest ancestor that exists.
pub(super) fn nearest_owner(path: &Path) -> u32 {
    let nearest = path.ancestors().find_map(|it| it.metadata().ok());
    nearest.map_or(0, |it| it.uid())
}
