//! Limits and round trips of Raft messages.

use super::*;
use crate::codec::tests::malformed_field;
use crate::configuration::tests::any_configuration;
use crate::entry::EntryKind;
use crate::entry::tests::{any_entries, entry};
use proptest::prelude::*;

const KINDS: [MessageKind; 7] = [
    MessageKind::AppendEntries,
    MessageKind::AppendEntriesResult,
    MessageKind::RequestVote,
    MessageKind::RequestVoteResult,
    MessageKind::InstallSnapshot,
    MessageKind::TimeoutNow,
    MessageKind::ReadLease,
];

fn preamble(words: [u64; 2]) -> Result<Preamble, DecodeError> {
    Preamble::decode(&words.map(u64::to_le_bytes).concat())
}

fn malformed<T>(field: &'static str, offset: usize) -> Result<T, DecodeError> {
    Err(DecodeError::Malformed { field, offset })
}

fn append(entries: Vec<EntryHeader>) -> Message {
    Message::AppendEntries(AppendEntries {
        term: 3,
        prev_log_index: 7,
        prev_log_term: 2,
        leader_commit: 7,
        entries,
    })
}

fn snapshot(data_size: u64) -> Message {
    Message::InstallSnapshot(InstallSnapshot {
        term: 3,
        last_index: 9,
        last_term: 2,
        configuration_index: 1,
        configuration: Configuration::default(),
        data_size,
    })
}

#[test]
fn unknown_types_are_malformed() {
    for kind in [0, 8, 255, 256, 0xffff] {
        assert_eq!(preamble([kind, 24]), malformed("message type", 0));
    }
}

#[test]
fn unused_type_bits_are_ignored() {
    let message = preamble([0x0000_0000_00ff_0001, 48]).unwrap();
    assert_eq!((message.kind, message.seq), (MessageKind::AppendEntries, 0));
}

#[test]
fn empty_and_oversized_headers_are_malformed() {
    for size in [0, HEADER_SIZE_MAX + 1, u64::MAX] {
        assert_eq!(preamble([1, size]), malformed("header size", 8));
    }
    assert!(preamble([1, HEADER_SIZE_MAX]).is_ok());
}

#[test]
fn term_zero_is_malformed_in_every_message() {
    for kind in KINDS {
        assert_eq!(Message::decode(kind, &[0; 80]), malformed("term", 0));
    }
}

#[test]
fn invalid_entries_are_malformed() {
    let entry = entry(3, EntryKind::Command, 8);
    let mut out = Vec::new();
    append(vec![entry]).encode(0, &mut out).unwrap();
    let mut header = out[Preamble::SIZE..].to_vec();
    for (at, byte, field) in [
        (40, 0, "entry term"),
        (48, 0, "entry kind"),
        (48, 4, "entry kind"),
        (52, 7, "entry size"),
        (39, 1, "entry count"),
    ] {
        let before = std::mem::replace(&mut header[at], byte);
        let decoded = Message::decode(MessageKind::AppendEntries, &header);
        assert_eq!(malformed_field(decoded), field);
        header[at] = before;
    }
    assert!(Message::decode(MessageKind::AppendEntries, &header).is_ok());
}

#[test]
fn oversized_payloads_are_neither_sent_nor_accepted() {
    let mut out = b"before".to_vec();
    let too_large = snapshot(SNAPSHOT_SIZE_MAX + 1);
    assert_eq!(too_large.encode(0, &mut out), Err(TooLarge));
    assert_eq!(out, b"before");
    assert_eq!(snapshot(SNAPSHOT_SIZE_MAX).encode(0, &mut out), Ok(()));
    let mut header = out[6 + Preamble::SIZE..].to_vec();
    assert!(Message::decode(MessageKind::InstallSnapshot, &header).is_ok());
    let last = header.len() - 8;
    header[last] += 1;
    let decoded = Message::decode(MessageKind::InstallSnapshot, &header);
    assert_eq!(decoded, malformed("payload size", header.len()));

    let huge = entry(1, EntryKind::Command, u32::MAX - 7);
    assert_eq!(append(vec![huge]).encode(0, &mut out), Err(TooLarge));
}

#[test]
fn oversized_header_is_not_sent() {
    let entry = entry(1, EntryKind::Barrier, 8);
    let fit = (HEADER_SIZE_MAX as usize - 48) / EntryHeader::SIZE;
    let mut out = Vec::new();
    assert_eq!(append(vec![entry; fit]).encode(0, &mut out), Ok(()));
    let too_many = append(vec![entry; fit + 1]);
    assert_eq!(too_many.encode(0, &mut out), Err(TooLarge));
}

#[test]
fn truncated_configuration_is_malformed() {
    let mut out = Vec::new();
    snapshot(0).encode(0, &mut out).unwrap();
    let mut header = out[Preamble::SIZE..].to_vec();
    header[41] = 1; // one server, which does not fit
    let decoded = Message::decode(MessageKind::InstallSnapshot, &header);
    assert_eq!(decoded, malformed("configuration", 40));
}

fn any_message() -> impl Strategy<Value = Message> {
    let words = (1u64.., any::<u64>(), any::<u64>(), any::<u64>());
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    let parts = (any_entries(), any_configuration(), 0..=SNAPSHOT_SIZE_MAX);
    (0..KINDS.len(), words, flags, parts).prop_map(|(kind, words, flags, parts)| {
        let (term, a, b, c) = words;
        let (entries, configuration, data_size) = parts;
        match KINDS[kind] {
            MessageKind::AppendEntries => Message::AppendEntries(AppendEntries {
                term,
                prev_log_index: a,
                prev_log_term: b,
                leader_commit: c,
                entries,
            }),
            MessageKind::AppendEntriesResult => Message::AppendEntriesResult(AppendEntriesResult {
                term,
                rejected: a,
                last_log_index: b,
                features: c,
            }),
            MessageKind::RequestVote => Message::RequestVote(RequestVote {
                term,
                candidate_id: a,
                last_log_index: b,
                last_log_term: c,
                disrupt_leader: flags.0,
                pre_vote: flags.1,
            }),
            MessageKind::RequestVoteResult => Message::RequestVoteResult(RequestVoteResult {
                term,
                vote_granted: flags.0,
                pre_vote: Some(flags.1),
                own_term: flags.2,
            }),
            MessageKind::InstallSnapshot => Message::InstallSnapshot(InstallSnapshot {
                term,
                last_index: a,
                last_term: b,
                configuration_index: c,
                configuration,
                data_size,
            }),
            MessageKind::TimeoutNow => Message::TimeoutNow(TimeoutNow {
                term,
                last_log_index: a,
                last_log_term: b,
            }),
            MessageKind::ReadLease => Message::ReadLease(ReadLease {
                term,
                sent: Moment { run: a, ms: b },
                echo: Moment { run: !a, ms: !b },
                index: c,
                time: !c,
            }),
        }
    })
}

proptest! {
    #[test]
    fn message_round_trips(message in any_message(), seq: u32) {
        let mut out = b"before".to_vec();
        message.encode(seq, &mut out).unwrap();
        let bytes = &out[6..];
        let preamble = Preamble::decode(bytes).unwrap();
        let header = &bytes[Preamble::SIZE..];
        let header_size = header.len() as u32;
        prop_assert_eq!(preamble, Preamble { kind: message.kind(), seq, header_size });
        let back = Message::decode(preamble.kind, header);
        prop_assert_eq!(back.as_ref(), Ok(&message));
        prop_assert_eq!(back.map(|m| m.term()), Ok(message.term()));

        // Later versions may send more words.
        let longer = [header, &[0xaa; 16]].concat();
        let back = Message::decode(preamble.kind, &longer);
        prop_assert_eq!(back.as_ref(), Ok(&message));

        // A truncated header is either a valid short form or an error, never partially decoded.
        for len in (0..header.len()).filter(|len| len % 8 != 0 || *len + 8 < header.len()) {
            prop_assert!(Message::decode(preamble.kind, &header[..len]).is_err()
                || matches!(message, Message::AppendEntries(_)) && len + 8 > header.len());
        }
        for len in 0..Preamble::SIZE {
            let more = Preamble::SIZE - len;
            prop_assert_eq!(
                Preamble::decode(&bytes[..len]),
                Err(DecodeError::Incomplete { more })
            );
        }
    }
}
