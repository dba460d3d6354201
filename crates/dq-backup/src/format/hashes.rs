//! The page hashes of a stored state, which are all that a new writer needs to know of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_wire::pages::VersionId;
use dq_wire::tick::{ABSENT, ChangeHead, Changes};

use crate::Result;

/// Each database's version, and the hashes of its pages.
#[derive(Default)]
pub(crate) struct Hashes(pub(crate) BTreeMap<Bytes, (VersionId, Vec<u64>)>);

impl Hashes {
    /// Applies the change that `changes` is at, whose blocks are hashes.
    pub(crate) fn apply(
        &mut self,
        change: ChangeHead<'_>,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        let (name, after) = (change.database, change.after);
        let (before, mut hashes) = self.0.remove(name).unwrap_or((ABSENT, Vec::new()));
        if before != change.before {
            bail!("it changes another version of a database");
        }
        hashes.try_reserve((after.page_count as usize).saturating_sub(hashes.len()))?;
        hashes.resize(after.page_count as usize, 0);
        while let Some((number, hash)) = changes.next_page()? {
            hashes[number as usize - 1] = u64::from_le_bytes(hash.try_into()?);
        }
        if after != ABSENT {
            self.0.insert(Bytes::copy_from_slice(name), (after, hashes));
        }
        Ok(())
    }

    pub(crate) fn match_fingerprints(&self) -> bool {
        self.0.values().all(|(id, hashes)| {
            hashes.iter().copied().fold(0, u64::wrapping_add) % (1 << 56) == id.fingerprint
        })
    }
}
