//! Moves a service's SQLite file into the cluster.
//!
//! The file is copied and checked, its pages are sent as one commit, and only then is it moved aside. So after a kill,
//! the file is where it was, or the cluster has all of it, or both.

pub(crate) mod forgotten;
mod image;
mod placeholder;

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;

use dq_server::Node;
use dq_server::internals::pages::PageReader;
use dq_sqlite_vfs::PAGE_SIZE;
use dq_sqlite_vfs::originals::{ORIGINALS, move_aside};
use dq_vfs::PageNo;
use libsqlite3_sys::{SQLITE_BUSY, SQLITE_CANTOPEN, SQLITE_CONSTRAINT};

use self::image::{Image, has_schema};
use crate::lock::{catch_up, lock_database, wait_for_lock};
use crate::{Error, convert};

/// How long the import waits for another writer of the database.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// Loads the SQLite file at `path` into a database that has no tables, and returns whether this call has loaded it.
///
/// The import is one transaction. It includes the file's WAL, and converts any page size. Afterwards the file moves,
/// unchanged, to the subdirectory `dq-imported` of its directory. A directory `NAME-wal` keeps SQLite from opening the old path, so
/// that a job that still backs it up fails.
///
/// Once the database has tables, the file need not exist, so the call can stay in your start-up code. Until then, a
/// missing file is an error. For a service that can also start without data, use [`import_if_present`].
///
/// Call it before you open the database, and **start the instance that has the file first**. Until that has imported it,
/// the call fails on the others.
///
/// The file is checked as by `dq-server restore`. An index on a function or collation that the program redefines, such as
/// `lower` or `NOCASE`, only causes a warning.
///
/// It blocks, and needs memory of up to three times the size of the file. Beside the file, it needs space for one copy,
/// or for two if the page size is not 4096.
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = dq_server::Node::temporary()?;
/// dq_sqlite::import(&node, "notes", "/var/lib/notes/notes.db")?;
/// let db = rusqlite::Connection::open("file:notes?vfs=dq")?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The file is corrupt (code 11), is no database (26), is open in a program (5), or cannot be read or moved (14). The
/// database has no tables, and the file is missing or has none either (14). The database already has other content (19).
/// Or the cluster is unavailable. After any error, it is safe to call this again.
pub fn import(node: &Node, database: &str, path: impl AsRef<Path>) -> Result<bool, Error> {
    import_or(node, database, path.as_ref(), |why| {
        let message = format!(
            "{why}, and the database {database:?} has no tables: check the path, and start the instance that has the \
             file first. If the cluster has lost its data, run `dq-server run` in place of the service, and restore a backup. To \
             start without data, call import_if_present instead"
        );
        Err(Error::new(SQLITE_CANTOPEN, message))
    })
}

/// Like [`import`], but if there is no file, or it has no tables, the database starts empty.
///
/// Nothing tells a new installation from a wrong path, so check the result if you know that there is data. **Start the
/// instance that has the file first.** Otherwise another instance's migrations create tables, and the import is refused.
///
/// # Errors
/// The others of [`import`]. That includes a database without tables if this file has been imported before.
pub fn import_if_present(
    node: &Node,
    database: &str,
    path: impl AsRef<Path>,
) -> Result<bool, Error> {
    import_or(node, database, path.as_ref(), |why| {
        let shown = path.as_ref().display();
        log::info!("the database {database:?} starts empty: did not import {shown}, because {why}");
        Ok(false)
    })
}

/// `start_empty` is given the reason if neither the file nor the database has tables.
fn import_or(
    node: &Node,
    database: &str,
    path: &Path,
    start_empty: impl FnOnce(&str) -> Result<bool, Error>,
) -> Result<bool, Error> {
    // The working directory is the usual cause of a missing file.
    let shown = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    import_file(node, database, path, start_empty)
        .map_err(|error| context(format_args!("cannot import {}", shown.display()), error))
}

fn import_file(
    node: &Node,
    database: &str,
    path: &Path,
    start_empty: impl FnOnce(&str) -> Result<bool, Error>,
) -> Result<bool, Error> {
    let is_imported = placeholder::exists(path);
    let size = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        file => Some(file.map_err(io_error)?.len()),
    };
    let (local, _) = node.readers().open_pages(database).map_err(convert)?;
    if !has_tables(&local) {
        // The node may only just have started.
        catch_up(node)?;
    }
    match (size, has_tables(&local)) {
        // A tool that opens the old path with SQLite leaves an empty file there.
        (None | Some(0), true) => {
            placeholder::create_if_moved(path);
            return Ok(false);
        }
        (None | Some(0), false) if is_imported => {
            let message = format!(
                "it has been imported before, but the database {database:?} has no tables: check the node's directory \
                 and its peers, or restore a backup. Otherwise, {}",
                way_back(path)
            );
            return Err(Error::new(SQLITE_CANTOPEN, message));
        }
        (None, false) => return start_empty("there is no such file"),
        (Some(_), _) => {}
    }
    // Instances on one machine may be given the same file. The caller may hold any of the public locks.
    let _held = lock_database(node, ".dq-import".to_owned())?;
    catch_up(node)?;
    // A WAL is next to the target of a link.
    let path = match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound && has_tables(&local) => {
            return Ok(false);
        }
        path => path.map_err(io_error)?,
    };
    if placeholder::exists(&path) {
        // The file may have come back without its WAL, which this directory keeps out.
        let message = format!("it has been imported before: {}", way_back(&path));
        return Err(Error::new(SQLITE_CANTOPEN, message));
    }
    let image = Image::of(&path)?;
    if !has_schema(image.first_page()) {
        if has_tables(&local) {
            return Ok(false);
        }
        return start_empty("it has no tables");
    }
    store(node, database, image)?;
    let kept = move_aside(&path).map_err(io_error);
    let kept = kept.map_err(|error| {
        context(
            "the cluster has its data, but the file cannot be moved away, so move or unmount it yourself and start again",
            error,
        )
    })?;
    placeholder::create_if_moved(&path);
    log::info!("imported {database:?}; the original is {}", kept.display());
    catch_up(node)
        .map_err(|error| context("the cluster has its data, but this node lags", error))?;
    Ok(true)
}

fn way_back(path: &Path) -> String {
    format!(
        "to start over, delete the directory {}, and take the file back from {ORIGINALS}, with its -wal file if it has one",
        placeholder::of(path).display()
    )
}

fn store(node: &Node, database: &str, mut image: Image) -> Result<(), Error> {
    let (mut local, client) = node.readers().open_pages(database).map_err(convert)?;
    let mut session = client.writer(database);
    if !wait_for_lock(&mut session, &local, BUSY_TIMEOUT)? {
        return Err(Error::new(
            SQLITE_BUSY,
            format!(
                "the database {database:?} is locked: end the transaction that `dq-server statements` shows, and start again"
            ),
        ));
    }
    catch_up(node)?;
    let base = local.pin_local().id;
    let mut page = [0; PAGE_SIZE];
    local.read(1, &mut page).map_err(convert)?;
    if !has_schema(&page) {
        // Connections that have seen the empty database must reload its schema.
        image.set_schema_cookie(&page, 1);
        let pages = Vec::from_iter(image.pages());
        let committed = session.commit(base, image.page_count(), &pages);
        return committed.map(drop).map_err(convert);
    }
    session.unlock();
    // An earlier import may have been killed after its commit.
    image.set_schema_cookie(&page, 0);
    for (number, imported) in image.pages() {
        local.read(number, &mut page).map_err(convert)?;
        if page != *imported {
            let message = format!(
                "the cluster's database {database:?} already has tables, and nothing was changed: move the file away to \
                 use that database, or replace the database with the file by running `dq-server restore --replace`; \
                 keep its -wal file beside it"
            );
            return Err(Error::new(SQLITE_CONSTRAINT, message));
        }
    }
    Ok(())
}

fn has_tables(local: &PageReader) -> bool {
    let version = local.applied();
    // A database whose first page is damaged must not be taken for an empty one.
    let page_one = version.read(local.database(), PageNo(1));
    page_one.map_or(true, |page| {
        page.is_some_and(|page| has_schema(page.bytes()))
    })
}

fn io_error(error: io::Error) -> Error {
    Error::new(SQLITE_CANTOPEN, error.to_string())
}

fn context(what: impl Display, error: Error) -> Error {
    Error::new(error.code, format!("{what}: {}", error.message))
}
