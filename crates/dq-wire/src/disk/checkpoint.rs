//! The content of a checkpoint: a snapshot that names slots of the [page file](super::names::PAGE_FILE) instead of containing
//! the pages.
//!
//! ```text
//! "dq-pages" (format), u64 number of databases, the seal
//! per database: its header as in any snapshot, and one entry for each page
//! ```
//!
//! It never leaves the node's directory.

/// The first word. No other implementation accepts it as a snapshot's format.
pub const FORMAT: [u8; 8] = *b"dq-pages";

/// The size of a page's entry, and of the seal, in bytes.
pub const ENTRY_SIZE: usize = 12;

/// The slot of a page that is not stored, and counts as zeros.
const NO_SLOT: u32 = u32::MAX;

/// Where a page is, and what it should contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredPage {
    /// Its offset in the page file, divided by the page size.
    pub slot: u32,
    /// What it adds to its database's fingerprint.
    pub hash: u64,
}

/// Encodes a page's entry.
pub fn encode_entry(page: Option<StoredPage>) -> [u8; ENTRY_SIZE] {
    let (slot, hash) = page.map_or((NO_SLOT, 0), |page| (page.slot, page.hash));
    let mut entry = [0; ENTRY_SIZE];
    entry[..4].copy_from_slice(&slot.to_le_bytes());
    entry[4..].copy_from_slice(&hash.to_le_bytes());
    entry
}

/// Decodes a page's entry.
pub fn decode_entry(entry: [u8; ENTRY_SIZE]) -> Option<StoredPage> {
    let [a, b, c, d, hash @ ..] = entry;
    let (slot, hash) = (u32::from_le_bytes([a, b, c, d]), u64::from_le_bytes(hash));
    (slot != NO_SLOT).then_some(StoredPage { slot, hash })
}
