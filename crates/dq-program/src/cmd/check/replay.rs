//! Applies the log, since files that are each intact may still not belong together.

use dq_raft::disk::Disk;
use dq_raft::log::check::StartReport;
use dq_raft::log::plan::FileOp;
use dq_raft::log::recover::Analysis;
use dq_server::internals::node::apply::{self, Databases, EntryError, ReplayError};
use dq_server::internals::{snapshot, stale_segment};

/// Returns why a node could not apply this log. A corrupt snapshot is left to the check of the files.
pub(crate) fn refusal(disk: &impl Disk, analysis: &Analysis) -> Option<StartReport> {
    let (file, detail) = match stale_segment(disk, analysis).ok()? {
        Some(stale) => (stale.file.clone(), stale.error().to_string()),
        None => {
            let error = first_error(disk, analysis)?;
            let file = file_of(analysis, error.index).unwrap_or_default();
            let detail = match error.cause {
                EntryError::DamagedBase(_) => format!("{file} cannot be applied: {error}"),
                _ => format!(
                    "{file} does not fit the data before it ({error}); if the directory was copied while its node was \
                     running, stop the node and copy it again"
                ),
            };
            (file, detail)
        }
    };
    Some(StartReport::Refuses {
        file,
        detail,
        can_recover_automatically: false,
    })
}

fn first_error(disk: &impl Disk, analysis: &Analysis) -> Option<ReplayError> {
    let log = &analysis.recovered;
    let (mut databases, covered) = match &log.snapshot {
        Some(meta) => (snapshot::load_snapshot(disk, meta).ok()?, meta.index),
        None => (Databases::new(), 0),
    };
    // A node drops these before it applies any entry.
    databases.retain(|(_, version)| !version.holds_nothing());
    let entries = log.entries.iter().filter(|entry| entry.index > covered);
    apply::replay(entries, &mut databases).err()
}

/// Returns the file that has an entry. The analysis knows an open segment by the name that a start would give it.
fn file_of(analysis: &Analysis, index: u64) -> Option<String> {
    let closed = analysis
        .segments()
        .iter()
        .find(|it| index <= it.last)?
        .file_name();
    let open = analysis.repairs.iter().find_map(|repair| match repair {
        FileOp::Rename { from, to } if *to == closed => Some(from.clone()),
        _ => None,
    });
    Some(open.unwrap_or(closed))
}
