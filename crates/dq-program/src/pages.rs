//! Makes a database an exact copy of a file, page by page. That works for every schema, also for those that no SQL can
//! create again.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use dq_client::{Session, Value};
use dq_vfs::PAGE_SIZE;
use indicatif::{HumanBytes, ProgressBar};

use crate::Result;
use crate::file::SqliteFile;
use crate::folder::{Folder, at};
use crate::names::literal;

/// Pages that are sent at once: 1 MiB.
const SENT_PAGES: usize = 256;

/// Bytes 16 to 19 of files that can be sent as they are: pages of 4096 bytes, and no WAL.
const HEADER: [u8; 4] = [0x10, 0, 1, 1];

/// Offset of the size in the header.
const SIZE_OFFSET: usize = 28;

/// A file that consists of the pages of a database.
pub(crate) struct Image {
    path: PathBuf,
    /// Size of the database, bytes. The file may be longer: SQLite can be told to enlarge files in advance.
    bytes: u64,
    /// The folder of a copy, which is deleted with this.
    _copy: Option<Folder>,
}

/// Returns whether the node behind a session takes pages. Nodes of C dqlite, and those that embed an older release, take
/// only SQL.
pub(crate) fn are_taken(session: &mut Session) -> bool {
    let sql = "SELECT count(*) FROM pragma_function_list WHERE name = 'dq_put_pages'";
    let count = session.query_row(sql, (), |row| row.get::<i64>(0));
    matches!(count, Ok(Some(count)) if count > 0)
}

impl Image {
    /// Returns the pages of a file: the file itself, or a copy with pages of the right size.
    pub(crate) fn of(file: &mut SqliteFile, path: &Path) -> Result<Image> {
        let mut begin = [0; 20];
        File::open(path)
            .and_then(|mut file| file.read_exact(&mut begin))
            .map_err(|error| at(path, &error))?;
        let has = |end: &str| {
            let mut name = path.as_os_str().to_owned();
            name.push(end);
            Path::new(&name).exists()
        };
        if begin[16..] == HEADER && !has("-journal") && !has("-wal") {
            let pages: u64 = file.texts("PRAGMA page_count")?[0][0].parse()?;
            return Ok(Image {
                path: path.to_owned(),
                bytes: pages * PAGE_SIZE as u64,
                _copy: None,
            });
        }
        let folder = Folder::temporary("copy")?;
        let path = folder.path().join("copy");
        let name = path.to_str().ok_or("TMPDIR is no text")?;
        file.run(&format!("PRAGMA page_size = {PAGE_SIZE}"))?;
        file.run(&format!("VACUUM INTO {}", literal(name)))?;
        Ok(Image {
            bytes: fs::metadata(&path)?.len(),
            path,
            _copy: Some(folder),
        })
    }

    /// Sends all pages, within a transaction whose COMMIT puts them in place of the database.
    pub(crate) fn send(&self, session: &mut Session, bar: &ProgressBar) -> Result<()> {
        let bytes = self.bytes;
        let file = File::open(&self.path).map_err(|error| at(&self.path, &error))?;
        let mut file = file.take(bytes);
        let size = u32::try_from(bytes / PAGE_SIZE as u64)?;
        let mut next = 1;
        loop {
            let mut pages = Vec::with_capacity(SENT_PAGES * PAGE_SIZE);
            let limit = (SENT_PAGES * PAGE_SIZE) as u64;
            let read = file.by_ref().take(limit).read_to_end(&mut pages);
            read.map_err(|error| at(&self.path, &error))?;
            if pages.is_empty() {
                return Ok(());
            }
            if next == 1 {
                // Programs other than SQLite's need not set it.
                pages[SIZE_OFFSET..SIZE_OFFSET + 4].copy_from_slice(&size.to_be_bytes());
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
