//! Mutants that can be caught with a single data directory.

use bytes::Bytes;
use dq_raft::log::recover::recover;
use dq_raft::log::snapshot::{Compression, SnapshotWriter};
use dq_raft::testing::sim_disk::{Fault, Loss, SimDisk};
use dq_raft::testing::testutil;
use dq_raft::{DiskOp, EntryKind, LogEntry, Persist, SnapshotMeta};
use dq_sim::host::recover_options;
use dq_sim::power_cuts;

use crate::{cases, is_found};

/// The follower's entries before the snapshot arrives, each in its own segment.
const ENTRIES: u64 = 12;

cases! {
    log_contradicting_snapshot_kept: KeepOldLog => |mutant| {
        is_found(mutant, 40, install_and_cut_power);
    };
    checkpoint_of_unsynced_pages: CheckpointUnsynced => |mutant| {
        is_found(mutant, 5, |seed| power_cuts::run(seed).err());
    };
    named_slot_reused: ReuseNamedSlots => |mutant| {
        is_found(mutant, 5, |seed| power_cuts::run(seed).err());
    };
}

/// Installs a snapshot that ends within the follower's log but has a later term there, and cuts the power at the given
/// disk operation. Returns what is wrong after recovery.
fn install_and_cut_power(operation: u64) -> Option<String> {
    let disk = SimDisk::new();
    let options = recover_options(4096);
    let (_, mut writer) = recover(disk.clone(), &options).expect("an empty directory");
    let hard_state = |term| DiskOp::HardState { term, vote: 0 };
    let log = (1..=ENTRIES).map(entry).collect();
    let ops = vec![hard_state(1), DiskOp::Append { entries: log }];
    writer.write(&[Persist { id: 1, ops }]).expect("written");

    let meta = SnapshotMeta {
        index: ENTRIES / 2,
        term: 2,
        timestamp: 1,
        configuration: testutil::voters(3),
        configuration_index: 1,
    };
    let received = SnapshotWriter::create(disk.clone(), meta, 0, Compression::Raw);
    let meta = received.and_then(SnapshotWriter::finish).expect("received");
    disk.fail(disk.operations() + operation, Fault::PowerCut);
    let ops = vec![hard_state(2), DiskOp::InstallSnapshot { meta }];
    let is_whole = writer.write(&[Persist { id: 2, ops }]).is_ok();
    disk.power_cut(Loss::Nothing);

    let (found, writer) = recover(disk, &options).expect("the directory opens");
    let (installed, last) = (found.snapshot.is_some(), writer.last_index());
    let expected = if installed { ENTRIES / 2 } else { ENTRIES };
    assert!(installed || !is_whole);
    (last != expected).then(|| format!("snapshot: {installed}, and the log ends at {last}"))
}

fn entry(index: u64) -> LogEntry {
    let payload = Bytes::from(vec![0; 3000]).into();
    match index {
        1 => testutil::change(1, 1, &testutil::voters(3)),
        _ => testutil::entry(index, 1, EntryKind::Command, payload),
    }
}
