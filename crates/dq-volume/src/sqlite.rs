//! Recognises SQLite's commits, which need not involve a sync. See <https://sqlite.org/fileformat2.html>.
//!
//! It goes by what a file contains after a write, because the kernel splits writes, and releases of SQLite order them
//! differently.

use std::io;

use dq_wire::wal::{FRAME_HEADER_SIZE, WAL_HEADER_SIZE};

use crate::tree::Tree;

pub(crate) const JOURNAL_HEADER_SIZE: u64 = 28;
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The lowest bit is set if the checksums are computed on big-endian words.
const WAL_MAGIC: u32 = 0x377f_0682;

/// What a file is to SQLite, judging by its name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Plain,
    Wal,
    /// SQLite rebuilds it after a crash.
    WalIndex,
    Journal {
        database: Option<u64>,
    },
}

impl Role {
    pub(crate) fn of(tree: &Tree, parent: u64, name: &[u8]) -> Role {
        let find = |stem: &[u8], suffix: &[u8]| tree.child(parent, &[stem, suffix].concat());
        if name.ends_with(b"-wal") {
            Role::Wal
        } else if let Some(stem) = name.strip_suffix(b"-journal") {
            Role::Journal {
                database: find(stem, b""),
            }
        } else if let Some(stem) = name.strip_suffix(b"-shm")
            && find(stem, b"").and(find(stem, b"-wal")).is_some()
        {
            Role::WalIndex
        } else {
            Role::Plain
        }
    }
}

/// Returns whether the byte before `end` is in a valid commit frame of a WAL of `size` bytes. `read` takes an offset and
/// a length.
pub(crate) fn ends_in_commit(
    end: u64,
    size: u64,
    mut read: impl FnMut(u64, u64) -> io::Result<Vec<u8>>,
) -> io::Result<bool> {
    let (first, frame_header) = (WAL_HEADER_SIZE as u64, FRAME_HEADER_SIZE as u64);
    let header = read(0, first)?;
    let (magic, page_size) = (word(&header, 0), word(&header, 8));
    if end <= first || magic & !1 != WAL_MAGIC || !is_size(page_size) {
        return Ok(false);
    }
    let frame_size = frame_header + u64::from(page_size);
    let start = first + (end - 1 - first) / frame_size * frame_size;
    if start + frame_size > size {
        return Ok(false);
    }
    let frame = read(start, frame_size)?;
    let (database_size, salts) = (word(&frame, 4), &frame[8..16]);
    if database_size == 0 || salts != &header[16..24] {
        return Ok(false);
    }
    // Both kinds of header end with their checksum.
    let previous_end = if start == first {
        first
    } else {
        start - u64::from(page_size)
    };
    let previous = read(previous_end - 8, 8)?;
    let mut sum = [word(&previous, 0), word(&previous, 4)];
    for part in [&frame[..8], &frame[FRAME_HEADER_SIZE..]] {
        for pair in part.as_chunks().0 {
            let pair = if magic & 1 == 0 {
                u64::from_le_bytes(*pair)
            } else {
                u64::from_be_bytes(*pair).rotate_left(32)
            };
            sum[0] = sum[0].wrapping_add(pair as u32).wrapping_add(sum[1]);
            sum[1] = sum[1]
                .wrapping_add((pair >> 32) as u32)
                .wrapping_add(sum[0]);
        }
    }
    Ok(sum == [word(&frame, 16), word(&frame, 20)])
}

/// Returns whether a journal's header is that of an open transaction. Its magic number may be zeros until it is synced.
pub(crate) fn is_open_journal(header: &[u8]) -> bool {
    (header[..8] == JOURNAL_MAGIC || header[..8] == [0; 8])
        && is_size(word(header, 20))
        && is_size(word(header, 24))
}

/// Returns whether this can be the size of a sector or a page.
fn is_size(size: u32) -> bool {
    size.is_power_of_two() && (32..=65536).contains(&size)
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
