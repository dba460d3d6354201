//! Formats a server's message as one line of text.

use std::fs;
use std::ops::Range;
use std::process::Command;

use dq_wire::header::response_type;
use dq_wire::response::Dialect;
use dq_wire::{Response, Rows, RowsEncoder, RowsEnd, ValueRef};

use super::Result;
use super::text::{hex, quote, show_values};
use crate::wire::Frame;

/// Formats a message as one line. The line determines every byte except blob padding and file contents.
///
/// A message that does not round-trip through the encoder is shown in hexadecimal.
pub fn show(frame: &Frame) -> String {
    let frame = masked(frame);
    let exact = |cluster_format| {
        let dialect = Dialect {
            legacy: false,
            cluster_format,
        };
        let response = Response::decode_dialect(&frame.header, &frame.body, dialect).ok()?;
        let (line, bytes) = match response {
            Response::Rows(rows) => show_rows(rows).ok()?,
            Response::Files { .. } => (show_fields(&response), frame.to_bytes()),
            _ => (show_fields(&response), Frame::from(&response).to_bytes()),
        };
        (bytes == frame.to_bytes()).then_some(line)
    };
    let line = exact(1).or_else(|| exact(0));
    line.unwrap_or_else(|| hex(&frame.to_bytes()))
}

fn show_fields(response: &Response<'_>) -> String {
    fn each<T>(name: &str, list: &[T], show: impl Fn(&T) -> String) -> String {
        let append = |line, item| format!("{line} {}", show(item));
        list.iter().fold(name.to_owned(), append)
    }
    match response {
        Response::Failure { code, message } => format!("FAILURE {code} {}", quote(message)),
        Response::Server { id, address } => format!("SERVER {id} {}", quote(address)),
        Response::Welcome { heartbeat_ms } => format!("WELCOME {heartbeat_ms}"),
        Response::Servers { list } => each("SERVERS", list, |s| {
            format!("{} {} {}", s.id, quote(s.address), s.role.to_wire())
        }),
        Response::ServersV0 { list } => each("SERVERS0", list, |s| {
            format!("{} {}", s.id, quote(s.address))
        }),
        Response::Db { id } => format!("DB {id}"),
        Response::Stmt {
            db,
            id,
            params,
            tail,
        } => {
            let name = format!("STMT {db} {id} {params}");
            each(&name, tail.as_slice(), u64::to_string)
        }
        Response::Result {
            last_insert_id,
            rows_affected,
        } => format!("RESULT {last_insert_id} {rows_affected}"),
        Response::Empty => "EMPTY".to_owned(),
        Response::Files { list } => each("FILES", list, |file| {
            format!("{} {}", quote(file.name), file.data.len())
        }),
        Response::Metadata {
            failure_domain,
            weight,
        } => format!("METADATA {failure_domain} {weight}"),
        Response::ServerLegacy { .. } | Response::Rows(_) => format!("{response:?}"),
    }
}

/// Formats a ROWS message, and also returns its re-encoded bytes.
fn show_rows(mut rows: Rows<'_>) -> Result<(String, Vec<u8>)> {
    let mut encoder = RowsEncoder::begin(Vec::new(), rows.columns().to_vec());
    let names = rows
        .columns()
        .iter()
        .map(|name| format!(" {}", quote(name)));
    let mut line = format!("ROWS{}", names.collect::<String>());
    let mut row = Vec::new();
    while rows.next_row(&mut row)? {
        encoder.push_row(&row);
        line += &format!(" |{}", show_values(row.iter().copied()));
    }
    let end = rows.end().ok_or("the rows do not end")?;
    if end == RowsEnd::Part {
        line += " | part";
    }
    Ok((line, encoder.finish(end)))
}

/// Like [`show`], but for ROWS shows only the row count and the body size.
pub(super) fn show_sizes(frame: &Frame) -> Result<String> {
    let Ok(Response::Rows(mut rows)) = frame.response() else {
        return Ok(show(frame));
    };
    let (mut count, mut row) = (0, Vec::new());
    while rows.next_row(&mut row)? {
        count += 1;
    }
    let part = if frame.is_part() { " | part" } else { "" };
    Ok(format!("ROWS {count} in {} bytes{part}", frame.body.len()))
}

/// Like [`show`], but for FILES shows the output of running `sql` on them in the `sqlite3` shell.
pub(super) fn show_files(frame: &Frame, sql: &str) -> Result<String> {
    let Ok(Response::Files { list }) = frame.response() else {
        return Ok(show(frame));
    };
    let dir = tempfile::tempdir()?;
    for (file, name) in list.iter().zip(["db", "db-wal"]) {
        fs::write(dir.path().join(name), file.data)?;
    }
    let mut shell = Command::new("sqlite3");
    let ran = shell.args(["-batch", "db", sql]).current_dir(&dir).output();
    let ran = ran.map_err(|error| format!("sqlite3 does not run: {error}"))?;
    Ok(quote([ran.stdout, ran.stderr].concat()))
}

/// Returns the message with its blob padding zeroed, because C dqlite leaves stale buffer contents there.
pub fn masked(frame: &Frame) -> Frame {
    let mut masked = frame.clone();
    if frame.header.kind == response_type::ROWS {
        // A body that cannot be read stays as it is.
        for gap in blob_padding(&frame.body).unwrap_or_default() {
            masked.body[gap].fill(0);
        }
    }
    masked
}

fn blob_padding(body: &[u8]) -> Result<Vec<Range<usize>>> {
    let (mut rows, mut row, mut gaps) = (Rows::decode(body)?, Vec::new(), Vec::new());
    while rows.next_row(&mut row)? {
        for value in &row {
            if let ValueRef::Blob(blob) = value {
                // The blob is a slice of the body.
                let end = blob.as_ptr_range().end.addr() - body.as_ptr().addr();
                gaps.push(end..end.next_multiple_of(8));
            }
        }
    }
    Ok(gaps)
}

#[test]
fn line_reflects_every_bit_except_blob_padding() {
    let mut rows = RowsEncoder::begin(Vec::new(), [&b"b"[..], b"n"]);
    rows.push_row(&[ValueRef::Blob(b"abc"), ValueRef::Null]);
    let bytes = rows.finish(RowsEnd::Done);
    let rows = Response::Rows(Rows::decode(&bytes[8..]).expect("they are rows"));
    assert_eq!(show(&Frame::from(&rows)), r#"ROWS "b" "n" | b"abc" n"#);
    for (response, padding) in [(rows, 43..48), (Response::Db { id: 0 }, 0..0)] {
        let frame = Frame::from(&response);
        for bit in 0..frame.body.len() * 8 {
            let mut other = frame.clone();
            other.body[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(show(&other) == show(&frame), padding.contains(&(bit / 8)));
        }
        let mut other = frame.clone();
        other.header.extra = 1;
        assert_ne!(show(&other), show(&frame));
    }
}
