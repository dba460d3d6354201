//! Receives a database from the leader, without holding it in memory.
//!
//! The response has two files: the database, and its WAL, which only old releases of C dqlite fill.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;

use dq_client::Cluster;
use dq_server::internals::snapshot;
use dq_vfs::{PAGE_SIZE, Version};
use dq_wire::WORD;
use dq_wire::codes::NO_SUCH_DATABASE;
use dq_wire::disk::fsm_snapshot::WalFrames;

use super::write::{JOURNAL_MODE_AT, ROLLBACK_JOURNAL};
use crate::Result;

/// A response whose next bytes are the database's pages.
pub struct Download {
    body: io::BufReader<Box<dyn Read>>,
    /// The number of pages, without those that the WAL adds.
    pub page_count: u64,
}

impl Download {
    /// Requests the committed version of a database. Returns `None` if the leader says that it does not exist.
    pub fn start(cluster: &Cluster<'_>, name: &[u8]) -> Result<Option<Download>> {
        match cluster.stream_dump(name) {
            Ok(body) => Ok(Some(Download::new(body)?)),
            Err(error) if error.sqlite_code() == Some(NO_SUCH_DATABASE) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn new(body: Box<dyn Read>) -> io::Result<Download> {
        let mut body = io::BufReader::with_capacity(1 << 18, body);
        if u64::from_le_bytes(array(&mut body)?) != 2 {
            return Err(malformed("it does not have two files"));
        }
        let size = file_size(&mut body)?;
        if !size.is_multiple_of(PAGE_SIZE as u64) {
            return Err(malformed("its size is not a multiple of the page size"));
        }
        let page_count = size / PAGE_SIZE as u64;
        Ok(Download { body, page_count })
    }

    /// Receives the pages.
    pub fn pages(&mut self) -> impl Iterator<Item = io::Result<[u8; PAGE_SIZE]>> {
        (0..self.page_count).map(|_| array(&mut self.body).map_err(interrupted))
    }

    /// Returns whether a WAL follows the pages, which have to be received first.
    pub fn has_wal(&mut self) -> io::Result<bool> {
        Ok(!self.wal()?.is_empty())
    }

    /// Passes the database on as a standalone file. This cannot apply a WAL, and withholds the last page if there is one,
    /// so that the output does not look complete.
    pub fn relay(mut self, out: &mut dyn Write) -> io::Result<()> {
        for number in 1..=self.page_count {
            let mut page: [u8; PAGE_SIZE] = array(&mut self.body).map_err(interrupted)?;
            if number == 1 {
                page[JOURNAL_MODE_AT..][..2].copy_from_slice(&ROLLBACK_JOURNAL);
            }
            if number == self.page_count && self.has_wal()? {
                return Err(io::Error::other("the leader has changed: try again"));
            }
            out.write_all(&page)?;
        }
        Ok(())
    }

    /// Receives the WAL, and applies it to the file that the pages were written to.
    pub(crate) fn apply_wal(mut self, file: &File) -> io::Result<()> {
        let wal = self.wal()?;
        let frames = WalFrames::decode(&wal).map_err(|error| malformed(&error.to_string()))?;
        let Some(count) = frames.database_pages() else {
            return Ok(());
        };
        if u64::from(count) > self.page_count + frames.pages().len() as u64 {
            return Err(malformed("its WAL is too short for the database's size"));
        }
        for (number, page) in frames.pages().filter(|(number, _)| *number <= count) {
            file.write_all_at(page, u64::from(number - 1) * PAGE_SIZE as u64)?;
        }
        file.set_len(u64::from(count) * PAGE_SIZE as u64)
    }

    /// Receives the database into page memory. Returns `None` if it has no pages, which is how C dqlite up to 1.18.2
    /// reports that it does not exist.
    pub fn into_version(mut self) -> io::Result<Option<Version>> {
        let main = snapshot::read_pages(&mut self.body, self.page_count).map_err(interrupted)?;
        let version = snapshot::overlay(main, &self.wal()?)?;
        Ok(Some(version).filter(|version| version.page_count() > 0))
    }

    fn wal(&mut self) -> io::Result<Vec<u8>> {
        let (size, mut wal) = (file_size(&mut self.body)?, Vec::new());
        if self.body.by_ref().take(size).read_to_end(&mut wal)? as u64 != size {
            return Err(malformed("its WAL is truncated"));
        }
        Ok(wal)
    }
}

/// Skips a file's name, and returns its size.
fn file_size(body: &mut impl Read) -> io::Result<u64> {
    while !array::<WORD>(body)?.contains(&0) {}
    array(body).map(u64::from_le_bytes)
}

fn array<const N: usize>(body: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    body.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// A response cannot say why it ends early.
fn interrupted(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "the leader did not send the whole database: {error}. Try again, or raise its --old-pages-mib if its log says \
         that it aborted the read"
    ))
}

fn malformed(why: &str) -> io::Error {
    io::Error::other(format!("the leader sent a malformed database: {why}"))
}

#[cfg(test)]
mod tests {
    use dq_wire::{Header, Response, response};

    use super::*;
    use crate::progress::Unobserved;
    use crate::staging::write::{Content, write_file};

    #[test]
    fn wal_is_applied_and_truncation_is_an_error() {
        let mut wal = vec![0; 32];
        for (number, count, fill) in [(2u32, 0u32, 7), (9, 0, 8), (3, 3, 9)] {
            wal.extend([number, count, 0, 0, 0, 0].map(u32::to_be_bytes).concat());
            wal.extend([fill; PAGE_SIZE]);
        }
        let file = |name, data| response::File { name, data };
        let list = vec![
            file(b"8 bytes!", &[1; 2 * PAGE_SIZE]),
            file(b"8 bytes!-wal", &wal),
        ];
        let mut message = Vec::new();
        Response::Files { list }.encode(&mut message);

        let dir = tempfile::tempdir().expect("a directory");
        let (path, vfs) = (
            dir.path().join("app"),
            dq_vfs::Vfs::register().expect("registered"),
        );
        let write = |end: usize| {
            let body = io::Cursor::new(message[Header::SIZE..end].to_vec());
            let content = Content::Download(Download::new(Box::new(body))?);
            write_file(&vfs, content, &path, None, &Unobserved)
        };
        for end in [8, 20, 5000, message.len() - wal.len(), message.len() - 1] {
            assert!(write(end).is_err() && !path.exists(), "{end}");
        }
        let (body, mut relayed) = (message[Header::SIZE..].to_vec(), Vec::new());
        let download = Download::new(Box::new(io::Cursor::new(body))).expect("it has a head");
        assert!(download.relay(&mut relayed).is_err() && relayed.len() == PAGE_SIZE);
        write(message.len()).expect("it is complete");
        let expected = [1, 7, 9].map(|fill| [fill; PAGE_SIZE]).concat();
        assert!(std::fs::read(&path).expect("written") == expected);
    }
}
