//! Decoded messages between Raft peers.
//!
//! These are the six messages of dqlite's peer protocol, and one of dq's own; their encoding is in `dq-wire`. A message only names a
//! snapshot. The I/O layer streams the snapshot's data to and from files.

use bytes::Bytes;
use dq_wire::EntryHeader;
use dq_wire::raft_rpc::{self, ReadLease};

use crate::log::cache::EntryId;
use crate::types::{LogEntry, Payload, SnapshotMeta};

/// Bit 31 of the sequence number's word: the release bit.
const RELEASE: u32 = 1 << 31;

/// The sender of a message, as announced in its connection's CONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerId {
    /// Node id, never 0.
    pub id: u64,
    /// Address at which it can be reached.
    pub address: String,
}

/// A message to or from a peer.
#[derive(Debug, Clone, PartialEq)]
pub enum Message {
    /// Type 1.
    AppendEntries(AppendEntries),
    /// Type 2. Also the response to type 5.
    AppendEntriesResult(AppendEntriesResult),
    /// Type 3.
    RequestVote(RequestVote),
    /// Type 4.
    RequestVoteResult(RequestVoteResult),
    /// Type 5. When outgoing, the I/O layer streams the snapshot's data and reports with
    /// [`Driver::snapshot_sent`](crate::Driver::snapshot_sent). When incoming, the data has been verified and is on
    /// disk under its temporary name.
    InstallSnapshot {
        /// The leader's term.
        term: u64,
        /// The snapshot.
        meta: SnapshotMeta,
    },
    /// Type 6.
    TimeoutNow {
        /// The leader's term.
        term: u64,
        /// The leader's last index.
        last_index: u64,
        /// Its term.
        last_term: u64,
    },
    /// Type 7, which only dq nodes know.
    ReadLease(ReadLease),
}

/// Entries from a leader, or a heartbeat if there are none.
#[derive(Debug, Clone, PartialEq)]
pub struct AppendEntries {
    /// The leader's term, never 0.
    pub term: u64,
    /// Index of the entry before the first one here.
    pub prev_index: u64,
    /// Its term.
    pub prev_term: u64,
    /// The leader's commit index. dq never sends one beyond the last entry in the message.
    pub leader_commit: u64,
    /// The entries, from `prev_index + 1` on.
    pub entries: Vec<LogEntry>,
    /// The heartbeat sequence number and lease release bit, used between dq nodes.
    pub stamp: HeartbeatSeq,
}

impl AppendEntries {
    /// Returns the index of the message's last entry, or `prev_index` if it has none.
    pub fn end(&self) -> u64 {
        self.prev_index + self.entries.len() as u64
    }

    /// Returns the index and term of the entry at [`AppendEntries::end`].
    pub(crate) fn last(&self) -> EntryId {
        EntryId {
            index: self.end(),
            term: self
                .entries
                .last()
                .map_or(self.prev_term, |entry| entry.term),
        }
    }
}

/// A heartbeat sequence number and lease release bit, carried in the upper half of an AppendEntries' type word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatSeq {
    /// A 31-bit number that increases within a term, or 0 for none.
    pub seq: u32,
    /// The leader releases the leases of its followers, for the rest of the term.
    pub release: bool,
}

impl HeartbeatSeq {
    /// The mark of a fast heartbeat: the release bit without a number, which means nothing otherwise.
    pub const FAST_HEARTBEAT: HeartbeatSeq = HeartbeatSeq {
        seq: 0,
        release: true,
    };
}

/// The response to AppendEntries and InstallSnapshot. It does not identify its request, unless it carries a heartbeat
/// acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendEntriesResult {
    /// The follower's term.
    pub term: u64,
    /// 0 for success, otherwise the rejected index.
    pub rejected: u64,
    /// The follower's last index. C dqlite and dq mean different things by it.
    pub last_index: u64,
    /// dq's extension, which C dqlite does not send.
    pub echo: Option<HeartbeatAck>,
}

/// A heartbeat acknowledgement. dq nodes attach one to every response, and mark it with bit 63 of `features`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatAck {
    /// The request's sequence number, or 0 if it had none or is not being acknowledged.
    pub seq: u32,
    /// The length of the lease granted, counted from receipt of the request.
    pub lease_ms: u32,
    /// The capabilities and state that the node advertises.
    pub features: Features,
}

/// Protocol extensions, one bit each. A node leaves the bits that it does not know at zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Features {
    /// The node can read multi-entry transactions.
    pub pieces: bool,
    /// The node can read entries with page deltas.
    pub deltas: bool,
    /// The node's disk is full or hung, so it would make a poor leader.
    pub disk_unfit: bool,
    /// The node is out of space, rather than hung.
    pub disk_full: bool,
    /// It has a failure detector, and wants fast heartbeats.
    pub failure_detector: bool,
    /// It has lost its log, and does not vote until it has caught up.
    pub no_vote: bool,
    /// It serves reads, and wants a lease for them.
    pub wants_lease: bool,
    /// It must not become a voter.
    pub capped: bool,
}

impl Features {
    fn to_bits(self) -> u64 {
        let bit = |set, bit| if set { bit } else { 0 };
        bit(self.pieces, raft_rpc::AppendEntriesResult::FEATURE_PIECES)
            | bit(self.deltas, raft_rpc::AppendEntriesResult::FEATURE_DELTAS)
            | bit(
                self.disk_unfit,
                raft_rpc::AppendEntriesResult::FEATURE_DISK_UNFIT,
            )
            | bit(
                self.disk_full,
                raft_rpc::AppendEntriesResult::FEATURE_DISK_FULL,
            )
            | bit(
                self.failure_detector,
                raft_rpc::AppendEntriesResult::FEATURE_FAILURE_DETECTOR,
            )
            | bit(self.no_vote, raft_rpc::AppendEntriesResult::FEATURE_NO_VOTE)
            | bit(
                self.wants_lease,
                raft_rpc::AppendEntriesResult::FEATURE_WANTS_LEASE,
            )
            | bit(self.capped, raft_rpc::AppendEntriesResult::FEATURE_CAPPED)
    }

    fn from_bits(bits: u64) -> Features {
        Features {
            pieces: bits & raft_rpc::AppendEntriesResult::FEATURE_PIECES != 0,
            deltas: bits & raft_rpc::AppendEntriesResult::FEATURE_DELTAS != 0,
            disk_unfit: bits & raft_rpc::AppendEntriesResult::FEATURE_DISK_UNFIT != 0,
            disk_full: bits & raft_rpc::AppendEntriesResult::FEATURE_DISK_FULL != 0,
            failure_detector: bits & raft_rpc::AppendEntriesResult::FEATURE_FAILURE_DETECTOR != 0,
            no_vote: bits & raft_rpc::AppendEntriesResult::FEATURE_NO_VOTE != 0,
            wants_lease: bits & raft_rpc::AppendEntriesResult::FEATURE_WANTS_LEASE != 0,
            capped: bits & raft_rpc::AppendEntriesResult::FEATURE_CAPPED != 0,
        }
    }
}

/// A candidate's request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestVote {
    /// The term of the election. In a pre-vote, this is the candidate's current term plus one.
    pub term: u64,
    /// The candidate.
    pub candidate: u64,
    /// Its last index.
    pub last_index: u64,
    /// The term of its last entry.
    pub last_term: u64,
    /// True if the leader itself asked for this election.
    pub disrupt_leader: bool,
    /// True for a pre-vote, which does not use up the voter's vote.
    pub pre_vote: bool,
}

/// The response to a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestVoteResult {
    /// The request's term if the vote is granted. A rejection carries the voter's own term, except that C dqlite echoes
    /// the request's term when it rejects a pre-vote.
    pub term: u64,
    /// True if the vote is granted.
    pub granted: bool,
    /// Whether this responds to a pre-vote, or `None` from old versions of C dqlite, which do not say.
    pub pre_vote: Option<bool>,
    /// True if `term` is the voter's own even in a rejection. dq nodes set this.
    pub own_term: bool,
}

impl Message {
    /// Returns the term of the message: the sender's, or the one that a candidate asks for.
    pub fn term(&self) -> u64 {
        match self {
            Message::AppendEntries(m) => m.term,
            Message::AppendEntriesResult(m) => m.term,
            Message::RequestVote(m) => m.term,
            Message::RequestVoteResult(m) => m.term,
            Message::ReadLease(m) => m.term,
            Message::InstallSnapshot { term, .. } | Message::TimeoutNow { term, .. } => *term,
        }
    }

    /// Returns whether the preamble has a sequence number or a type that not all nodes can read.
    pub fn is_numbered(&self) -> bool {
        match self {
            Message::AppendEntries(m) => m.stamp != HeartbeatSeq::default(),
            Message::AppendEntriesResult(m) => m.echo.is_some_and(|echo| echo.seq > 0),
            Message::ReadLease(_) => true,
            _ => false,
        }
    }

    /// Returns the message's header and the sequence number for its preamble. `data_size` is the size in bytes of an
    /// InstallSnapshot's data. The payload of an AppendEntries is the concatenation of its entries' payloads.
    pub fn to_wire(&self, data_size: u64) -> (raft_rpc::Message, u32) {
        let mut seq = 0;
        let header = match self {
            Message::AppendEntries(m) => {
                seq = m.stamp.seq | if m.stamp.release { RELEASE } else { 0 };
                let entries = m.entries.iter().map(|entry| EntryHeader {
                    term: entry.term,
                    kind: entry.kind,
                    size: u32::try_from(entry.payload.len())
                        .expect("`propose` and the wire bound the size of an entry"),
                });
                raft_rpc::Message::AppendEntries(raft_rpc::AppendEntries {
                    term: m.term,
                    prev_log_index: m.prev_index,
                    prev_log_term: m.prev_term,
                    leader_commit: m.leader_commit,
                    entries: entries.collect(),
                })
            }
            Message::AppendEntriesResult(m) => {
                seq = m.echo.map_or(0, |echo| echo.seq);
                let ours = raft_rpc::AppendEntriesResult::FEATURE_OURS;
                raft_rpc::Message::AppendEntriesResult(raft_rpc::AppendEntriesResult {
                    term: m.term,
                    rejected: m.rejected,
                    last_log_index: m.last_index,
                    features: m.echo.map_or(0, |echo| {
                        ours | echo.features.to_bits() | u64::from(echo.lease_ms)
                    }),
                })
            }
            Message::RequestVote(m) => raft_rpc::Message::RequestVote(raft_rpc::RequestVote {
                term: m.term,
                candidate_id: m.candidate,
                last_log_index: m.last_index,
                last_log_term: m.last_term,
                disrupt_leader: m.disrupt_leader,
                pre_vote: m.pre_vote,
            }),
            Message::RequestVoteResult(m) => {
                raft_rpc::Message::RequestVoteResult(raft_rpc::RequestVoteResult {
                    term: m.term,
                    vote_granted: m.granted,
                    pre_vote: m.pre_vote,
                    own_term: m.own_term,
                })
            }
            Message::InstallSnapshot { term, meta } => {
                raft_rpc::Message::InstallSnapshot(raft_rpc::InstallSnapshot {
                    term: *term,
                    last_index: meta.index,
                    last_term: meta.term,
                    configuration_index: meta.configuration_index,
                    configuration: meta.configuration.clone(),
                    data_size,
                })
            }
            Message::TimeoutNow {
                term,
                last_index,
                last_term,
            } => raft_rpc::Message::TimeoutNow(raft_rpc::TimeoutNow {
                term: *term,
                last_log_index: *last_index,
                last_log_term: *last_term,
            }),
            Message::ReadLease(m) => raft_rpc::Message::ReadLease(*m),
        };
        (header, seq)
    }

    /// Builds a message from its header, the sequence number in its preamble and, for AppendEntries, its whole payload.
    /// An InstallSnapshot gets timestamp 0, for the receiver to fill in.
    ///
    /// Returns `None` if the payload's length does not match the header, or an index would overflow.
    pub fn from_wire(header: raft_rpc::Message, seq: u32, payload: &Bytes) -> Option<Message> {
        Some(match header {
            raft_rpc::Message::AppendEntries(m) => {
                let mut entries = Vec::with_capacity(m.entries.len());
                let mut index = m.prev_log_index;
                let mut offset = 0usize;
                for entry in &m.entries {
                    index = index.checked_add(1)?;
                    let end = offset.checked_add(usize::try_from(entry.size).ok()?)?;
                    if end > payload.len() {
                        return None;
                    }
                    entries.push(LogEntry {
                        index,
                        term: entry.term,
                        kind: entry.kind,
                        payload: Payload::from(payload.slice(offset..end)),
                    });
                    offset = end;
                }
                if offset != payload.len() {
                    return None;
                }
                Message::AppendEntries(AppendEntries {
                    term: m.term,
                    prev_index: m.prev_log_index,
                    prev_term: m.prev_log_term,
                    leader_commit: m.leader_commit,
                    entries,
                    stamp: HeartbeatSeq {
                        seq: seq & !RELEASE,
                        release: seq & RELEASE != 0,
                    },
                })
            }
            raft_rpc::Message::AppendEntriesResult(m) => {
                let ours = m.features & raft_rpc::AppendEntriesResult::FEATURE_OURS != 0;
                Message::AppendEntriesResult(AppendEntriesResult {
                    term: m.term,
                    rejected: m.rejected,
                    last_index: m.last_log_index,
                    echo: ours.then_some(HeartbeatAck {
                        seq: seq & !RELEASE,
                        lease_ms: m.features as u32, // the low half is the lease
                        features: Features::from_bits(m.features),
                    }),
                })
            }
            raft_rpc::Message::RequestVote(m) => Message::RequestVote(RequestVote {
                term: m.term,
                candidate: m.candidate_id,
                last_index: m.last_log_index,
                last_term: m.last_log_term,
                disrupt_leader: m.disrupt_leader,
                pre_vote: m.pre_vote,
            }),
            raft_rpc::Message::RequestVoteResult(m) => {
                Message::RequestVoteResult(RequestVoteResult {
                    term: m.term,
                    granted: m.vote_granted,
                    pre_vote: m.pre_vote,
                    own_term: m.own_term,
                })
            }
            raft_rpc::Message::InstallSnapshot(m) => Message::InstallSnapshot {
                term: m.term,
                meta: SnapshotMeta {
                    index: m.last_index,
                    term: m.last_term,
                    timestamp: 0,
                    configuration: m.configuration,
                    configuration_index: m.configuration_index,
                },
            },
            raft_rpc::Message::TimeoutNow(m) => Message::TimeoutNow {
                term: m.term,
                last_index: m.last_log_index,
                last_term: m.last_log_term,
            },
            raft_rpc::Message::ReadLease(m) => Message::ReadLease(m),
        })
    }
}

#[cfg(test)]
mod tests {
    use dq_wire::EntryKind;

    use super::*;
    use crate::testing::testutil::{ask, entry, install, result, snapshot, timeout_now, voters};

    #[track_caller]
    fn check(message: Message, want_seq: u32) -> raft_rpc::Message {
        let (header, seq) = message.to_wire(77);
        assert_eq!(seq, want_seq);
        assert_eq!(message.is_numbered(), want_seq > 0);
        let mut payload = Vec::new();
        if let Message::AppendEntries(append) = &message {
            for entry in &append.entries {
                payload.extend_from_slice(&entry.payload.to_bytes());
            }
        }
        let back = Message::from_wire(header.clone(), seq, &Bytes::from(payload));
        assert_eq!(back, Some(message), "there and back");
        header
    }

    fn append() -> AppendEntries {
        let entry = |index, kind, bytes| entry(index, 3, kind, Bytes::from_static(bytes).into());
        AppendEntries {
            term: 4,
            prev_index: 7,
            prev_term: 2,
            leader_commit: 6,
            entries: vec![
                entry(8, EntryKind::Barrier, &[0; 8]),
                entry(9, EntryKind::Command, &[1; 24]),
            ],
            stamp: HeartbeatSeq {
                seq: 12,
                release: true,
            },
        }
    }

    #[test]
    fn append_carries_sequence_and_release_bit() {
        check(Message::AppendEntries(append()), 12 | 1 << 31);
        let plain = AppendEntries {
            stamp: HeartbeatSeq::default(),
            ..append()
        };
        check(Message::AppendEntries(plain), 0);
    }

    #[test]
    fn payload_length_must_match_header() {
        let (header, seq) = Message::AppendEntries(append()).to_wire(0);
        for len in [0, 8, 31, 33] {
            let payload = Bytes::from(vec![0; len]);
            let message = Message::from_wire(header.clone(), seq, &payload);
            assert_eq!(message, None, "{len} bytes");
        }
    }

    #[test]
    fn result_identifies_dq_in_features() {
        let plain = HeartbeatAck {
            seq: 12,
            lease_ms: 1500,
            ..HeartbeatAck::default()
        };
        let with = |pieces, disk_unfit| HeartbeatAck {
            features: Features {
                pieces,
                disk_unfit,
                ..Features::default()
            },
            ..plain
        };
        for (echo, seq, features) in [
            (None, 0, 0),
            (Some(plain), 12, 1 << 63 | 1500),
            (Some(with(true, false)), 12, 3 << 62 | 1500),
            (Some(with(false, true)), 12, 5 << 61 | 1500),
        ] {
            let result = result(4, 0, 9, echo);
            let raft_rpc::Message::AppendEntriesResult(header) = check(result, seq) else {
                panic!("another message")
            };
            assert_eq!(header.features, features);
        }
    }

    #[test]
    fn other_messages_round_trip() {
        check(ask(2, 5, (9, 4), false, true), 0);
        for pre_vote in [None, Some(true), Some(false)] {
            let own_term = pre_vote.is_some();
            let result = RequestVoteResult {
                term: 5,
                granted: true,
                pre_vote,
                own_term,
            };
            check(Message::RequestVoteResult(result), 0);
        }
        check(timeout_now(5, 9, 4), 0);
        let mut meta = snapshot(9, 4, &voters(1));
        meta.timestamp = 0;
        let raft_rpc::Message::InstallSnapshot(header) = check(install(5, &meta), 0) else {
            panic!("another message")
        };
        assert_eq!(header.data_size, 77);
    }
}
