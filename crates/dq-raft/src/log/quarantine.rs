//! Automatic recovery: quarantines a corrupt log tail so that the node can start without it.
//!
//! The corrupt segments are renamed to `corrupt-…`, as in C dqlite. They may hold entries that this node acknowledged,
//! so its vote must not elect a candidate that lacks them. The node is therefore treated as having [lost its
//! log](crate::log::lost) until a leader has caught it up.
//!
//! With one or two voters, every voter has every committed entry, so no such candidate can win, and this node's vote is
//! needed for a quorum. Voters are counted in the newest readable configuration, even if it is in a corrupt segment. If
//! the corrupt part might hide a newer one, two voters are treated as three.

use dq_wire::disk::names::FileName;
use dq_wire::disk::segment::{BATCH_ENTRIES_MAX, Batches, SEGMENT_HEAD};
use dq_wire::entry::decode_batch_header;
use dq_wire::{Configuration, EntryKind, Reader};

use crate::disk::{Disk, Listed};
use crate::log::analysis::{Analysis, RecoverError, RecoverOptions, Suspect, set_aside};
use crate::log::execute::execute;
use crate::log::format;
use crate::log::identity;
use crate::log::listing::Listing;
use crate::log::load::{last_nonzero, view_segment_file};
use crate::log::lost;
use crate::log::plan::FileOp;
use crate::log::recover::{analyze, analyze_files};
use crate::log::synced::Loss;
use crate::log::torn::{self, CHECKSUMS_SIZE};

/// A corrupt log tail that is to be set aside.
pub(crate) struct Quarantine {
    /// The files, newest first.
    corrupt: Vec<FileName>,
}

/// Analyzes a directory without its corrupt log tail, if it has one and the options allow that. Changes nothing.
pub(crate) fn analyze_with_quarantine<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
) -> Result<(Analysis, Option<Quarantine>), RecoverError> {
    let files = disk.list()?;
    let (cause, suspect) = match analyze_files(disk, &files, options) {
        Err(RecoverError::Corrupt {
            file,
            detail,
            suspect,
        }) if options.auto_recovery && suspect != Suspect::None => ((file, detail), suspect),
        analysis => return Ok((analysis?, None)),
    };
    let corrupt = files_to_quarantine(&files, suspect);
    let is_left = |file: &Listed| corrupt.iter().all(|name| name.to_string() != file.name);
    let left: Vec<Listed> = files.iter().filter(|file| is_left(file)).cloned().collect();
    let mut rest = analyze_files(disk, &left, options)?;
    let mut configuration = identity::configuration(&rest.recovered);
    let mut is_newest = true;
    for file in corrupt.iter().rev() {
        let (found, is_last) = last_configuration(disk, &file.to_string());
        is_newest = is_last && (is_newest || found.is_some());
        configuration = found.or(configuration);
    }
    let members = (&configuration.unwrap_or_default(), is_newest);
    rest.loss = Some(Loss::new(cause, identity::read(disk)?, members, (0, 0)));
    Ok((rest, Some(Quarantine { corrupt })))
}

impl Quarantine {
    /// Sets the files aside, and returns the analysis of the directory as it is then. `rest` is that of the other files.
    pub(crate) fn execute<D: Disk>(
        self,
        disk: &D,
        rest: &Analysis,
        options: &RecoverOptions,
    ) -> Result<Analysis, RecoverError> {
        if let Some(loss) = &rest.loss {
            ::log::error!("setting corrupt segments aside: {}", loss.detail);
            if loss.goal.is_some() && lost::read(disk)?.is_none() {
                lost::store(disk, loss.goal)?;
            }
        }
        for file in &self.corrupt {
            execute(
                disk,
                &[set_aside(file, options.now_nanos), FileOp::SyncDirectory],
            )?;
        }
        analyze(disk, options)
    }
}

/// Returns the files to quarantine, newest first so that a crash partway through leaves no gap.
fn files_to_quarantine(files: &[Listed], suspect: Suspect) -> Vec<FileName> {
    let listing = Listing::of(files);
    let (closed, open_from) = match suspect {
        Suspect::OpenFrom(counter) => (None, counter),
        Suspect::LastClosed(segment) => (Some(format::closed_segment(segment)), 0),
        Suspect::None => return Vec::new(),
    };
    let open = listing.open.into_iter().rev();
    let open = open.filter(|counter| *counter >= open_from);
    let open = open.map(|counter| FileName::OpenSegment { counter });
    open.chain(closed).collect()
}

/// Returns the last readable configuration in a corrupt segment, and whether the corrupt parts are known not to hide a
/// later one.
pub(super) fn last_configuration<D: Disk>(disk: &D, name: &str) -> (Option<Configuration>, bool) {
    let Ok(content) = view_segment_file(disk, name) else {
        return (None, false);
    };
    let used = last_nonzero(&content).map_or(0, |last| last + 1);
    let (mut last, mut is_last) = (None, true);
    let mut at = SEGMENT_HEAD.len();
    while at < used {
        let next = torn::next_batch(&content, at, used);
        is_last &= !may_hide_membership_change(&content[..next.unwrap_or(used)], at);
        let Some(begin) = next else { break };
        let mut batches = Batches::at(&content, begin);
        let entries = batches.by_ref().flatten().flat_map(|batch| batch.entries);
        let changes = entries.filter(|entry| entry.header.kind == EntryKind::Change);
        let configurations = changes.filter_map(|c| Configuration::decode(&content[c.data]).ok());
        if let Some(found) = configurations.last() {
            (last, is_last) = (Some(found), true);
        }
        at = batches.offset();
    }
    (last, is_last)
}

/// Returns whether the corrupt batches from `at` on might contain a membership change, judging by their headers and by
/// whether any payload decodes as a configuration.
fn may_hide_membership_change(corrupt: &[u8], mut at: usize) -> bool {
    while at < corrupt.len() {
        let mut reader = Reader::at(corrupt, (at + CHECKSUMS_SIZE).min(corrupt.len()));
        let entries = decode_batch_header(&mut reader, BATCH_ENTRIES_MAX).unwrap_or_default();
        if entries.is_empty() {
            return true;
        }
        for entry in entries {
            let data = &corrupt[reader.offset()..];
            if entry.kind == EntryKind::Change || Configuration::decode(data).is_ok() {
                return true;
            }
            if reader.bytes(entry.size as usize).is_err() {
                return false;
            }
        }
        at = reader.offset();
    }
    false
}
