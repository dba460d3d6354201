//! Page 1: its content in an empty database, and its schema cookie.

use dq_wire::sqlite_header::{self, IndexedBy, PREFIX, SCHEMA_COOKIE, SQLITE_VERSION};

use crate::PAGE_SIZE;

/// Page 1 of a database in WAL mode that has no tables.
pub(crate) fn empty() -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    page[..PREFIX.len()].copy_from_slice(PREFIX);
    // The page count.
    page[31] = 1;
    // A table leaf without cells.
    page[sqlite_header::SIZE..][..8].copy_from_slice(&[13, 0, 0, 0, 0, 0x10, 0, 0]);
    page
}

/// Makes SQLite reload its schema when the database may have been replaced.
///
/// SQLite keeps its parsed schema while the cookie is unchanged. A replacement with the same cookie
/// would make it write to the wrong tables, so it sees the stored cookie plus an offset.
#[derive(Default)]
pub(crate) struct SchemaCookie {
    offset: u32,
    /// The latest cookie that SQLite has read or committed.
    shown: Option<u32>,
    is_suspect: bool,
    /// The header that was read last does not say that an application computes the indexes.
    pub(crate) lacks_mark: bool,
}

impl SchemaCookie {
    /// Makes the next cookie that SQLite reads differ from the earlier ones.
    pub(crate) fn invalidate(&mut self) {
        self.is_suspect = true;
    }

    /// Turns a stored page 1 into the one that SQLite sees.
    pub(crate) fn show(&mut self, page: &mut [u8; PAGE_SIZE]) {
        self.lacks_mark = page[SQLITE_VERSION..][..4] != [0; 4];
        let stored = cookie(page);
        if std::mem::take(&mut self.is_suspect)
            && let Some(shown) = self.shown
            && stored.wrapping_add(self.offset) <= shown
        {
            self.offset = shown.wrapping_add(1).wrapping_sub(stored);
        }
        let shown = stored.wrapping_add(self.offset);
        self.shown = Some(shown);
        set_cookie(page, shown);
    }

    /// Turns a page 1 that SQLite wrote into the one to store.
    pub(crate) fn store(&mut self, page: &mut [u8; PAGE_SIZE]) {
        let shown = cookie(page);
        self.shown = Some(shown);
        set_cookie(page, shown.wrapping_sub(self.offset));
        // A node would take another version for a reason to rebuild indexes, with functions that are not the application's.
        IndexedBy::Application.store(page);
        self.lacks_mark = false;
    }
}

fn cookie(page: &[u8; PAGE_SIZE]) -> u32 {
    u32::from_be_bytes([
        page[SCHEMA_COOKIE],
        page[SCHEMA_COOKIE + 1],
        page[SCHEMA_COOKIE + 2],
        page[SCHEMA_COOKIE + 3],
    ])
}

fn set_cookie(page: &mut [u8; PAGE_SIZE], cookie: u32) {
    page[SCHEMA_COOKIE..SCHEMA_COOKIE + 4].copy_from_slice(&cookie.to_be_bytes());
}
