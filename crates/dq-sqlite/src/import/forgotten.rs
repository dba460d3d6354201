//! Refuses to open an empty database where the program would have opened a file without `vfs=dq`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use dq_client::internals::pages::PageClient;
use dq_server::internals::pages::PageReader;
use dq_sqlite_vfs::PAGE_SIZE;
use libsqlite3_sys::SQLITE_CANTOPEN;

use super::has_tables;
use super::image::has_schema;
use crate::{Error, convert};

/// Fails if the database has no tables, and the working directory has a file with its name.
pub(crate) fn check(
    database: &str,
    local: &PageReader,
    client: &PageClient,
    timeout: Duration,
) -> Result<(), Error> {
    if has_tables(local) {
        return Ok(());
    }
    let names = ["", ".db", ".sqlite", ".sqlite3"].map(|suffix| format!("{database}{suffix}"));
    let Some(file) = names.iter().find(|it| may_be_database(Path::new(it))) else {
        return Ok(());
    };
    // This node may only just have started, or be a spare.
    let (mut leader, mut is_empty) = (client.writer(database), true);
    leader.set_timeout(timeout);
    if leader.pin(None).map_err(convert)?.version.page_count > 0 {
        let mut take = |_, page: &[u8; PAGE_SIZE]| is_empty = !has_schema(page);
        leader.read(1, 1, &mut take).map_err(convert)?;
    }
    if is_empty {
        let message = format!(
            "the replicated database {database:?} has no tables, and the file ./{file} was not imported: call \
             dq_sqlite::import before you open the database, or move that file away"
        );
        return Err(Error::new(SQLITE_CANTOPEN, message));
    }
    Ok(())
}

/// Judges without opening the file, since closing it would release this process's locks on it.
fn may_be_database(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| {
        // A service's binary often has the name of its database.
        let is_program = path.extension().is_none() && file.mode() & 0o100 != 0;
        // A single page holds no tables, and `import_if_present` leaves such a file in place.
        file.is_file()
            && file.len() > PAGE_SIZE as u64
            && file.len().is_multiple_of(512)
            && !is_program
    })
}
