//! Raft messages between nodes.
//!
//! Connections are unidirectional: a node dials each peer and writes only on the connections that it dialled, so
//! responses arrive on the peer's own connection. A connection starts like a client's, with the protocol word and a
//! CONNECT request ([`encode_connect`]), and then carries Raft messages:
//!
//! ```text
//! preamble   u64 type (low 16 bits) and sequence number (high 32 bits)
//!            u64 size of the header
//! header     by type, see below
//! payload    AppendEntries: the data of its entries; InstallSnapshot: the snapshot
//! ```
//!
//! | type | message | words of the header |
//! |---|---|---|
//! | 1 | AppendEntries | term, prev index, prev term, commit, batch header, one unused |
//! | 2 | AppendEntriesResult | term, rejected, last index, features |
//! | 3 | RequestVote | term, candidate, last index, last term, flags |
//! | 4 | RequestVoteResult | term, granted, flags |
//! | 5 | InstallSnapshot | term, last index, last term, configuration index, configuration size, configuration, data size |
//! | 6 | TimeoutNow | term, last index, last term |
//! | 7 | ReadLease (dq only) | term, run, clock, echoed run, echoed clock, index, time |
//!
//! Old versions of C dqlite omit the last word of types 2, 3 and 4, and may omit the unused word of type 1. We always write the
//! long forms. Extra bytes in a header are accepted, since later versions may add fields.
//!
//! A message with term 0 is rejected. No node sends one, and raft-rs would treat it as a local message: a TimeoutNow
//! with term 0 would start an election.
//!
//! This module encodes and decodes only headers. Payloads move directly between the socket and the log or a file.

use std::fmt;

use crate::codec::{DecodeError, Reader, WORD, put_text, put_u64};
use crate::configuration::Configuration;
use crate::entry::{EntryHeader, decode_batch_header, encode_batch_header};
use crate::header::{Header, PROTOCOL_V1};
use crate::request::Request;

/// Largest header, in bytes.
pub const HEADER_SIZE_MAX: u64 = 4 << 20;

/// Largest payload in bytes, except for that of an InstallSnapshot.
pub const PAYLOAD_SIZE_MAX: u64 = 500 << 20;

/// Largest snapshot, in bytes. C dqlite up to 1.18.6 accepts any size; later versions accept none over
/// [`PAYLOAD_SIZE_MAX`]. A snapshot is never held in memory as a message, so the limit only keeps arithmetic from
/// overflowing.
pub const SNAPSHOT_SIZE_MAX: u64 = 16 << 40;

/// The bit by which dq nodes recognise each other, in `features` and in the flags of RequestVoteResult. C dqlite leaves
/// it zero.
const OURS: u64 = 1 << 63;

const DISRUPT_LEADER: u64 = 1;
const PRE_VOTE: u64 = 2;
const RESULT_PRE_VOTE: u64 = 1;

/// The type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// [`Message::AppendEntries`].
    AppendEntries = 1,
    /// [`Message::AppendEntriesResult`].
    AppendEntriesResult = 2,
    /// [`Message::RequestVote`].
    RequestVote = 3,
    /// [`Message::RequestVoteResult`].
    RequestVoteResult = 4,
    /// [`Message::InstallSnapshot`].
    InstallSnapshot = 5,
    /// [`Message::TimeoutNow`].
    TimeoutNow = 6,
    /// [`Message::ReadLease`].
    ReadLease = 7,
}

impl MessageKind {
    fn from_code(code: u16) -> Option<MessageKind> {
        Some(match code {
            1 => MessageKind::AppendEntries,
            2 => MessageKind::AppendEntriesResult,
            3 => MessageKind::RequestVote,
            4 => MessageKind::RequestVoteResult,
            5 => MessageKind::InstallSnapshot,
            6 => MessageKind::TimeoutNow,
            7 => MessageKind::ReadLease,
            _ => return None,
        })
    }
}

/// The first 16 bytes of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// The type of the message.
    pub kind: MessageKind,
    /// A sequence number that the receiver echoes in its response. Always 0 to and from C dqlite.
    pub seq: u32,
    /// Size of the header in bytes, from 1 to [`HEADER_SIZE_MAX`].
    pub header_size: u32,
}

impl Preamble {
    /// Size of an encoded preamble in bytes.
    pub const SIZE: usize = 16;

    /// Reads a preamble from the first 16 bytes of `bytes`.
    ///
    /// # Errors
    /// `Incomplete` if there are fewer; `Malformed` if the type is unknown, or the header is empty or larger than
    /// [`HEADER_SIZE_MAX`].
    pub fn decode(bytes: &[u8]) -> Result<Preamble, DecodeError> {
        let mut r = Reader::new(bytes);
        r.require(Preamble::SIZE)?;
        let kind = MessageKind::from_code(r.u16()?).ok_or(r.malformed("message type", 2))?;
        // Bytes 2 and 3 are unused, and all readers ignore them.
        r.u16()?;
        let seq = r.u32()?;
        let size = r.u64()?;
        let header_size = u32::try_from(size)
            .ok()
            .filter(|_| (1..=HEADER_SIZE_MAX).contains(&size))
            .ok_or(r.malformed("header size", WORD))?;
        Ok(Preamble {
            kind,
            seq,
            header_size,
        })
    }

    /// Returns the preamble's 16 bytes.
    pub fn encode(&self) -> [u8; Preamble::SIZE] {
        let mut bytes = [0; Preamble::SIZE];
        bytes[0] = self.kind as u8;
        bytes[4..8].copy_from_slice(&self.seq.to_le_bytes());
        bytes[8..].copy_from_slice(&u64::from(self.header_size).to_le_bytes());
        bytes
    }
}

/// A message, without its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Entries to append, or a heartbeat.
    AppendEntries(AppendEntries),
    /// The follower's response to entries or to a snapshot.
    AppendEntriesResult(AppendEntriesResult),
    /// A request for a vote.
    RequestVote(RequestVote),
    /// The response to a vote request.
    RequestVoteResult(RequestVoteResult),
    /// A snapshot that replaces the whole log.
    InstallSnapshot(InstallSnapshot),
    /// A request to start an election immediately.
    TimeoutNow(TimeoutNow),
    /// A grant of a read lease, or the receipt of a member that wants one.
    ReadLease(ReadLease),
}

/// From a leader: entries to append, or none (a heartbeat).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendEntries {
    /// The leader's term.
    pub term: u64,
    /// Index of the entry before the first one.
    pub prev_log_index: u64,
    /// Its term.
    pub prev_log_term: u64,
    /// The leader's commit index.
    pub leader_commit: u64,
    /// The entry headers. The payload is their data, concatenated in this order.
    pub entries: Vec<EntryHeader>,
}

/// The response to [`AppendEntries`] and to [`InstallSnapshot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendEntriesResult {
    /// The sender's term.
    pub term: u64,
    /// 0 for success, else the `prev_log_index` that did not match.
    pub rejected: u64,
    /// Index of the last entry in the sender's log. A success does not mean that this entry matches the leader's.
    pub last_log_index: u64,
    /// Feature flags. C dqlite sends 0. Bit 63 marks a dq node, and the other bits are only meaningful if it is set.
    pub features: u64,
}

impl AppendEntriesResult {
    /// Feature bit: the sender is a dq node.
    pub const FEATURE_OURS: u64 = OURS;

    /// Feature bit: the sender can apply transactions that are split across several entries.
    pub const FEATURE_PIECES: u64 = 1 << 62;

    /// Feature bit: the sender's disk is full or unresponsive.
    pub const FEATURE_DISK_UNFIT: u64 = 1 << 61;

    /// Feature bit: the sender has a failure detector and wants fast heartbeats.
    pub const FEATURE_FAILURE_DETECTOR: u64 = 1 << 60;

    /// Feature bit: the sender is out of space, so waiting for its disk will not help.
    pub const FEATURE_DISK_FULL: u64 = 1 << 59;

    /// Feature bit: the sender can apply entries with page deltas.
    pub const FEATURE_DELTAS: u64 = 1 << 58;

    /// Feature bit: the sender does not vote until it has caught up, because it has lost its log.
    pub const FEATURE_NO_VOTE: u64 = 1 << 57;

    /// Feature bit: the sender serves reads and wants a lease, so it may be sent [`ReadLease`].
    pub const FEATURE_WANTS_LEASE: u64 = 1 << 56;

    /// Feature bit: the sender is capped at standby.
    pub const FEATURE_CAPPED: u64 = 1 << 55;
}

/// From a candidate: a request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestVote {
    /// The candidate's term or, in a pre-vote, its next term.
    pub term: u64,
    /// Its node id.
    pub candidate_id: u64,
    /// Index of its last entry.
    pub last_log_index: u64,
    /// Term of that entry.
    pub last_log_term: u64,
    /// Vote even if there is a current leader, because that leader is transferring leadership.
    pub disrupt_leader: bool,
    /// Ask only whether the vote would be granted.
    pub pre_vote: bool,
}

/// The response to [`RequestVote`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestVoteResult {
    /// The sender's term. Unless `own_term` is set, it may be the request's term instead.
    pub term: u64,
    /// True if the vote is granted.
    pub vote_granted: bool,
    /// Whether this responds to a pre-vote. `None` in the short form that old versions of C dqlite send.
    pub pre_vote: Option<bool>,
    /// Whether `term` is guaranteed to be the sender's own. dq nodes set this.
    pub own_term: bool,
}

/// From a leader: a snapshot that replaces the whole log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// The leader's term.
    pub term: u64,
    /// Index of the last entry that the snapshot contains.
    pub last_index: u64,
    /// Its term.
    pub last_term: u64,
    /// Index of the entry with the configuration.
    pub configuration_index: u64,
    /// The configuration as of the snapshot.
    pub configuration: Configuration,
    /// Size of the payload, the snapshot itself (see [`crate::disk::fsm_snapshot`]), in bytes.
    pub data_size: u64,
}

/// From a leader that is transferring leadership: start an election immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: u64,
    /// Index of its last entry.
    pub last_log_index: u64,
    /// Term of that entry.
    pub last_log_term: u64,
}

/// A reading of the clock of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moment {
    /// A random number that identifies the process.
    pub run: u64,
    /// Its clock, in milliseconds.
    pub ms: u64,
}

/// From a leader, a *grant* of a read lease. From a follower, a *receipt* for entries, which also asks for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadLease {
    /// The sender's term.
    pub term: u64,
    /// When it was sent.
    pub sent: Moment,
    /// When the receiver sent the latest such message that the sender has, or zeros.
    pub echo: Moment,
    /// In a grant, the index that the holder must have received before it reads. In a receipt, the last one that it has received.
    pub index: u64,
    /// In a grant, the time on the holder's clock at which it must stop reading, or 0 to recall its lease. In a receipt, the time up
    /// to which it has withdrawn its requests: it uses no grant that echoes that time or an earlier one.
    pub time: u64,
}

/// The message exceeds the size limits. It must not be sent, because the peer would close the connection on every
/// attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLarge;

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the message exceeds what peers accept")
    }
}

impl std::error::Error for TooLarge {}

impl Message {
    /// Decodes a message from its complete header.
    ///
    /// # Errors
    /// `Incomplete` if the header is too short for its type. `Malformed` if the term is 0, an entry or the
    /// configuration is invalid, or the payload would exceed [`PAYLOAD_SIZE_MAX`] or [`SNAPSHOT_SIZE_MAX`].
    pub fn decode(kind: MessageKind, header: &[u8]) -> Result<Message, DecodeError> {
        let mut r = Reader::new(header);
        let term = r.u64()?;
        if term == 0 {
            return Err(r.malformed("term", WORD));
        }
        let message = match kind {
            MessageKind::AppendEntries => Message::AppendEntries(AppendEntries {
                term,
                prev_log_index: r.u64()?,
                prev_log_term: r.u64()?,
                leader_commit: r.u64()?,
                entries: decode_batch_header(&mut r, header.len() / EntryHeader::SIZE)?,
            }),
            MessageKind::AppendEntriesResult => Message::AppendEntriesResult(AppendEntriesResult {
                term,
                rejected: r.u64()?,
                last_log_index: r.u64()?,
                features: last_word(&mut r)?.unwrap_or(0),
            }),
            MessageKind::RequestVote => {
                let candidate_id = r.u64()?;
                let last_log_index = r.u64()?;
                let last_log_term = r.u64()?;
                let flags = last_word(&mut r)?.unwrap_or(0);
                Message::RequestVote(RequestVote {
                    term,
                    candidate_id,
                    last_log_index,
                    last_log_term,
                    disrupt_leader: flags & DISRUPT_LEADER != 0,
                    pre_vote: flags & PRE_VOTE != 0,
                })
            }
            MessageKind::RequestVoteResult => {
                let vote_granted = r.u64()? != 0;
                let flags = last_word(&mut r)?;
                Message::RequestVoteResult(RequestVoteResult {
                    term,
                    vote_granted,
                    pre_vote: flags.map(|flags| flags & RESULT_PRE_VOTE != 0),
                    own_term: flags.is_some_and(|flags| flags & OURS != 0),
                })
            }
            MessageKind::InstallSnapshot => {
                let last_index = r.u64()?;
                let last_term = r.u64()?;
                let configuration_index = r.u64()?;
                let size = r.u64()?;
                let size =
                    usize::try_from(size).map_err(|_| r.malformed("configuration size", WORD))?;
                let start = r.offset();
                let configuration = Configuration::decode(r.bytes(size)?)
                    .map_err(|error| error.inside("configuration", start))?;
                let data_size = r.u64()?;
                Message::InstallSnapshot(InstallSnapshot {
                    term,
                    last_index,
                    last_term,
                    configuration_index,
                    configuration,
                    data_size,
                })
            }
            MessageKind::TimeoutNow => Message::TimeoutNow(TimeoutNow {
                term,
                last_log_index: r.u64()?,
                last_log_term: r.u64()?,
            }),
            MessageKind::ReadLease => {
                let mut moment = || {
                    let (run, ms) = (r.u64()?, r.u64()?);
                    Ok(Moment { run, ms })
                };
                Message::ReadLease(ReadLease {
                    term,
                    sent: moment()?,
                    echo: moment()?,
                    index: r.u64()?,
                    time: r.u64()?,
                })
            }
        };
        if message.payload_size() > message.payload_size_max() {
            return Err(r.malformed("payload size", 0));
        }
        Ok(message)
    }

    /// Returns the message's type.
    pub fn kind(&self) -> MessageKind {
        match self {
            Message::AppendEntries(_) => MessageKind::AppendEntries,
            Message::AppendEntriesResult(_) => MessageKind::AppendEntriesResult,
            Message::RequestVote(_) => MessageKind::RequestVote,
            Message::RequestVoteResult(_) => MessageKind::RequestVoteResult,
            Message::InstallSnapshot(_) => MessageKind::InstallSnapshot,
            Message::TimeoutNow(_) => MessageKind::TimeoutNow,
            Message::ReadLease(_) => MessageKind::ReadLease,
        }
    }

    /// Returns the message's term.
    pub fn term(&self) -> u64 {
        match self {
            Message::AppendEntries(m) => m.term,
            Message::AppendEntriesResult(m) => m.term,
            Message::RequestVote(m) => m.term,
            Message::RequestVoteResult(m) => m.term,
            Message::InstallSnapshot(m) => m.term,
            Message::TimeoutNow(m) => m.term,
            Message::ReadLease(m) => m.term,
        }
    }

    /// Returns the size in bytes of the payload that follows the header.
    pub fn payload_size(&self) -> u64 {
        match self {
            // A decoded message has at most 2^18 sizes of 32 bits each, so the sum cannot overflow.
            Message::AppendEntries(m) => m.entries.iter().map(|e| u64::from(e.size)).sum(),
            Message::InstallSnapshot(m) => m.data_size,
            _ => 0,
        }
    }

    fn payload_size_max(&self) -> u64 {
        match self {
            Message::InstallSnapshot(_) => SNAPSHOT_SIZE_MAX,
            _ => PAYLOAD_SIZE_MAX,
        }
    }

    /// Appends the preamble and the header. The caller sends the payload.
    ///
    /// # Errors
    /// [`TooLarge`] if the header would exceed [`HEADER_SIZE_MAX`], or the payload [`PAYLOAD_SIZE_MAX`] or
    /// [`SNAPSHOT_SIZE_MAX`]. Nothing is appended in that case.
    ///
    /// # Panics
    /// If an entry's size is not a multiple of 8.
    pub fn encode(&self, seq: u32, out: &mut Vec<u8>) -> Result<(), TooLarge> {
        let start = out.len();
        out.extend_from_slice(&[0; Preamble::SIZE]);
        match self {
            Message::AppendEntries(m) => {
                put_words(
                    out,
                    &[m.term, m.prev_log_index, m.prev_log_term, m.leader_commit],
                );
                encode_batch_header(out, &m.entries);
                // An unused word, which C dqlite counts and never fills in.
                put_u64(out, 0);
            }
            Message::AppendEntriesResult(m) => {
                put_words(out, &[m.term, m.rejected, m.last_log_index, m.features]);
            }
            Message::RequestVote(m) => {
                let flags = if m.disrupt_leader { DISRUPT_LEADER } else { 0 }
                    | if m.pre_vote { PRE_VOTE } else { 0 };
                let words = [
                    m.term,
                    m.candidate_id,
                    m.last_log_index,
                    m.last_log_term,
                    flags,
                ];
                put_words(out, &words);
            }
            Message::RequestVoteResult(m) => {
                put_words(out, &[m.term, u64::from(m.vote_granted)]);
                if let Some(pre_vote) = m.pre_vote {
                    let flags = if pre_vote { RESULT_PRE_VOTE } else { 0 }
                        | if m.own_term { OURS } else { 0 };
                    put_u64(out, flags);
                }
            }
            Message::InstallSnapshot(m) => {
                put_words(
                    out,
                    &[m.term, m.last_index, m.last_term, m.configuration_index],
                );
                let size_at = out.len();
                put_u64(out, 0);
                m.configuration.encode(out);
                let size = (out.len() - size_at - WORD) as u64;
                out[size_at..size_at + WORD].copy_from_slice(&size.to_le_bytes());
                put_u64(out, m.data_size);
            }
            Message::TimeoutNow(m) => {
                put_words(out, &[m.term, m.last_log_index, m.last_log_term]);
            }
            Message::ReadLease(m) => {
                put_words(out, &[m.term, m.sent.run, m.sent.ms]);
                put_words(out, &[m.echo.run, m.echo.ms, m.index, m.time]);
            }
        }
        let size = (out.len() - start - Preamble::SIZE) as u64;
        let header_size = u32::try_from(size)
            .ok()
            .filter(|_| size <= HEADER_SIZE_MAX && self.payload_size() <= self.payload_size_max());
        let Some(header_size) = header_size else {
            out.truncate(start);
            return Err(TooLarge);
        };
        let preamble = Preamble {
            kind: self.kind(),
            seq,
            header_size,
        };
        out[start..start + Preamble::SIZE].copy_from_slice(&preamble.encode());
        Ok(())
    }
}

/// Appends the handshake of a peer connection: the protocol word, and CONNECT with the sender's ID and address.
pub fn encode_connect(out: &mut Vec<u8>, id: u64, address: &[u8]) {
    put_u64(out, PROTOCOL_V1);
    Request::Connect { id, address }.encode(out);
}

/// Extra fields that a dq node appends to CONNECT, so that the receiver can reject a connection that was meant for
/// another node or cluster. C dqlite ignores them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting<'a> {
    /// The identity of the sender's cluster, if it knows one.
    pub cluster: Option<[u64; 2]>,
    /// The id of the node that the sender wants to reach.
    pub to: u64,
    /// The address that the sender has dialled, before name resolution.
    pub dialled: &'a [u8],
}

impl<'a> Greeting<'a> {
    /// The first word of a greeting.
    const MARK: u64 = u64::from_le_bytes(*b"dq-peer1");

    /// Like [`encode_connect`], with this greeting at the end of the request.
    pub fn encode_connect(&self, out: &mut Vec<u8>, id: u64, address: &[u8]) {
        let header_at = out.len() + WORD;
        encode_connect(out, id, address);
        let [high, low] = self.cluster.unwrap_or_default();
        put_words(out, &[Greeting::MARK, high, low, self.to]);
        put_text(out, self.dialled);
        let words = (out.len() - header_at - Header::SIZE) / WORD;
        out[header_at..header_at + 4].copy_from_slice(&(words as u32).to_le_bytes());
    }

    /// Returns the greeting in the body of a CONNECT, if it has one.
    pub fn decode(body: &'a [u8]) -> Option<Greeting<'a>> {
        let mut r = Reader::new(body);
        let (_id, _address) = (r.u64().ok()?, r.text().ok()?);
        r.u64().ok().filter(|mark| *mark == Greeting::MARK)?;
        let cluster = [r.u64().ok()?, r.u64().ok()?];
        Some(Greeting {
            cluster: (cluster != [0, 0]).then_some(cluster),
            to: r.u64().ok()?,
            dialled: r.text().ok()?,
        })
    }
}

fn put_words(out: &mut Vec<u8>, words: &[u64]) {
    for &word in words {
        put_u64(out, word);
    }
}

/// Reads the final word, which the short form of a message omits.
fn last_word(r: &mut Reader<'_>) -> Result<Option<u64>, DecodeError> {
    if r.is_empty() {
        Ok(None)
    } else {
        r.u64().map(Some)
    }
}

#[cfg(test)]
mod tests;
