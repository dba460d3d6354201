//! Finds the state from which a new run continues.

use super::Source;
use crate::Result;
use crate::archive::runs::{Listed, Runs, read_hashes};
use crate::format::encryption::Identities;
use crate::format::hashes::Hashes;
use crate::format::position::Position;
use crate::format::tick;
use crate::store::Store;
use crate::unavailable::Response;

/// The last stored state.
pub(super) struct Tip {
    pub(super) position: Position,
    pub(super) hashes: Hashes,
    /// The ticks since the hash list or the earlier tip from which it was read.
    pub(super) ticks: Vec<Listed>,
}

/// Returns the state at the [end](Runs::end) of the highest run, or else why a new stream has to begin.
pub(super) fn tip(
    store: &dyn Store,
    runs: &Runs,
    end: Option<(Position, Option<Listed>)>,
    key: &Identities,
) -> Response<Result<Tip>> {
    match end {
        Some((end, Some(list))) => read(store, runs, &list, end, key),
        Some((end, None)) => Ok(Err(format!("{} has no hash list", end.run.path()).into())),
        None => Ok(Err("there is none to continue".into())),
    }
}

fn read(
    store: &dyn Store,
    runs: &Runs,
    list: &Listed,
    position: Position,
    key: &Identities,
) -> Response<Result<Tip>> {
    let (mut hashes, path) = (Hashes::default(), list.position.path_of_hashes());
    let object = store.get(&path, list.size)?.unwrap_or_default();
    if let Err(why) = tick::apply_hashes(&list.position, &object, key, &mut hashes) {
        return Ok(Err(format!("{path}: {why}").into()));
    }
    advance(store, runs, (list.position, hashes), position, key)
}

/// Returns the state at `position`, given an earlier one and its hashes.
pub(super) fn advance(
    store: &dyn Store,
    runs: &Runs,
    (from, mut hashes): (Position, Hashes),
    position: Position,
    key: &Identities,
) -> Response<Result<Tip>> {
    let Some(ticks) = runs.between(store, &from, &position)? else {
        return Ok(Err(
            format!("a tick before {} is missing", position.path()).into()
        ));
    };
    for (Listed { position, .. }, object) in ticks.iter().zip(read_hashes(store, &ticks)) {
        if let Err(why) = tick::apply_hashes(position, &object?, key, &mut hashes) {
            return Ok(Err(format!("{}: {why}", position.path()).into()));
        }
    }
    if !hashes.match_fingerprints() {
        return Ok(Err(format!(
            "the hashes since {} do not add up",
            from.path()
        )
        .into()));
    }
    Ok(Ok(Tip {
        position,
        hashes,
        ticks,
    }))
}

/// Returns the cluster's key for page hashes, which would give away a short secret on an otherwise known page. It is
/// kept beside the leases, and so is never backed up.
pub(super) fn key(source: &dyn Source) -> Result<Identities> {
    if let [identity] = &source.records("backup_key", "identity")?[..] {
        return Identities::parse(identity);
    }
    let leases = source.leases()?;
    leases.execute(dq_wire::catalog::BACKUP_KEY, ())?;
    leases.execute(
        "INSERT OR IGNORE INTO backup_key VALUES (1, ?)",
        (Identities::generate()?,),
    )?;
    Identities::parse(
        &leases.query_one::<String>("SELECT identity FROM backup_key WHERE id = 1", ())?,
    )
}
