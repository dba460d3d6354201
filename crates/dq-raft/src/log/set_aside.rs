//! Automatic recovery: a start without the damaged end of the log.
//!
//! The damaged segments get names that begin with `corrupt-`, as in C dqlite. They may hold entries that this node has
//! acknowledged, so a candidate that lacks those must not win with its vote: the node counts as one that has
//! [lost its log](crate::log::lost) until a leader has completed it.
//!
//! With one voter or two no such candidate can win, and the vote is needed: an entry was acknowledged when all of them
//! had it. The newest configuration that can be read decides, also if it is in a damaged segment. If a later one may be
//! what is damaged, two voters count as three.

use dq_wire::disk::names::FileName;
use dq_wire::disk::segment::{BATCH_ENTRIES_MAX, Batches, SEGMENT_HEAD};
use dq_wire::entry::decode_batch_header;
use dq_wire::{Configuration, EntryKind, Reader, Role};

use crate::disk::{Disk, Listed};
use crate::log::analysis::{Analysis, RecoverError, RecoverOptions, Suspect, set_aside};
use crate::log::execute::execute;
use crate::log::format;
use crate::log::identity;
use crate::log::load::{last_nonzero, view_segment_file};
use crate::log::lost;
use crate::log::plan::FileOp;
use crate::log::recover::{analyze, analyze_files};
use crate::log::survey::Survey;
use crate::log::torn::{self, CHECKSUMS_SIZE};

/// As [`analyze`], but sets a damaged end of the log aside if the options say so. If the rest cannot be read either,
/// nothing is changed.
pub(crate) fn analyze_or_set_aside<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
) -> Result<Analysis, RecoverError> {
    let files = disk.list()?;
    let (detail, suspect) = match analyze_files(disk, &files, options) {
        Err(RecoverError::Corrupt {
            detail, suspect, ..
        }) if options.auto_recovery && suspect != Suspect::None => (detail, suspect),
        analysis => return analysis,
    };
    let damaged = damaged_files(&files, suspect);
    let is_left = |file: &Listed| {
        damaged
            .iter()
            .all(|damaged| damaged.to_string() != file.name)
    };
    let left: Vec<Listed> = files.iter().filter(|file| is_left(file)).cloned().collect();
    let rest = analyze_files(disk, &left, options)?;
    ::log::error!("setting damaged segments aside: {detail}");

    let mut configuration = identity::configuration(&rest.recovered);
    let mut is_newest = true;
    for file in damaged.iter().rev() {
        let (found, is_last) = last_configuration(disk, &file.to_string());
        is_newest = is_last && (is_newest || found.is_some());
        configuration = found.or(configuration);
    }
    let servers = configuration.iter().flat_map(|c| &c.servers);
    let voters = servers.filter(|server| server.role == Role::Voter).count();
    if (voters > 2 || voters == 2 && !is_newest) && rest.recovered.lost_log.is_none() {
        lost::store(disk, Some((0, 0)))?;
    }
    for file in &damaged {
        execute(
            disk,
            &[set_aside(file, options.now_nanos), FileOp::SyncDirectory],
        )?;
    }
    analyze(disk, options)
}

/// Returns the files that automatic recovery sets aside, from the end, so that a crash in between leaves no gap.
fn damaged_files(files: &[Listed], suspect: Suspect) -> Vec<FileName> {
    let survey = Survey::of(files);
    let (closed, open_from) = match suspect {
        Suspect::OpenFrom(counter) => (None, counter),
        Suspect::LastClosed(segment) => (Some(format::closed_segment(segment)), 0),
        Suspect::None => return Vec::new(),
    };
    let open = survey.open.into_iter().rev();
    let open = open.filter(|counter| *counter >= open_from);
    let open = open.map(|counter| FileName::OpenSegment { counter });
    open.chain(closed).collect()
}

/// Returns the last configuration that can be read in a segment, whatever else is damaged, and whether no later one can
/// be in the damaged parts.
fn last_configuration<D: Disk>(disk: &D, name: &str) -> (Option<Configuration>, bool) {
    let Ok(content) = view_segment_file(disk, name) else {
        return (None, false);
    };
    let used = last_nonzero(&content).map_or(0, |last| last + 1);
    let (mut last, mut is_last) = (None, true);
    let mut at = SEGMENT_HEAD.len();
    while at < used {
        let next = torn::next_batch(&content, at, used);
        is_last &= !may_change_members(&content[..next.unwrap_or(used)], at);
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

/// Returns whether the damaged batches from `at` to the end can hold a change of the members. Their headers tell, as far
/// as they make sense, and entries that look like one.
fn may_change_members(damaged: &[u8], mut at: usize) -> bool {
    while at < damaged.len() {
        let mut reader = Reader::at(damaged, (at + CHECKSUMS_SIZE).min(damaged.len()));
        let entries = decode_batch_header(&mut reader, BATCH_ENTRIES_MAX).unwrap_or_default();
        if entries.is_empty() {
            return true;
        }
        for entry in entries {
            let data = &damaged[reader.offset()..];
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
