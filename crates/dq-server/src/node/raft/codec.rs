//! Framing of Raft messages on a stream: incremental decoding, and encoding without copying payloads.

use std::fmt;
use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use dq_raft::{Message, SnapshotMeta};
use dq_wire::raft_rpc::{self, PAYLOAD_SIZE_MAX, Preamble};

/// Messages of these sizes get their buffer at once, instead of being copied each time that it doubles. A larger one
/// has to arrive before it is given memory.
const PRESIZED: Range<usize> = 256 << 10..4 << 20;

/// A complete message, or the header of a snapshot whose data follows.
#[derive(Debug)]
pub enum Received {
    /// A complete message.
    Message(Message),
    /// A snapshot: `data_size` bytes follow.
    Snapshot {
        /// The leader's term.
        term: u64,
        /// The snapshot, without a timestamp.
        meta: SnapshotMeta,
        /// Bytes of data.
        data_size: u64,
    },
}

/// A malformed message, which neither dq nor C dqlite would send.
#[derive(Debug)]
pub struct BadMessage(String);

impl fmt::Display for BadMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadMessage {}

/// Removes the next message from the buffer without copying its payload. Returns `None` if it is incomplete.
pub fn take(buffer: &mut BytesMut) -> Result<Option<Received>, BadMessage> {
    if buffer.len() < Preamble::SIZE {
        return Ok(None);
    }
    let preamble = Preamble::decode(buffer).map_err(|error| BadMessage(error.to_string()))?;
    let header_end = Preamble::SIZE + preamble.header_size as usize;
    let Some(header) = buffer.get(Preamble::SIZE..header_end) else {
        return Ok(None);
    };
    let message = raft_rpc::Message::decode(preamble.kind, header)
        .map_err(|error| BadMessage(error.to_string()))?;
    if let raft_rpc::Message::InstallSnapshot(m) = message {
        buffer.advance(header_end);
        let meta = SnapshotMeta {
            index: m.last_index,
            term: m.last_term,
            timestamp: 0,
            configuration: m.configuration,
            configuration_index: m.configuration_index,
        };
        return Ok(Some(Received::Snapshot {
            term: m.term,
            meta,
            data_size: m.data_size,
        }));
    }
    let payload_size = message.payload_size();
    if payload_size > PAYLOAD_SIZE_MAX {
        return Err(BadMessage(format!("a payload of {payload_size} bytes")));
    }
    let size = header_end + payload_size as usize;
    if buffer.len() < size {
        if buffer.capacity() < size && PRESIZED.contains(&size) {
            // The read that completes it may bring the start of the next message.
            buffer.reserve(size - buffer.len() + (64 << 10));
        }
        return Ok(None);
    }
    let mut payload = buffer.split_to(size).freeze();
    if size >= PRESIZED.end {
        // Copy the rest, which would otherwise keep the large allocation for the life of the connection.
        *buffer = BytesMut::from(&buffer[..]);
    }
    payload.advance(header_end);
    Message::from_wire(message, preamble.seq, &payload)
        .map(|message| Some(Received::Message(message)))
        .ok_or_else(|| BadMessage("a payload that is not what its header says".to_owned()))
}

/// Returns the term of the incomplete message in the buffer, if it is an AppendEntries whose header has arrived.
pub(crate) fn arriving_term(buffer: &[u8]) -> Option<u64> {
    let (preamble, rest) = buffer.split_at_checked(Preamble::SIZE)?;
    let preamble = Preamble::decode(preamble).ok()?;
    let header = rest.get(..preamble.header_size as usize)?;
    match raft_rpc::Message::decode(preamble.kind, header).ok()? {
        raft_rpc::Message::AppendEntries(append) => Some(append.term),
        _ => None,
    }
}

/// Encodes a message as a list of buffers, or returns `None` if it is larger than peers accept. For an InstallSnapshot,
/// the caller then sends `data_size` bytes of data.
pub fn encode(message: &Message, data_size: u64) -> Option<Vec<Bytes>> {
    let (wire, seq) = message.to_wire(data_size);
    let mut header = Vec::new();
    wire.encode(seq, &mut header).ok()?;
    let mut chunks = vec![Bytes::from(header)];
    if let Message::AppendEntries(m) = message {
        chunks.extend(
            m.entries
                .iter()
                .flat_map(|entry| entry.payload.chunks())
                .cloned(),
        );
    }
    Some(chunks)
}

#[cfg(test)]
mod tests {
    use dq_raft::{
        AppendEntries, AppendEntriesResult, EntryKind, HeartbeatAck, HeartbeatSeq, LogEntry,
        Payload,
    };

    use super::*;

    #[track_caller]
    fn check(message: Message) {
        let chunks = encode(&message, 0).expect("small enough");
        let bytes = chunks.concat();
        for cut in 0..bytes.len() {
            let mut part = BytesMut::from(&bytes[..cut]);
            assert!(take(&mut part).expect("a prefix is not an error").is_none());
        }
        let mut whole = BytesMut::from(&bytes[..]);
        match take(&mut whole) {
            Ok(Some(Received::Message(got))) => assert_eq!(got, message),
            other => panic!("{other:?}"),
        }
        assert!(whole.is_empty());
    }

    #[test]
    fn messages_round_trip() {
        let payload = Payload::new([Bytes::from_static(&[1; 8]), Bytes::from_static(&[2; 16])]);
        let entries = vec![LogEntry {
            index: 8,
            term: 3,
            kind: EntryKind::Command,
            payload,
        }];
        check(Message::AppendEntries(AppendEntries {
            term: 3,
            prev_index: 7,
            prev_term: 2,
            leader_commit: 7,
            entries,
            stamp: HeartbeatSeq {
                seq: 77,
                release: true,
            },
        }));
        check(Message::AppendEntriesResult(AppendEntriesResult {
            term: 3,
            rejected: 0,
            last_index: 8,
            echo: Some(HeartbeatAck {
                seq: 77,
                lease_ms: 2400,
                ..HeartbeatAck::default()
            }),
        }));
        check(Message::AppendEntriesResult(AppendEntriesResult {
            term: 3,
            rejected: 4,
            last_index: 2,
            echo: None,
        }));
        check(Message::TimeoutNow {
            term: 3,
            last_index: 8,
            last_term: 3,
        });
    }

    #[test]
    fn buffer_does_not_keep_a_large_message() {
        let entry = LogEntry {
            index: 8,
            term: 3,
            kind: EntryKind::Command,
            payload: Bytes::from(vec![0; PRESIZED.end]).into(),
        };
        let message = Message::AppendEntries(AppendEntries {
            term: 3,
            prev_index: 7,
            prev_term: 2,
            leader_commit: 7,
            entries: vec![entry],
            stamp: HeartbeatSeq::default(),
        });
        let mut buffer = BytesMut::from(&encode(&message, 0).expect("small enough").concat()[..]);
        buffer.extend_from_slice(b"next");
        assert!(take(&mut buffer).expect("it is valid").is_some());
        assert_eq!(buffer, b"next"[..]);
        assert!(!buffer.try_reclaim(PRESIZED.start));
    }

    #[test]
    fn malformed_message_is_rejected() {
        let mut bytes = BytesMut::from(&[9u8; 64][..]);
        assert!(take(&mut bytes).is_err());
    }
}
