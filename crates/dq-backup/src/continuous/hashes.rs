//! The page hashes of a stored state, which are all that a new writer needs to know of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_wire::pages::VersionId;
use dq_wire::tick::{ABSENT, Change};

use crate::Result;

/// Each database's version, and the hashes of its pages.
#[derive(Default)]
pub(super) struct Hashes(pub(super) BTreeMap<Bytes, (VersionId, Vec<u64>)>);

impl Hashes {
    /// Applies a change whose blocks are hashes.
    pub(super) fn apply(&mut self, change: &Change<'_>) -> Result<()> {
        let (name, after) = (change.head.database, change.head.after);
        let (before, mut hashes) = self.0.remove(name).unwrap_or((ABSENT, Vec::new()));
        if before != change.head.before {
            bail!("it changes another version of a database");
        }
        hashes.try_reserve((after.page_count as usize).saturating_sub(hashes.len()))?;
        hashes.resize(after.page_count as usize, 0);
        for &(number, hash) in &change.pages {
            hashes[number as usize - 1] = u64::from_le_bytes(hash.try_into()?);
        }
        if after != ABSENT {
            self.0.insert(Bytes::copy_from_slice(name), (after, hashes));
        }
        Ok(())
    }

    pub(super) fn match_fingerprints(&self) -> bool {
        self.0.values().all(|(id, hashes)| {
            hashes.iter().copied().fold(0, u64::wrapping_add) % (1 << 56) == id.fingerprint
        })
    }
}
