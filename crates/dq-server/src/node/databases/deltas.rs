//! Turns the pages of a commit into deltas against the version before it, and back.
//!
//! Old pages come from the snapshot and the log, never from a slot that is updated in place. So a torn write cannot damage
//! them. But a delta cannot be applied if the disk has damaged its old page, which no other member has by then. So the first
//! change to a page after a checkpoint is sent whole, and deltas refer only to pages that were written recently.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_vfs::{DamagedPage, PAGE_SIZE, Page, PageNo, ReadAhead, Version};
use dq_wire::command::{Deltas, encode_deltas, set_commit_id};
use dq_wire::page_delta::ZEROS;
use dq_wire::pages::CommitId;

use super::apply::EntryError;
use super::{EMPTY_BASE, base_id};

fn old_page<'a>(
    name: &[u8],
    base: &'a Version,
    number: PageNo,
) -> Result<&'a [u8; PAGE_SIZE], DamagedPage> {
    Ok(base.try_read(name, number)?.map_or(ZEROS, Page::bytes))
}

/// Returns the DELTAS command for the pages that turn `base` into `result`, or `None` if they should be sent whole.
pub(crate) fn encode(
    name: &[u8],
    (base, result): (&Version, &Version),
    pages: &BTreeMap<PageNo, Page>,
    id: Option<CommitId>,
) -> Option<Bytes> {
    // An empty base may differ between nodes.
    if base_id(base) == EMPTY_BASE || pages.len() > Deltas::PAGES_MAX {
        return None;
    }
    if base.is_any_stored(pages.keys().copied()) {
        return None;
    }
    let changes = pages
        .iter()
        .map(|(no, page)| Some((no.0, old_page(name, base, *no).ok()?, page.bytes())));
    let changes = changes.collect::<Option<Vec<_>>>()?.into_iter();
    let mut command = encode_deltas(name, (base.fingerprint(), result.fingerprint()), changes);
    if let Some(id) = id {
        set_commit_id(&mut command, id);
    }
    // Whole pages share their memory with the database and need no decoding, which outweighs a small saving.
    let is_worthwhile = command.len() <= pages.len() * PAGE_SIZE / 4 * 3;
    // The copy has no spare capacity, which the log cache would not count.
    is_worthwhile.then(|| Bytes::copy_from_slice(&command))
}

/// Returns the version that the deltas make of `base`.
pub(super) fn apply(
    deltas: &Deltas<'_>,
    base: &Version,
    number: u64,
) -> Result<Version, EntryError> {
    let mut pages = Vec::with_capacity(deltas.page_count());
    let (mut read_ahead, mut damaged) = (ReadAhead::default(), None);
    let expanded = deltas.expand(
        |no| {
            read_ahead.record(base, PageNo(no));
            old_page(deltas.name, base, PageNo(no)).unwrap_or_else(|page| {
                damaged.get_or_insert(page.page_no);
                ZEROS
            })
        },
        |no, page| pages.push((PageNo(no), Page::copy_from(page))),
    );
    if let Some(page_no) = damaged {
        return Err(EntryError::DamagedBase(page_no));
    }
    expanded.map_err(|no| EntryError::BadDelta(PageNo(no)))?;
    let version = base.apply(number, &pages).map_err(EntryError::BadPages)?;
    if version.fingerprint() != deltas.after {
        return Err(EntryError::WrongResult);
    }
    Ok(version)
}
