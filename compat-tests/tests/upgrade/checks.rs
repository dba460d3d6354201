//! What must hold after each restart.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use dq_blackbox::program::Run;
use dq_blackbox::testutil::{TIMEOUT, retry};
use rusqlite::Connection;

use crate::deployment::{Deployment, Host, Release};
use crate::load::{DATABASE, Outcomes, value};

type Rows = BTreeMap<i64, String>;

/// Reads each node's own copy, since a query would only show the leader's.
pub(crate) fn nodes_have_the_rows(deployment: &Deployment, outcomes: &Outcomes) {
    for (node, server) in deployment.nodes.iter().enumerate() {
        retry(TIMEOUT, || {
            let compared = rows_at(deployment, server.address());
            let compared = compared.and_then(|rows| Ok(compare(&rows, outcomes)?));
            compared.map_err(|error| format!("node {node}: {error}"))
        });
    }
}

/// `voters` are the nodes that must have kept their votes.
pub(crate) fn roles_are_right(deployment: &Deployment, voters: Option<&[usize]>) {
    let found = deployment.wait_for_roles();
    if let Some(voters) = voters {
        assert_eq!(found, voters, "the restart has moved a vote");
    }
}

pub(crate) fn backup_has_the_rows(deployment: &Deployment, outcomes: &Outcomes) {
    retry(TIMEOUT, || {
        // A restore costs more than this wait for the next changes.
        sleep(Duration::from_millis(500));
        let (mut databases, _) = deployment.backups.restore(None)?;
        let rows = databases.remove(DATABASE).unwrap_or_default();
        compare(&rows, outcomes).map_err(|error| format!("the backup has stopped: {error}"))
    });
}

/// Each release has continued the other's backup instead of starting anew, and both can read all of it.
pub(crate) fn backup_is_one_stream(deployment: &Deployment) {
    let backups = &deployment.backups;
    let (full, periods) = (backups.full_backups(), backups.periods("restorable"));
    assert_eq!((full.len(), periods.len()), (1, 1), "{full:?} {periods:?}");
    for release in [Release::Previous, Release::Current] {
        let mut list = Command::new(release.file(Host::Server));
        list.args(["list-backups", "--verify", &backups.path]);
        list.succeeds();
        let dir = tempfile::tempdir().expect("a directory");
        let mut restore = Command::new(release.file(Host::Server));
        restore.args(["restore", "--latest", &backups.path, "--to"]);
        restore.arg(dir.path().join("restored")).succeeds();
    }
}

/// Fails if rows are missing, which may still arrive, and panics if a row is wrong.
fn compare(rows: &Rows, outcomes: &Outcomes) -> Result<(), String> {
    for (id, found) in rows {
        assert_eq!(*found, value(*id), "row {id}");
        assert!(!outcomes.refused.contains(id), "row {id} was refused");
    }
    let acknowledged = outcomes.acknowledged.iter();
    let missing = Vec::from_iter(acknowledged.filter(|id| !rows.contains_key(*id)));
    match missing.first() {
        None => Ok(()),
        Some(id) => Err(format!(
            "{} acknowledged rows are missing, from row {id} on",
            missing.len()
        )),
    }
}

fn rows_at(deployment: &Deployment, address: &str) -> Result<Rows, Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    for file in deployment.cluster().dump_from(address, DATABASE)? {
        fs::write(dir.path().join(file.name), file.data)?;
    }
    let db = Connection::open(dir.path().join(DATABASE))?;
    let integrity: String = db.query_row("PRAGMA integrity_check", (), |row| row.get(0))?;
    assert_eq!(integrity, "ok", "{address}");
    let mut query = db.prepare("SELECT id, v FROM t")?;
    let rows = query.query_map((), |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<Result<_, _>>()?)
}
