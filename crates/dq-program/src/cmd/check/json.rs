//! The output of `dq-server check --json`. Indexes and terms are numbers, which may exceed JavaScript's exact range.

use dq_raft::log::check::{FileReport, Report, SegmentReport, SnapshotReport, StartReport};
use dq_wire::Server;
use dq_wire::disk::names::FileName;
use serde::Serialize;

#[derive(Serialize)]
struct Directory<'r> {
    sound: bool,
    in_use_by: Option<u32>,
    node: Option<u64>,
    members: Vec<Member<'r>>,
    last_index: Option<u64>,
    last_term: Option<u64>,
    delta_entries: u64,
    checkpoint: bool,
    metadata: Vec<Metadata<'r>>,
    snapshots: Vec<Snapshot<'r>>,
    segments: Vec<Segment<'r>>,
    leftovers: &'r [String],
    set_aside: &'r [String],
    others: &'r [String],
    start: Start<'r>,
    c_dqlite_obstacle: Option<&'r str>,
}

#[derive(Serialize)]
struct Member<'r> {
    id: u64,
    address: &'r str,
    role: String,
}

#[derive(Serialize)]
struct Metadata<'r> {
    file: &'r str,
    content: Option<&'r String>,
    problem: Option<&'r String>,
}

#[derive(Serialize)]
struct Snapshot<'r> {
    file: String,
    term: u64,
    index: u64,
    members: Option<&'r usize>,
    bytes: Option<&'r u64>,
    problem: Option<&'r String>,
}

#[derive(Serialize)]
struct Segment<'r> {
    file: &'r str,
    bytes: u64,
    entries: u64,
    first_term: Option<u64>,
    last_term: Option<u64>,
    problem: Option<&'r str>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Start<'r> {
    Starts {
        starts: bool,
        term: u64,
        vote: u64,
        snapshot_index: Option<u64>,
        first_entry: Option<u64>,
        last_entry: Option<u64>,
        repairs: Vec<String>,
        notes: &'r [String],
    },
    Refuses {
        starts: bool,
        file: &'r str,
        detail: &'r str,
        can_recover_automatically: bool,
    },
}

/// Formats a report. `holder` is the process that has locked the directory.
pub(super) fn report(
    report: &Report,
    holder: Option<u32>,
    is_checkpoint: bool,
    c_dqlite_obstacle: Option<&str>,
) -> String {
    crate::json::to_string(&Directory {
        sound: report.is_sound(),
        in_use_by: holder,
        node: report.node,
        members: report.members.iter().map(member).collect(),
        last_index: report.last.map(|(index, _)| index),
        last_term: report.last.map(|(_, term)| term),
        delta_entries: report.delta_entries(),
        checkpoint: is_checkpoint,
        metadata: report.metadata.iter().map(metadata).collect(),
        snapshots: report.snapshots.iter().map(snapshot).collect(),
        segments: report.segments.iter().map(segment).collect(),
        leftovers: &report.leftovers,
        set_aside: &report.set_aside,
        others: &report.others,
        start: start(&report.start),
        c_dqlite_obstacle,
    })
}

fn member(server: &Server) -> Member<'_> {
    Member {
        id: server.id,
        address: &server.address,
        role: server.role.to_string(),
    }
}

fn metadata(metadata: &FileReport) -> Metadata<'_> {
    Metadata {
        file: &metadata.file,
        content: metadata.content.as_ref().ok(),
        problem: metadata.content.as_ref().err(),
    }
}

fn snapshot(snapshot: &SnapshotReport) -> Snapshot<'_> {
    let (members, bytes) = (snapshot.members.as_ref(), snapshot.data.as_ref());
    Snapshot {
        file: FileName::Snapshot(snapshot.name).to_string(),
        term: snapshot.name.term,
        index: snapshot.name.index,
        members: members.ok(),
        bytes: bytes.ok(),
        problem: members.and(bytes).err(),
    }
}

fn segment(segment: &SegmentReport) -> Segment<'_> {
    Segment {
        file: &segment.file,
        bytes: segment.size,
        entries: segment.entries,
        first_term: segment.terms.map(|(first, _)| first),
        last_term: segment.terms.map(|(_, last)| last),
        problem: segment.problem.as_deref(),
    }
}

fn start(start: &StartReport) -> Start<'_> {
    match start {
        StartReport::Starts {
            term,
            vote,
            snapshot,
            entries,
            repairs,
            notes,
        } => Start::Starts {
            starts: true,
            term: *term,
            vote: *vote,
            snapshot_index: snapshot.map(|snapshot| snapshot.index),
            first_entry: entries.map(|(first, _)| first),
            last_entry: entries.map(|(_, last)| last),
            repairs: repairs.iter().map(ToString::to_string).collect(),
            notes,
        },
        StartReport::Refuses {
            file,
            detail,
            can_recover_automatically,
        } => Start::Refuses {
            starts: false,
            file,
            detail,
            can_recover_automatically: *can_recover_automatically,
        },
    }
}
