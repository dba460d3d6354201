//! Generates Raft messages: valid, stale, from non-members, or nonsensical.

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use dq_raft::testing::testutil;
use dq_raft::{
    AppendEntries, AppendEntriesResult, EntryKind, HeartbeatSeq, LogEntry, Message, RequestVote,
    RequestVoteResult, SnapshotMeta,
};
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::raft_rpc::{Moment, ReadLease};

use super::{data, number};
use crate::harness::{Harness, echo};
use crate::session::corrupt;

/// Returns the plausible number three times out of four, and otherwise an arbitrary one.
fn mostly<'u>(
    u: &mut Unstructured<'u>,
    number_of: impl FnOnce(&mut Unstructured<'u>) -> Result<u64>,
) -> Result<u64> {
    if u.ratio(3, 4)? {
        number_of(u)
    } else {
        number(u)
    }
}

/// Returns a message, usually one that matches the node's log, and any snapshot data that follows it.
pub(super) fn message(
    u: &mut Unstructured<'_>,
    harness: &Harness,
    from: u64,
) -> Result<(Message, Vec<u8>)> {
    let status = harness.machine.status();
    let term = mostly(u, |u| Ok(status.term + u.int_in_range(0..=1)?))?;
    let index = mostly(u, |u| {
        Ok(status.last_index.saturating_sub(u.int_in_range(0..=3)?))
    })?;
    let at = mostly(u, |_| {
        Ok(harness.machine.driver().term_at(index).unwrap_or(0))
    })?;
    let mut data = Vec::new();
    let message = match u.int_in_range(0..=8)? {
        0..=3 => {
            let mut entries = Vec::new();
            for i in 1..=u.int_in_range(0..=3)? {
                entries.push(entry(u, harness, index.wrapping_add(i), term)?);
            }
            let leader_commit = mostly(u, |u| Ok(index.saturating_add(u.int_in_range(0..=3)?)))?;
            Message::AppendEntries(AppendEntries {
                term,
                prev_index: index,
                prev_term: at,
                leader_commit,
                entries,
                stamp: HeartbeatSeq {
                    seq: u.int_in_range(0..=3)?,
                    release: u.arbitrary()?,
                },
            })
        }
        4 => Message::AppendEntriesResult(AppendEntriesResult {
            term,
            rejected: if u.arbitrary()? { 0 } else { number(u)? },
            last_index: index,
            echo: if u.arbitrary()? {
                Some(echo(u.int_in_range(0..=3)?, u.arbitrary()?))
            } else {
                None
            },
        }),
        5 => Message::RequestVote(RequestVote {
            term,
            candidate: if u.ratio(1, 8)? {
                u.int_in_range(0..=3)?
            } else {
                from
            },
            last_index: index,
            last_term: at,
            disrupt_leader: u.arbitrary()?,
            pre_vote: u.arbitrary()?,
        }),
        6 => Message::RequestVoteResult(RequestVoteResult {
            term,
            granted: u.arbitrary()?,
            pre_vote: *u.choose(&[None, Some(true), Some(false)])?,
            own_term: u.arbitrary()?,
        }),
        7 if u.ratio(1, 3)? => {
            let mut moment = || -> Result<Moment> {
                let (run, ms) = (number(u)?, number(u)?);
                Ok(Moment { run, ms })
            };
            Message::ReadLease(ReadLease {
                term,
                sent: moment()?,
                echo: moment()?,
                index,
                time: number(u)?,
            })
        }
        7 => Message::TimeoutNow {
            term,
            last_index: index,
            last_term: at,
        },
        _ => {
            let index = mostly(u, |u| Ok(status.last_index + u.int_in_range(0..=5)?))?;
            data = data::snapshot(u)?;
            let configuration_index = mostly(u, |_| Ok(1))?;
            Message::InstallSnapshot {
                term,
                meta: SnapshotMeta {
                    index,
                    term: term.min(status.term),
                    timestamp: 0,
                    configuration: data::some_servers(u)?,
                    configuration_index,
                },
            }
        }
    };
    Ok((message, data))
}

fn entry(u: &mut Unstructured<'_>, harness: &Harness, index: u64, term: u64) -> Result<LogEntry> {
    let (kind, payload) = match u.int_in_range(0..=7)? {
        0 => (
            EntryKind::Barrier,
            Bytes::from_static(&BARRIER_PAYLOAD).into(),
        ),
        1 => {
            let servers = data::some_servers(u)?;
            (EntryKind::Change, data::configuration(&servers))
        }
        2 => {
            let kinds = [EntryKind::Command, EntryKind::Barrier, EntryKind::Change];
            let kind = *u.choose(&kinds)?;
            let words = u.int_in_range(0..=4)?.min(u.len() / 8);
            let bytes = u.bytes(words * 8)?;
            (kind, Bytes::copy_from_slice(bytes).into())
        }
        3..=5 => {
            let mut bytes = data::some_command(u, |name| {
                let mut databases = harness.machine.databases();
                let found = databases.find(|(found, _)| *found == name)?;
                Some(found.1.fingerprint())
            })?;
            if u.ratio(1, 3)? {
                corrupt(u, &mut bytes)?;
            }
            bytes.resize(bytes.len().next_multiple_of(8), 0);
            (EntryKind::Command, Bytes::from(bytes).into())
        }
        _ => {
            let (first, last) = (u.int_in_range(1..=4)?, u.int_in_range(1..=6)?);
            (EntryKind::Command, data::command(first, last))
        }
    };
    let term = if u.ratio(7, 8)? { term } else { number(u)? };
    Ok(testutil::entry(index, term, kind, payload))
}
