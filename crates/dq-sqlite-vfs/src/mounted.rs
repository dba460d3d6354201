//! A connection's database for `dq-mount`, which sees the locks and writes of a SQLite in another process.
//!
//! The mount can write to that SQLite's WAL index, but cannot read it. So the header is derived here from the WAL, the
//! way SQLite derives it. If the two ever differ, SQLite takes this one for another writer's, and drops its cache.

use crate::database::{Connection, Database, Locking};
use crate::{Error, PAGE_SIZE, Source, codes};
use dq_wire::wal::index::{self, HEADER_SIZE};
use dq_wire::wal::{self, FRAME_HEADER_SIZE, FRAME_SIZE, Location, WAL_HEADER_SIZE};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The size up to which a WAL is kept between transactions.
const KEPT_WAL_MAX: usize = 64 * FRAME_SIZE;

// Offsets in the WAL index.
const BACKFILLED: Range<usize> = 96..100;
const FIRST_READ_MARK: Range<usize> = 104..108;
const BACKFILL_ATTEMPTED: Range<usize> = 128..132;

/// The transactions of one connection in WAL mode.
pub struct Mounted {
    database: Database,
    /// The index and header of the first commit frame under the write lock.
    commit: Option<(usize, [u8; FRAME_HEADER_SIZE])>,
    /// Whether a write has failed, so that SQLite does not regard the transaction as committed.
    has_failed: bool,
}

#[expect(
    clippy::host_endian_bytes,
    reason = "the WAL index uses the host's byte order"
)]
impl Mounted {
    /// Creates the state of a new connection.
    pub fn new(source: Box<dyn Source>) -> Mounted {
        Mounted {
            database: Database::new(source, Locking::AtFirstWrite),
            commit: None,
            has_failed: false,
        }
    }

    /// Takes a read lock. If that changes the header, the snapshot outlasts one unlock, since SQLite locks again.
    pub fn lock_read(&mut self) -> Result<(), Error> {
        self.database.lock_read(&Opaque)
    }

    /// Lets SQLite append to a small WAL from now on, up to the next [`Mounted::checkpoint`]. Restarting it for each transaction
    /// would nearly double the calls of a commit, each of which is a round trip through the kernel.
    pub fn keep_frames(&mut self) {
        self.database.kept_wal_max = KEPT_WAL_MAX;
    }

    /// Tells SQLite that the database has all frames, at once or when the open transaction ends. Its own checkpoint then
    /// has nothing to write.
    pub fn checkpoint(&mut self) {
        self.database.kept_wal_max = 0;
        self.database.checkpoint();
    }

    /// Takes a read lock whose snapshot ends at the next unlock.
    pub fn begin(&mut self) -> Result<(), Error> {
        self.lock_read()?;
        self.lock_read()
    }

    /// Gives up the read lock.
    pub fn unlock_read(&mut self) {
        self.database.unlock_read(&Opaque);
    }

    /// Takes the write lock, under a read lock.
    pub fn lock_write(&mut self) -> Result<(), Error> {
        self.database.lock_write(&Opaque)?;
        (self.commit, self.has_failed) = (None, false);
        Ok(())
    }

    /// Gives up the write lock. Fails if SQLite regards a transaction as committed that could not be stored.
    pub fn unlock_write(&mut self) -> Result<(), Error> {
        if let Some((index, frame)) = self.commit.take().filter(|_| !self.has_failed) {
            let mut header = self.header();
            let counter = u32::from_ne_bytes(header.as_chunks().0[2]).wrapping_add(1);
            let field = |at: usize| u32::from_be_bytes(frame.as_chunks().0[at]);
            // The change counter, the last frame, the page count and the frame's checksum.
            for (at, word) in [
                (2, counter),
                (4, index as u32 + 1),
                (5, field(1)),
                (6, field(4)),
                (7, field(5)),
            ] {
                header.as_chunks_mut().0[at] = word.to_ne_bytes();
            }
            self.set_header(header);
        }
        self.database.unlock_write();
        self.database.finish_commit(&Opaque)
    }

    /// Gives up the write lock without committing anything further.
    pub fn abandon_write(&mut self) {
        self.commit = None;
        self.database.unlock_write();
    }

    /// Writes to the WAL, and commits if that completes a commit frame. Refuses whatever could hide one.
    pub fn write_wal(&mut self, offset: usize, data: &[u8]) -> Result<(), Error> {
        let result = if self.has_failed || !self.recognize(offset, data) {
            let message = format!(
                "refused an unexpected write of {} bytes at offset {offset} of the WAL",
                data.len()
            );
            Err(Error::new(codes::IOERR_WRITE, message))
        } else {
            self.database.write_wal(offset, data, &Opaque)
        };
        self.has_failed = result.is_err();
        result
    }

    /// Notes restarts of the WAL and commit frames. Returns false for a write that no known SQLite makes.
    fn recognize(&mut self, offset: usize, data: &[u8]) -> bool {
        let published = self.database.index.last_frame() as usize * FRAME_SIZE;
        if offset > self.database.wal.len().max(published) + FRAME_SIZE {
            return false;
        }
        match (
            Location::of(offset),
            <[u8; FRAME_HEADER_SIZE]>::try_from(data),
            self.commit,
        ) {
            (Location::Header(0), _, None) if data.len() == WAL_HEADER_SIZE => {
                let mut header = self.header();
                // No frames, and a new salt.
                header[16..20].fill(0);
                header[BACKFILLED].fill(0);
                header[BACKFILL_ATTEMPTED].fill(0);
                header[32..40].copy_from_slice(&data[16..24]);
                self.set_header(header);
                true
            }
            // After the commit frame, SQLite may rewrite checksums, and repeat the frame to fill a sector.
            (Location::FrameHeader(index, 0), Ok(frame), Some((last, commit))) if index != last => {
                index < last || frame[..8] == commit[..8]
            }
            (Location::FrameHeader(index, 0), Ok(frame), _) => {
                self.commit = (wal::commit_size(&frame) != 0).then_some((index, frame));
                true
            }
            // The end of the sector splits one of those writes.
            (Location::FrameHeader(index, at), _, Some((last, _))) => {
                index > last && at + data.len() <= FRAME_HEADER_SIZE
            }
            (Location::Page(_, at), _, Some(_)) => at + data.len() <= PAGE_SIZE,
            (Location::Page(_, 0), _, None) => data.len() == PAGE_SIZE,
            _ => false,
        }
    }

    /// Reads from the WAL, and returns whether it covers the whole buffer.
    pub fn read_wal(&mut self, offset: usize, buffer: &mut [u8]) -> Result<bool, Error> {
        self.database.read_wal(offset, buffer)
    }

    /// Reads within one page of the snapshot. Returns false beyond its end.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<bool, Error> {
        self.database.read(offset, buffer, &Opaque)
    }

    /// The size of the database in pages, as of the connection's latest snapshot or commit.
    pub fn page_count(&self) -> u32 {
        self.database.index.page_count()
    }

    /// The start of the WAL index, as SQLite should see it between write transactions.
    pub fn header(&mut self) -> [u8; HEADER_SIZE] {
        let mut header = [0; HEADER_SIZE];
        for (bytes, word) in header
            .as_chunks_mut()
            .0
            .iter_mut()
            .zip(self.database.index.region(0))
        {
            *bytes = word.load(Relaxed).to_ne_bytes();
        }
        // A usable read mark saves two calls. If all frames are backfilled, it is needed only after the WAL has restarted.
        let last_frame = self.database.index.last_frame().to_ne_bytes();
        let is_backfilled = header[BACKFILLED] == last_frame;
        header[FIRST_READ_MARK].copy_from_slice(&if is_backfilled { [0; 4] } else { last_frame });
        header
    }

    fn set_header(&mut self, mut header: [u8; HEADER_SIZE]) {
        let checksum = index::checksum(&header[..40]).map(u32::to_ne_bytes);
        header[40..48].copy_from_slice(checksum.as_flattened());
        header.copy_within(..48, 48);
        for (bytes, word) in header
            .as_chunks()
            .0
            .iter()
            .zip(self.database.index.region(0))
        {
            word.store(u32::from_ne_bytes(*bytes), Relaxed);
        }
    }
}

/// A connection whose statements and busy handler cannot be seen.
struct Opaque;

impl Connection for Opaque {
    fn has_several_databases(&self) -> bool {
        false
    }
    fn is_in_explicit_transaction(&self) -> bool {
        false
    }
    fn has_read(&self) -> bool {
        true
    }
    fn busy_wait(&self) -> Option<Duration> {
        None
    }
}
