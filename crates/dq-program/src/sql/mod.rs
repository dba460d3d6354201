//! SQL text handling that the shell, HTTP and backups share: decoding, splitting, classifying and quoting.

pub(crate) mod classify;
pub(crate) mod decode;
pub(crate) mod errors;
pub(crate) mod format;
pub(crate) mod hint;
pub(crate) mod insert_batch;
pub(crate) mod lines;
pub(crate) mod literal;
pub(crate) mod queue;
pub(crate) mod splitter;
pub(crate) mod sqlite3_dump;
pub(crate) mod write_lock;

use std::io::Read;
use std::sync::LazyLock;

use dq_client::Session;
use dq_os::memory;

use self::lines::read_line;
use self::splitter::{Splitter, Statement};
use crate::Result;

/// Maximum bytes per statement or row, so that an unclosed quote cannot use up the memory. While SQLite runs one, there are
/// eight copies of it beside its pages. The upper bound is SQLite's limit.
pub(crate) static STATEMENT_BYTES_MAX: LazyLock<usize> =
    LazyLock::new(|| (memory::beside_pages() / 8).clamp(64 << 20, 1_000_000_000));

/// Runs a statement that may have result columns to its end.
pub(crate) fn run_ignoring_rows(session: &mut Session, sql: &str) -> dq_client::Result<()> {
    let done = session.query(sql, ()).and_then(|mut rows| {
        while rows.next()?.is_some() {}
        Ok(())
    });
    match done {
        Err(error) if errors::has_no_columns(&error) => session.execute_batch(sql),
        done => done,
    }
}

/// Splits an SQL file into statements and passes each to `f`, stopping at the first error. The file is UTF-8 unless it
/// has a byte order mark.
///
/// # Errors
/// `f` fails, or the file cannot be read.
pub(crate) fn statements(
    input: impl Read,
    mut f: impl FnMut(Statement) -> Result<()>,
) -> Result<()> {
    let mut input = decode::text_without_option(input);
    let mut splitter = Splitter::default();
    for number in 1.. {
        let line = read_line(&mut input, &splitter);
        let Some(line) = line.map_err(|error| format!("line {number}: {error}"))? else {
            break;
        };
        // `sqlite3` takes the first for a comment, and begins the output of `.recover` with the second.
        if splitter.is_empty()
            && (line.starts_with('#') || line.trim_end() == ".dbconfig defensive off")
        {
            continue;
        }
        splitter.push(number, &line);
        while let Some(statement) = splitter.next() {
            f(statement)?;
        }
    }
    splitter.rest().map_or(Ok(()), f)
}
