//! Fuzz targets for the decoders of `dq-wire`. No input may cause a panic, and whatever decodes must round-trip.
//!
//! Checksums are fixed up first, since a fuzzer would never find a valid one.

use std::collections::BTreeSet;
use std::io::Write;

use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{SnapshotMeta, SnapshotReader};
use dq_server::internals::node::apply;
use dq_server::internals::snapshot;
use dq_wire::batch::{Results, ScriptResult};
use dq_wire::disk::checksum::checksum;
use dq_wire::disk::fsm_snapshot::{
    DatabaseHead, WalFrames, decode_snapshot, encode_database_head, encode_snapshot_head,
};
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::FileName;
use dq_wire::disk::segment::{Batches, SEGMENT_HEAD, encode_batch_head};
use dq_wire::disk::snapshot_meta::SnapshotMetaFile;
use dq_wire::entry::batch_header_size;
use dq_wire::header::response_type;
use dq_wire::pages::{PageRequest, PageResponse};
use dq_wire::raft_rpc::{Message, Preamble};
use dq_wire::response::Dialect;
use dq_wire::tick::{Parts, Tick, encode_end_of_change, encode_page};
use dq_wire::{
    Command, Configuration, DecodeError, EntryHeader, Header, NodeReport, PAGE_SIZE, Params,
    ParamsBuf, Request, Response, Rows, RowsEncoder, ValueType, encode_frames_header,
    encode_piece_header,
};
use lz4_flex::frame::FrameEncoder;
use xxhash_rust::xxh32::xxh32;

pub use crate::deltas::check as deltas;
pub use crate::receipts::check as receipts;

/// A fuzz target, which accepts any bytes.
pub type Check = fn(&[u8]);

/// All decoder targets, by name.
pub const ALL: &[(&str, Check)] = &[
    ("request", request),
    ("response", response),
    ("page_messages", page_messages),
    ("params", params),
    ("rows", rows),
    ("report", report),
    ("command", command),
    ("deltas", deltas),
    ("receipts", receipts),
    ("raft_rpc", raft_rpc),
    ("segment", segment),
    ("metadata", metadata),
    ("snapshot_meta", snapshot_meta),
    ("configuration", configuration),
    ("fsm_snapshot", fsm_snapshot),
    ("snapshot_file", snapshot_file),
    ("tick", tick),
];

/// Checks that a tick of a continuous backup round-trips, and that a restore can try to apply its pages.
pub fn tick(input: &[u8]) {
    let input = Parts::decode(input).map_or(input, |parts| parts.pages);
    let Ok(tick) = Tick::decode(input) else {
        return;
    };
    let mut out = Vec::new();
    tick.head.encode(&mut out);
    for change in &tick.changes {
        change.head.encode(&mut out);
        for (number, block) in &change.pages {
            assert!((1..=change.head.after.page_count).contains(number));
            let _ = dq_wire::page_delta::decode(&[1; PAGE_SIZE], block, &mut [0; PAGE_SIZE]);
            encode_page(&mut out, *number, block);
        }
        encode_end_of_change(&mut out);
    }
    assert_eq!(out, input);
}

/// Checks that a request round-trips.
pub fn request(input: &[u8]) {
    let Ok(header) = Header::decode(input) else {
        return;
    };
    // The server only reads bodies that are a whole number of words.
    let body = &input[Header::SIZE..];
    let body = &body[..body.len() / 8 * 8];
    if let Some(Ok(batch)) = dq_wire::batch::Batch::from_message(&header, body) {
        let mut out = Vec::new();
        batch.encode(&mut out);
        assert_eq!(&out[Header::SIZE..], body);
        let checked = batch.scripts().filter(|_| batch.options.checked);
        assert_eq!(batch.expectations().count(), checked.count());
    }
    if let Ok(request) = Request::decode(&header, body) {
        let mut out = Vec::new();
        request.encode(&mut out);
        let header = Header::decode(&out).expect("an encoded header");
        let back = Request::decode(&header, &out[Header::SIZE..]);
        assert_eq!(back, Ok(request));
    }
}

/// Checks that a response round-trips.
pub fn response(input: &[u8]) {
    let Ok(header) = Header::decode(input) else {
        return;
    };
    let body = &input[Header::SIZE..];
    let body = &body[..body.len() / 8 * 8];
    if header.kind == response_type::RESULTS
        && let Ok(results) = Results::decode(body)
    {
        for (result, _) in results.flatten() {
            if let ScriptResult::Rows { rows: found, .. } = result {
                rows(found.as_bytes());
            }
        }
    }
    // Use the header's unused field to choose the dialect that the client asked for.
    let dialect = Dialect {
        legacy: header.extra & 1 != 0,
        cluster_format: u64::from(header.extra >> 1 & 1),
    };
    let Ok(response) = Response::decode_dialect(&header, body, dialect) else {
        return;
    };
    // A file whose size is not a multiple of 8 can be received, but not sent.
    if let Response::Files { list } = &response
        && list.iter().any(|file| file.data.len() % 8 != 0)
    {
        return;
    }
    let mut out = Vec::new();
    response.encode(&mut out);
    let header = Header::decode(&out).expect("an encoded header");
    let back = Response::decode_dialect(&header, &out[Header::SIZE..], dialect);
    assert_eq!(back, Ok(response));
}

/// Checks that a page request round-trips, and so does its body as a response.
pub fn page_messages(input: &[u8]) {
    let Ok(header) = Header::decode(input) else {
        return;
    };
    let body = &input[Header::SIZE..];
    if let Some(Ok(request)) = PageRequest::from_message(&header, body) {
        let mut out = Vec::new();
        request.encode(&mut out);
        let header = Header::decode(&out).expect("an encoded header");
        let back = PageRequest::from_message(&header, &out[Header::SIZE..]);
        assert_eq!(back, Some(Ok(request)));
    }
    if let Ok(response) = PageResponse::decode(body) {
        let mut out = Vec::new();
        response.encode(&mut out);
        assert_eq!(PageResponse::decode(&out[Header::SIZE..]), Ok(response));
    }
}

/// Checks that borrowed and owned parameters yield the same values, up to the end or the first error.
pub fn params(input: &[u8]) {
    let Some((schema, tuple)) = input.split_first() else {
        return;
    };
    let Ok(mut params) = Params::decode(tuple, *schema) else {
        return;
    };
    assert!(params.count() <= tuple.len());
    let mut kept = ParamsBuf::from(params.clone());
    let mut taken = 0;
    while let Some(value) = params.next_value() {
        let same = kept.next_value().expect("as many values in the copy");
        // Compared as text, since NaN is not equal to itself.
        assert_eq!(format!("{value:?}"), format!("{same:?}"));
        let Ok(value) = value else {
            return;
        };
        assert_ne!(value.value_type(), ValueType::UnixTime);
        taken += 1;
    }
    assert_eq!(taken, params.count());
}

/// Decodes a batch of rows and encodes it again.
fn encode_rows_again(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut rows = Rows::decode(body)?;
    let mut encoder = RowsEncoder::begin(Vec::new(), rows.columns().iter().copied());
    let mut row = Vec::new();
    while rows.next_row(&mut row)? {
        encoder.push_row(&row);
    }
    Ok(encoder.finish(rows.end().expect("rows that are over have an end")))
}

/// Checks that rows round-trip.
pub fn rows(body: &[u8]) {
    if let Ok(once) = encode_rows_again(body) {
        let twice = encode_rows_again(&once[Header::SIZE..]).expect("encoded rows");
        assert_eq!(once, twice);
    }
}

/// Checks that a node report round-trips.
pub fn report(input: &[u8]) {
    if let Ok(report) = NodeReport::read(input) {
        assert_eq!(NodeReport::read(&report.write()), Ok(report));
    }
}

/// Checks that a command's pages lie within the entry, and that FRAMES and PIECE round-trip.
pub fn command(entry: &[u8]) {
    let (frames, chunk) = match Command::decode(entry) {
        Ok(Command::Frames(frames)) => (frames, None),
        Ok(Command::Piece(chunk)) => (chunk.frames, Some((chunk.number, chunk.last))),
        _ => return,
    };
    assert_eq!(frames.pages().len(), frames.len());
    let numbers: Vec<u32> = frames.pages().map(|(number, _)| number).collect();
    let mut out = match chunk {
        None => encode_frames_header(frames.name, frames.tx_id, numbers),
        Some(chunk) => encode_piece_header(frames.name, frames.tx_id, chunk, numbers),
    };
    for (number, page) in frames.pages() {
        assert!((1..1 << 31).contains(&number));
        assert_eq!(page.len(), PAGE_SIZE);
        out.extend_from_slice(page);
    }
    let back = match Command::decode(&out) {
        Ok(Command::Frames(back)) if chunk.is_none() => back,
        Ok(Command::Piece(back)) if chunk == Some((back.number, back.last)) => back.frames,
        other => panic!("encoded pages became {other:?}"),
    };
    assert_eq!((back.name, back.tx_id), (frames.name, frames.tx_id));
    assert!(back.pages().eq(frames.pages()));
}

/// Checks that a Raft message round-trips.
pub fn raft_rpc(input: &[u8]) {
    let Ok(preamble) = Preamble::decode(input) else {
        return;
    };
    // The announced size only matters when reading from a socket.
    let header = &input[Preamble::SIZE..];
    if let Ok(message) = Message::decode(preamble.kind, header) {
        let mut out = Vec::new();
        // Padding may make it longer than the input, and push it over the size limit.
        if message.encode(preamble.seq, &mut out).is_err() {
            return;
        }
        let again = Preamble::decode(&out).expect("an encoded preamble");
        assert_eq!((again.kind, again.seq), (preamble.kind, preamble.seq));
        assert_eq!(
            Message::decode(again.kind, &out[Preamble::SIZE..]),
            Ok(message)
        );
    }
}

/// Fixes up the checksums of the first batch.
fn repair_segment(segment: &mut [u8]) -> Option<()> {
    segment.get_mut(..8)?.copy_from_slice(&SEGMENT_HEAD);
    let count = u64::from_le_bytes(segment.get(16..24)?.try_into().ok()?);
    let count = usize::try_from(count).ok().filter(|&n| n <= 1024)?;
    let data = 16 + batch_header_size(count);
    let mut size = 0;
    for header in segment
        .get(24..data)?
        .as_chunks::<{ EntryHeader::SIZE }>()
        .0
    {
        size += u32::from_le_bytes(header[12..].try_into().ok()?) as usize;
    }
    let header_checksum = checksum(&segment[16..data]);
    let data_checksum = checksum(segment.get(data..data + size)?);
    segment[8..12].copy_from_slice(&header_checksum.to_le_bytes());
    segment[12..16].copy_from_slice(&data_checksum.to_le_bytes());
    Some(())
}

fn check_segment(segment: &[u8]) {
    let Ok(mut batches) = Batches::new(segment) else {
        return;
    };
    let mut end = SEGMENT_HEAD.len();
    while let Some(Ok(batch)) = batches.next() {
        assert_eq!(batch.range.start, end);
        end = batch.range.end;
        assert_eq!(batches.offset(), end);
        let headers: Vec<EntryHeader> = batch.entries.iter().map(|entry| entry.header).collect();
        let entries = batch.entries.iter();
        let data: Vec<&[u8]> = entries.map(|entry| &segment[entry.data.clone()]).collect();
        let mut out = Vec::new();
        encode_batch_head(&mut out, &headers, data.iter().copied());
        out.extend(data.concat());
        // Unused bytes may have any value, so only the size can be compared.
        assert_eq!(out.len(), batch.range.len());
    }
    batches.rest_is_zero();
}

/// Checks that batches are contiguous, contain their entries, and re-encode to the same size.
pub fn segment(input: &[u8]) {
    check_segment(input);
    let mut segment = input.to_vec();
    if repair_segment(&mut segment).is_some() {
        check_segment(&segment);
    }
}

/// Checks that metadata and file names round-trip.
pub fn metadata(input: &[u8]) {
    if let Ok(metadata) = Metadata::decode(input) {
        assert_eq!(metadata.encode(), input);
    }
    if let Ok(name) = str::from_utf8(input)
        && let Some(meaning) = FileName::parse(name)
    {
        assert_eq!(meaning.to_string(), name);
    }
}

fn check_meta(file: &[u8]) {
    if let Ok(meta) = SnapshotMetaFile::decode(file) {
        assert_eq!(SnapshotMetaFile::decode(&meta.encode()), Ok(meta));
    }
}

/// Checks that a `.meta` file round-trips.
pub fn snapshot_meta(input: &[u8]) {
    check_meta(input);
    // A fuzzer would never find a valid checksum.
    let mut file = input.to_vec();
    if file.len() >= 32 {
        let checksum = u64::from(checksum(&file[16..]));
        file[8..16].copy_from_slice(&checksum.to_le_bytes());
        check_meta(&file);
    }
}

/// Checks that a configuration round-trips.
pub fn configuration(input: &[u8]) {
    if let Ok(configuration) = Configuration::decode(input) {
        let ids = BTreeSet::from_iter(configuration.servers.iter().map(|server| server.id));
        assert_eq!(ids.len(), configuration.servers.len());
        assert!(!ids.contains(&0));
        let mut out = Vec::new();
        configuration.encode(&mut out);
        assert_eq!(Configuration::decode(&out), Ok(configuration));
    }
}

fn check_wal(wal: &[u8]) {
    if let Ok(frames) = WalFrames::decode(wal) {
        assert_eq!(frames.database_pages().is_some(), frames.pages().len() > 0);
        for (number, page) in frames.pages() {
            assert_ne!(number, 0);
            assert_eq!(page.len(), PAGE_SIZE);
        }
    }
}

/// Checks that a snapshot round-trips, and that its WALs consist of whole pages.
pub fn fsm_snapshot(input: &[u8]) {
    check_wal(input);
    let Ok(databases) = decode_snapshot(input) else {
        return;
    };
    let mut out = Vec::new();
    encode_snapshot_head(&mut out, databases.len() as u64);
    for database in &databases {
        assert_eq!(database.main.len() % PAGE_SIZE, 0);
        check_wal(database.wal);
        let head = DatabaseHead {
            name: database.name,
            main_size: database.main.len() as u64,
            wal_size: database.wal.len() as u64,
        };
        encode_database_head(&mut out, &head);
        out.extend_from_slice(database.main);
        out.extend_from_slice(database.wal);
    }
    assert_eq!(decode_snapshot(&out), Ok(databases));
}

/// Checks that a snapshot file is either read to a valid end or rejected. The input is tried as it is, with its LZ4
/// header checksum fixed up, and compressed into a valid frame.
pub fn snapshot_file(input: &[u8]) {
    read_file(input);
    let mut frame = input.to_vec();
    if repair_frame_head(&mut frame).is_some() {
        read_file(&frame);
    }
    let mut packed = FrameEncoder::new(Vec::new());
    packed
        .write_all(input)
        .expect("writing to a Vec cannot fail");
    let packed = packed.finish().expect("writing to a Vec cannot fail");
    let read = read_file(&packed);
    if let Ok(databases) = decode_snapshot(input)
        && databases.iter().all(|database| database.wal.is_empty())
        // A snapshot that contains a database twice is rejected.
        && BTreeSet::from_iter(databases.iter().map(|database| database.name)).len() == databases.len()
    {
        let read = read.expect("a snapshot that decodes can also be streamed");
        assert_eq!(read.len(), databases.len());
        for ((name, version), database) in read.iter().zip(&databases) {
            assert_eq!(name, database.name);
            let pages = version.pages().flat_map(|page| page.as_ref());
            assert!(pages.eq(database.main));
        }
    }
}

fn read_file(content: &[u8]) -> Option<apply::Databases> {
    let meta = SnapshotMeta {
        index: 1,
        term: 1,
        timestamp: 1,
        configuration: Configuration::default(),
        configuration_index: 1,
    };
    let disk = SimDisk::with_files([("snapshot-1-1-1", content.to_vec())]);
    let mut reader = SnapshotReader::open(&disk, &meta).ok()?;
    snapshot::read_snapshot(&mut reader).ok()
}

/// Fixes up the checksum that follows an LZ4 frame descriptor.
fn repair_frame_head(frame: &mut [u8]) -> Option<()> {
    const MAGIC: [u8; 4] = 0x184D_2204u32.to_le_bytes();
    const CONTENT_SIZE: u8 = 1 << 3;
    const DICTIONARY: u8 = 1;
    frame.get_mut(..4)?.copy_from_slice(&MAGIC);
    let flags = *frame.get(4)?;
    let mut end = 6;
    end += if flags & CONTENT_SIZE != 0 { 8 } else { 0 };
    end += if flags & DICTIONARY != 0 { 4 } else { 0 };
    let sum = xxh32(frame.get(4..end)?, 0);
    *frame.get_mut(end)? = sum.to_le_bytes()[1];
    Some(())
}
