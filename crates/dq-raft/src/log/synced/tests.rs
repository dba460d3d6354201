//! Tests of the mark, through a directory's writer and its next start.

use dq_wire::disk::names;

use super::*;
use crate::log::data_dir::DataDir;
use crate::log::recover::{Analysis, RecoverOptions, analyze};
use crate::log::writer::{LogWriter, WriterOptions};
use crate::log::{identity, lost};
use crate::testing::sim_disk::{Fault, Loss as Unsynced, SimDisk};
use crate::testing::testutil::{change, commands, snapshot, voters};
use crate::types::{DiskOp, Persist};
use crate::{Compression, SnapshotWriter};

fn options() -> RecoverOptions {
    RecoverOptions {
        writer: WriterOptions {
            segment_size: 4096,
            prepared_count: 1,
        },
        ..RecoverOptions::default()
    }
}

fn start(disk: &SimDisk) -> LogWriter<SimDisk> {
    let dir = DataDir::with_disk(disk.clone()).unwrap();
    dir.recover(&options()).unwrap().1
}

fn write(writer: &mut LogWriter<SimDisk>, op: DiskOp) -> Result<u64, DiskError> {
    writer.write(&[Persist {
        id: 1,
        ops: vec![op],
    }])
}

fn append(first: u64, terms: &[u64]) -> DiskOp {
    DiskOp::Append {
        entries: commands(first, terms),
    }
}

/// Returns the running node 1 among so many voters. Entry 1 is in a closed segment, and 2 to 5 are in an open one.
fn running(count: u64) -> (SimDisk, LogWriter<SimDisk>) {
    let disk = SimDisk::new();
    identity::write(&disk, 1).unwrap();
    let mut writer = start(&disk);
    writer.keep_mark().unwrap();
    write(&mut writer, DiskOp::HardState { term: 3, vote: 1 }).unwrap();
    let entries = vec![change(1, 1, &voters(count))];
    write(&mut writer, DiskOp::Append { entries }).unwrap();
    writer.rotate().unwrap();
    for index in 2..=5 {
        writer.note_committed(index - 1);
        write(&mut writer, append(index, &[2])).unwrap();
    }
    (disk, writer)
}

/// Returns a copy of a directory in which the open segments hold only zeros.
fn zeroed(disk: &SimDisk) -> SimDisk {
    let mut files = disk.files();
    let open = files
        .iter_mut()
        .filter(|(name, _)| name.starts_with("open-"));
    open.for_each(|(_, content)| content.fill(0));
    SimDisk::with_files(files.iter().map(|(name, it)| (name.as_str(), it.clone())))
}

fn examine(disk: &SimDisk) -> Analysis {
    analyze(disk, &options()).unwrap()
}

#[test]
fn loss_costs_a_sole_voter_its_start_and_one_of_three_its_vote() {
    for (count, is_refused, goal) in [(1, true, None), (2, false, None), (3, false, Some((2, 5)))] {
        let (disk, _writer) = running(count);
        let intact = examine(&disk);
        assert_eq!((intact.committed(), intact.loss), (4, None));

        let disk = zeroed(&disk);
        let damaged = examine(&disk);
        assert!(damaged.missing_entries().unwrap().contains("up to entry 5"));
        assert_eq!(damaged.refusal(&options()).is_some(), is_refused);
        let mut dropping = RecoverOptions {
            auto_recovery: true,
            ..options()
        };
        assert_eq!(damaged.refusal(&dropping), None);
        dropping.keeps_only_copy = true;
        assert_eq!(damaged.refusal(&dropping).is_some(), is_refused);

        start(&disk);
        disk.power_cut(Unsynced::Everything);
        assert_eq!((lost::read(&disk), examine(&disk).loss), (Ok(goal), None));
    }
}

#[test]
fn lost_promotion_may_hide_a_third_voter() {
    let (disk, mut writer) = running(2);
    let entries = vec![change(6, 3, &voters(3))];
    write(&mut writer, DiskOp::Append { entries }).unwrap();
    assert_eq!(examine(&zeroed(&disk)).recovered.lost_log, Some((3, 6)));
}

#[test]
fn missing_closed_segment_is_a_loss() {
    let (disk, writer) = running(1);
    writer.close().unwrap();
    disk.power_cut(Unsynced::Everything);
    disk.remove("0000000000000002-0000000000000005").unwrap();
    assert!(examine(&disk).refusal(&options()).is_some());
}

#[test]
fn damaged_mark_is_ignored() {
    let (disk, mut writer) = running(1);
    writer.sync_mark().unwrap();
    for at in 0..8 * WORDS {
        let disk = zeroed(&disk);
        assert!(disk.rot(SYNCED_FILE, at, 1));
        assert_eq!(examine(&disk).loss, None, "byte {at}");
    }
}

#[test]
fn mark_never_leads_after_a_power_cut() {
    let work = |disk: &SimDisk, writer: &mut LogWriter<SimDisk>| {
        writer.sync_mark()?;
        write(writer, append(6, &[2, 2]))?;
        writer.sync_mark()?;
        write(writer, DiskOp::Truncate { from: 7 })?;
        write(writer, append(7, &[2, 2, 2]))?;
        writer.sync_mark()?;
        let meta = snapshot(7, 3, &voters(3));
        let meta = SnapshotWriter::create(disk.clone(), meta, 0, Compression::Raw)
            .and_then(SnapshotWriter::finish);
        let Ok(meta) = meta else { return Ok(0) };
        write(writer, DiskOp::InstallSnapshot { meta })?;
        write(writer, append(8, &[3]))
    };
    let (whole, mut writer) = running(3);
    let first = whole.operations();
    work(&whole, &mut writer).unwrap();
    assert_eq!(examine(&zeroed(&whole)).recovered.lost_log, Some((3, 8)));
    for at in first..whole.operations() {
        let losses = [Unsynced::Nothing, Unsynced::Everything];
        for unsynced in losses.into_iter().chain((0..8).map(Unsynced::Random)) {
            let (disk, mut writer) = running(3);
            disk.fail(at, Fault::PowerCut);
            let _ = work(&disk, &mut writer);
            disk.power_cut(unsynced);
            disk.clear_faults();
            assert_eq!(examine(&disk).loss, None, "{unsynced:?} at {at}");
        }
    }
}

#[test]
fn mark_does_not_count_after_another_program_has_shortened_the_log() {
    let programs: [fn(&SimDisk); 4] = [
        |disk| {
            write(&mut start(disk), DiskOp::Truncate { from: 4 }).unwrap();
        },
        |disk| {
            let mut writer = start(disk);
            write(&mut writer, DiskOp::HardState { term: 4, vote: 0 }).unwrap();
            write(&mut writer, DiskOp::Truncate { from: 2 }).unwrap();
        },
        |disk| {
            let open = disk
                .names()
                .into_iter()
                .filter(|it| it.starts_with("open-"));
            for file in open.filter_map(|it| names::FileName::parse(&it)) {
                disk.rename(&file.to_string(), &names::set_aside(&file, 1))
                    .unwrap();
            }
        },
        |disk| {
            write(&mut start(disk), DiskOp::Truncate { from: 2 }).unwrap();
            let dir = DataDir::with_disk(disk.clone()).unwrap();
            dir.force_configuration(&voters(1), &options()).unwrap();
        },
    ];
    for (number, program) in programs.into_iter().enumerate() {
        let (disk, writer) = running(3);
        drop(writer);
        let mark = disk.files()[SYNCED_FILE].clone();
        program(&disk);
        crate::disk::replace(&disk, SYNCED_FILE, &mark).unwrap();
        let found = examine(&disk);
        assert!(found.last_entry().0 < 5);
        assert_eq!((found.committed(), found.loss), (0, None), "{number}");
    }
}
