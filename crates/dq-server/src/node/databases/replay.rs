//! Rebuilds databases from log entries without running a node.

use std::borrow::Borrow;

use bytes::Bytes;
use dq_raft::{EntryKind, LogEntry};
use dq_vfs::Version;

use super::apply::{Change, change};
use super::pieces::Unfinished;

/// A list of databases, each with its name and one version.
pub type Databases = Vec<(Bytes, Version)>;

/// Applies log entries to `databases` in order, without running a node.
///
/// # Errors
/// An entry cannot be applied. The error gives its index and the reason.
pub fn replay(
    entries: impl IntoIterator<Item: Borrow<LogEntry>>,
    databases: &mut Databases,
) -> Result<(), String> {
    let mut unfinished = Unfinished::default();
    for entry in entries {
        let entry = entry.borrow();
        unfinished.see_term(entry.term);
        if entry.kind != EntryKind::Command {
            continue;
        }
        let at = |why| format!("entry {}: {why}", entry.index);
        let frames = match change(&entry.payload).map_err(at)? {
            Change::Frames(frames) => frames,
            Change::Undo => {
                unfinished.end();
                continue;
            }
            Change::Nothing => continue,
        };
        let name = frames.database.clone();
        let known = databases.iter_mut().find(|(known, _)| *known == name);
        let base = match &known {
            Some((_, version)) => version.clone(),
            None => Version::empty(1),
        };
        // Version numbers only need to increase.
        let number = base.number() + 1;
        let next = match frames.piece {
            None => frames.apply_to(&base, number).map(Some),
            Some(_) => unfinished.apply(entry.term, frames, &base, number),
        };
        match (next.map_err(at)?, known) {
            (Some(next), Some((_, version))) => *version = next,
            (Some(next), None) => databases.push((name, next)),
            (None, _) => {}
        }
    }
    Ok(())
}
