//! Keeps the [mark of what the log has synced](crate::log::synced) up to date.

use std::io::IoSlice;

use super::LogWriter;
use crate::disk::{self, Disk, DiskError};
use crate::log::cache::EntryId;
use crate::log::listing::Listing;
use crate::log::synced::{Mark, SYNCED_FILE};

/// The file of a writer that keeps the mark.
#[derive(Debug)]
pub(super) struct MarkFile<F> {
    file: Option<F>,
    written: Option<Mark>,
    is_synced: bool,
    /// There was no space for the file, so it is left alone until the next sync.
    is_postponed: bool,
    set_aside: u64,
}

impl<D: Disk> LogWriter<D> {
    /// Writes the mark, now and after every sync. A writer that does not keep it only removes it when it would lead.
    ///
    /// # Errors
    /// See [`LogWriter::write`]. On a full disk, the mark lags instead.
    pub fn keep_mark(&mut self) -> Result<(), DiskError> {
        self.mark = Some(MarkFile {
            file: None,
            written: None,
            is_synced: true,
            is_postponed: false,
            set_aside: Listing::of(&self.disk.list()?).set_aside.len() as u64,
        });
        self.unless_failed(|_| Ok(()))
    }

    /// Notes for the next mark that the entries which have been written are committed up to `index`.
    pub fn note_committed(&mut self, index: u64) {
        self.files.committed = self.files.committed.max(index.min(self.last_index()));
    }

    /// Returns whether [`LogWriter::sync_mark`] has work to do.
    pub fn has_unsynced_mark(&self) -> bool {
        let is_due = |it: &MarkFile<_>| !it.is_synced || it.written != self.current_mark(it);
        self.mark.as_ref().is_some_and(is_due)
    }

    /// Makes the mark survive a power failure.
    ///
    /// # Errors
    /// See [`LogWriter::keep_mark`].
    pub fn sync_mark(&mut self) -> Result<(), DiskError> {
        self.unless_failed(|writer| {
            writer
                .mark
                .iter_mut()
                .for_each(|it| it.is_postponed = false);
            writer.write_mark()?;
            let Some(MarkFile {
                file: Some(file),
                is_synced: is_synced @ false,
                ..
            }) = &mut writer.mark
            else {
                return Ok(());
            };
            *is_synced = true;
            match writer.disk.sync_data(file) {
                Err(error) if error.is_no_space() => Ok(()),
                synced => synced,
            }
        })
    }

    fn current_mark(&self, kept: &MarkFile<D::File>) -> Option<Mark> {
        let (files, index) = (&self.files, self.last_index());
        Some(Mark {
            last: EntryId {
                index,
                term: files.last_term?,
            },
            committed: files.committed.min(index),
            last_change: files.last_change,
            metadata: files.metadata?,
            closed_end: files.segments.last().map_or(0, |it| it.last),
            set_aside: kept.set_aside,
        })
    }

    /// Brings the mark up to date. All entries must have been synced.
    pub(super) fn write_mark(&mut self) -> Result<(), DiskError> {
        let mark = self.mark.as_ref().and_then(|kept| self.current_mark(kept));
        let (Some(mark), Some(kept)) = (mark, &mut self.mark) else {
            return Ok(());
        };
        if kept.written == Some(mark) || kept.is_postponed {
            return Ok(());
        }
        let content = mark.encode();
        kept.is_synced = kept.file.is_none();
        let written = match &kept.file {
            Some(file) => self.disk.write_at(file, 0, &[IoSlice::new(&content)]),
            // A copy of the directory may share the old file through a hard link.
            None => disk::replace(&self.disk, SYNCED_FILE, &content)
                .and_then(|()| self.disk.open(SYNCED_FILE))
                .map(|file| kept.file = Some(file)),
        };
        match written {
            Ok(()) => kept.written = Some(mark),
            Err(error) if error.is_no_space() => kept.is_postponed = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the mark durably, because the log is about to lose entries.
    pub(crate) fn remove_mark(&mut self) -> Result<(), DiskError> {
        if let Some(kept) = &mut self.mark {
            (kept.file, kept.written) = (None, None);
        }
        match self.disk.remove(SYNCED_FILE) {
            Err(error) if error.is_not_found() => Ok(()),
            removed => removed.and_then(|()| self.disk.sync_directory()),
        }
    }
}
