//! Decides whether C dqlite or cowsql can take a data directory over.

use dq_raft::log::check::{Report, StartReport};
use dq_raft::{EntryKind, Recovered};
use dq_server::internals::snapshot::PageCounts;
use dq_wire::Command;
use dq_wire::sqlite_header::PAGE_COUNT;

const RESTART: &str = "start dq here, let it catch up, and stop it cleanly";

const CHECKPOINT: &str = "the snapshot is a checkpoint; run dq here with \
                          --checkpoint-above never (DQ_CHECKPOINT_ABOVE=never for the C library, \
                          NodeBuilder::checkpoint_above(None) for an embedded node) until it has deleted dq-pages";

/// A spare is not told which of its entries are committed, and a stopping node writes no large snapshot.
const SNAPSHOT: &str = "start dq here, make it a standby if it is a spare, let it catch up, and stop it cleanly; with more \
                        than 1 GiB of data, run it with --snapshot-threshold 1 until it takes one, after at most 64 MiB \
                        of writes";

/// Returns why some release cannot, and what to do about it. `log` is `None` if it is unreadable, and `sizes` are those in
/// its snapshot.
pub(super) fn obstacle(
    report: &Report,
    log: Option<&Recovered>,
    sizes: PageCounts,
    is_checkpoint: bool,
) -> Option<String> {
    let (StartReport::Starts { notes, .. }, Some(log), true) =
        (&report.start, log, report.is_sound())
    else {
        return Some("the directory is not intact".to_owned());
    };
    if is_checkpoint {
        return Some(CHECKPOINT.to_owned());
    }
    if report.delta_entries() > 0 {
        return Some("the log has page deltas; turn them off first".to_owned());
    }
    // For example, C dqlite refuses the overlapping segments of an interrupted truncation.
    if !notes.is_empty() {
        return Some(format!("the log needs repairs; {RESTART}"));
    }
    let entry = unsupported_entry(log, sizes)?;
    Some(format!("{entry}; to cover it with a snapshot, {SNAPSHOT}"))
}

/// Describes an entry after the snapshot that some release cannot apply, preferring one that none can.
fn unsupported_entry(log: &Recovered, mut sizes: PageCounts) -> Option<String> {
    let covered = log.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let commands = (log.entries.iter())
        .filter(|entry| entry.index > covered && entry.kind == EntryKind::Command);
    if let Some(chunk) = commands.clone().find(|entry| entry.is_piece()) {
        return Some(format!(
            "entry {} is part of a transaction that is too large",
            chunk.index
        ));
    }
    for entry in commands {
        let bytes = entry.payload.to_bytes();
        if let Ok(Command::Frames(frames)) = Command::decode(&bytes)
            && let Some((_, header)) = frames.pages().filter(|(number, _)| *number == 1).last()
            && let Some(size) = stated_size(header)
            && let Some(before) = sizes.insert(frames.name.to_vec().into(), size)
            && size < before
        {
            return Some(format!(
                "entry {} shrinks database {:?}, which breaks cowsql and releases before 1.18.2",
                entry.index,
                String::from_utf8_lossy(frames.name)
            ));
        }
    }
    None
}

/// Returns the number of pages according to a database's first page. A deleted database states 0, but keeps that page.
fn stated_size(header: &[u8]) -> Option<u64> {
    let field = header.get(PAGE_COUNT..)?.first_chunk()?;
    Some(u32::from_be_bytes(*field).max(1).into())
}
