//! Restores a database as an exact page-by-page copy of a file. This works for every schema, even one that SQL cannot
//! recreate.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::Path;

use dq_backup::internals::Download;
use dq_client::{Session, Value};
use dq_os::file::with_suffix;
use dq_vfs::PAGE_SIZE;
use dq_vfs::sqlite_image::convert_page_size;
use dq_wire::codes::AUTH;
use dq_wire::sqlite_header::{self, ENCODING, IndexedBy, PAGE_COUNT};
use indicatif::{HumanBytes, ProgressBar};

use super::input::Input;
use crate::Result;
use crate::files::at;
use crate::sqlite_file::SqliteFile;

/// Pages per request: 1 MiB.
const SENT_PAGES: usize = 256;

/// Header bytes 16 to 19 of a file that can be sent unchanged: 4096-byte pages and no WAL.
const HEADER: [u8; 4] = [0x10, 0, 1, 1];

/// The end of the header's fields that an application sets, which begin with the encoding.
const SETTINGS_END: usize = 72;

/// A file that consists of the pages of a database.
pub(crate) struct Image {
    input: Input,
    /// Size of the database in bytes. The file may be longer, since SQLite can preallocate.
    bytes: u64,
}

/// Returns whether the node behind a session accepts pages. C dqlite accepts only SQL.
pub(crate) fn are_supported(session: &mut Session) -> bool {
    let sql = "SELECT count(*) FROM pragma_function_list WHERE name = 'dq_put_pages'";
    session.query_one::<i64>(sql, ()).is_ok_and(|it| it > 0)
}

/// Returns whether a session lacks the right to send pages. Outside a transaction, the probe fails either way.
pub(super) fn are_forbidden(session: &mut Session) -> bool {
    let probe = session.query_row("SELECT dq_put_pages(1, x'')", (), |_| Ok(()));
    probe.is_err_and(|error| error.sqlite_code() == Some(AUTH))
}

impl Image {
    /// Returns the pages of a file: the file itself, or a copy that includes its WAL and has pages of the right size.
    pub(crate) fn of(file: &mut SqliteFile, path: &Path, has_other_order: bool) -> Result<Image> {
        let mut begin = [0; 20];
        File::open(path)
            .and_then(|mut file| file.read_exact(&mut begin))
            .map_err(|error| at(path, &error))?;
        let has = |suffix| with_suffix(path, suffix).exists();
        if begin[16..] == HEADER && !has("-journal") && !has("-wal") {
            let pages: u64 = file.texts("PRAGMA page_count")?[0][0].parse()?;
            let (input, bytes) = (Input::at(path), pages * PAGE_SIZE as u64);
            return Ok(Image { input, bytes });
        }
        let input = Input::temporary()?;
        let path = &input.path;
        let page_size: usize = file.texts("PRAGMA page_size")?[0][0].parse()?;
        if page_size == PAGE_SIZE {
            let copied = file.copy_to(path);
            copied.map_err(|error| format!("cannot copy it to {}: {error}", path.display()))?;
        } else {
            convert_page_size(file, has_other_order, path)
                .map_err(|error| String::from_utf8_lossy(&error.message).into_owned())?;
        }
        let bytes = fs::metadata(path)?.len();
        Ok(Image { input, bytes })
    }

    /// Returns whether a database has these pages, apart from the counters in its header.
    pub(crate) fn equals(&self, mut download: Download) -> io::Result<bool> {
        if download.page_count * PAGE_SIZE as u64 != self.bytes {
            return Ok(false);
        }
        let (mut file, mut own) = (
            BufReader::new(File::open(&self.input.path)?),
            [0; PAGE_SIZE],
        );
        for (index, page) in download.pages().enumerate() {
            let mut page = page?;
            file.read_exact(&mut own)?;
            for first in [&mut page, &mut own].into_iter().filter(|_| index == 0) {
                first[..ENCODING].fill(0);
                first[SETTINGS_END..sqlite_header::SIZE].fill(0);
            }
            if page != own {
                return Ok(false);
            }
        }
        Ok(!download.has_wal()?)
    }

    /// Sends all pages inside a transaction, whose COMMIT replaces the database with them. With `is_unchecked`, the leader
    /// checks its indexes for the next client.
    pub(crate) fn send(
        &self,
        session: &mut Session,
        is_unchecked: bool,
        bar: &ProgressBar,
    ) -> Result<()> {
        let (path, bytes) = (&self.input.path, self.bytes);
        let file = File::open(path).map_err(|error| at(path, &error))?;
        let mut file = file.take(bytes);
        let size = u32::try_from(bytes / PAGE_SIZE as u64)?;
        let mut next = 1;
        loop {
            let mut pages = Vec::with_capacity(SENT_PAGES * PAGE_SIZE);
            let limit = (SENT_PAGES * PAGE_SIZE) as u64;
            let read = file.by_ref().take(limit).read_to_end(&mut pages);
            read.map_err(|error| at(path, &error))?;
            if pages.is_empty() {
                return Ok(());
            }
            if next == 1 {
                // Writers other than SQLite may leave the size unset.
                pages[PAGE_COUNT..PAGE_COUNT + 4].copy_from_slice(&size.to_be_bytes());
                // The copy of a file in WAL mode is still marked as one.
                pages[16..20].copy_from_slice(&HEADER);
                // Any other file may be an application's, whose indexes no node must rebuild.
                let indexed_by = if is_unchecked {
                    IndexedBy::CDqlite
                } else {
                    IndexedBy::Application
                };
                indexed_by.store(&mut pages);
            }
            let count = (pages.len() / PAGE_SIZE) as i64;
            let sql = "SELECT dq_put_pages(?, ?)";
            session.query_row(sql, [Value::Integer(next), Value::Blob(pages)], |_| Ok(()))?;
            next += count;
            let sent = (next - 1) as u64 * PAGE_SIZE as u64;
            bar.set_message(format!("{} of {}", HumanBytes(sent), HumanBytes(bytes)));
        }
    }
}
