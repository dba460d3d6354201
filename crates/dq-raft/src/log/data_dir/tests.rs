//! Tests of locking, bootstrap and recovery of a directory.

use dq_wire::{EntryKind, Role};

use super::*;
use crate::testing::sim_disk::{Fault, Loss, SimDisk};
use crate::testing::testutil::{command, entry, members};

#[test]
fn bootstrap_writes_same_bytes_as_c_dqlite() {
    let disk = SimDisk::new();
    let dir = DataDir::with_disk(disk.clone()).unwrap();
    let options = RecoverOptions::default();
    assert_eq!(dir.bootstrap(1, "1", &options), Ok(Bootstrap::Done));
    assert_eq!(dir.bootstrap(1, "1", &options), Ok(Bootstrap::AlreadyThere));
    let files = disk.files();
    let names: Vec<&str> = files.keys().map(String::as_str).collect();
    let segment = "0000000000000001-0000000000000001";
    assert_eq!(names, [segment, "dqlite-lock", "metadata1"]);
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
    assert_eq!(
        hex(&files[segment]),
        "01000000000000007ff2049b6f5fe0a501000000000000000100000000000000\
             0300000018000000010100000000000000010000000000000031000100000000"
    );
    assert_eq!(
        hex(&files["metadata1"]),
        "0100000000000000010000000000000001000000000000000000000000000000"
    );
}

#[test]
fn bootstrap_can_be_retried_after_power_cut() {
    let options = RecoverOptions::default();
    let bootstrap = |disk: &SimDisk| {
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        dir.bootstrap(1, "1", &options)
    };
    let whole = SimDisk::new();
    bootstrap(&whole).unwrap();
    for at in 1..whole.operations() {
        for loss in [
            Loss::Nothing,
            Loss::Everything,
            Loss::AllAfter(1),
            Loss::Random(at),
        ] {
            let disk = SimDisk::new();
            disk.fail(at, Fault::PowerCut);
            assert!(bootstrap(&disk).is_err());
            disk.power_cut(loss);
            bootstrap(&disk).unwrap();
            assert_eq!(bootstrap(&disk), Ok(Bootstrap::AlreadyThere));
            let mut files = disk.files();
            files.insert("dqlite-lock".into(), Vec::new());
            assert_eq!(files, whole.files());
        }
    }
}

#[test]
fn forced_configuration_follows_last_entry() {
    let disk = SimDisk::new();
    let dir = DataDir::with_disk(disk.clone()).unwrap();
    let options = RecoverOptions::default();
    let configuration = members(&[(7, "here", Role::Voter)]);
    let force = || dir.force_configuration(&configuration, &options);
    assert_eq!(force(), Err(RecoverError::NeverStarted));
    dir.bootstrap(1, "1", &options).unwrap();
    assert_eq!(last_entry(&disk, &options), Ok((1, 1)));
    assert_eq!(force(), Ok((2, 1)));
    assert_eq!(last_entry(&disk, &options), Ok((2, 1)));
    let (recovered, _) = dir.recover(&options).unwrap();
    let entry = &recovered.entries[1];
    assert_eq!(entry.kind, EntryKind::Change);
    let read = Configuration::decode(&entry.payload.to_bytes()).unwrap();
    assert_eq!(read, configuration);
}

#[test]
fn forced_configuration_is_atomic() {
    let options = RecoverOptions::default();
    // A crashed node's directory: its open segment, with an entry in it, has to be closed
    // first.
    let crashed = || {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        dir.bootstrap(1, "1", &options).unwrap();
        let (_, mut writer) = dir.recover(&options).unwrap();
        writer.prepare().unwrap();
        let entries = vec![entry(2, 1, EntryKind::Barrier, command(0))];
        let ops = vec![DiskOp::Append { entries }];
        writer.write(&[Persist { id: 1, ops }]).unwrap();
        drop((writer, dir));
        disk
    };
    let force = |disk: &SimDisk, id| {
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        dir.force_configuration(&members(&[(id, "here", Role::Voter)]), &options)
    };
    let whole = crashed();
    let before = whole.operations();
    assert_eq!(force(&whole, 7), Ok((3, 1)));
    let count = whole.operations() - before;
    assert!(count > 4, "too few operations: {count}");
    for at in 1..=count {
        for loss in [Loss::Nothing, Loss::Everything, Loss::Random(at)] {
            let disk = crashed();
            disk.fail(disk.operations() + at, Fault::PowerCut);
            let done = force(&disk, 7);
            disk.power_cut(loss);
            let dir = DataDir::with_disk(disk.clone()).unwrap();
            let (recovered, writer) = dir.recover(&options).unwrap();
            writer.close().unwrap();
            let newest = crate::log::identity::configuration(&recovered).unwrap();
            let ids: Vec<u64> = newest.servers.iter().map(|server| server.id).collect();
            match recovered.entries.len() {
                2 if done.is_err() => assert_eq!(ids, [1]),
                3 => assert_eq!(ids, [7]),
                other => panic!("{other} entries after {done:?}"),
            }
            drop(dir);
            let index = recovered.entries.len() as u64 + 1;
            assert_eq!(force(&disk, 8), Ok((index, 1)), "a retry succeeds");
        }
    }
}

#[test]
fn check_members_rejects_invalid_lists() {
    let check = |list: &[(u64, &str, Role)]| check_members(&members(list));
    let one = (1, "a", Role::Voter);
    assert_eq!(check(&[one, (2, "b", Role::Spare)]), Ok(()));
    for (list, why) in [
        (&[one, (1, "b", Role::Voter)][..], "same id"),
        (&[one, (2, "a", Role::Voter)], "same id or address"),
        (&[(0, "a", Role::Voter)], "not a valid member id"),
        (&[(1, "", Role::Voter)], "no address"),
        (&[(1, "a", Role::Standby)], "voter"),
        (&[], "voter"),
    ] {
        let refusal = check(list).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[test]
fn open_errors_match_c_dqlite() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let open = |path: &Path| DataDir::open(path).unwrap_err().to_string();
    let missing = path.join("missing");
    assert_eq!(
        open(&missing),
        format!("directory '{}' does not exist", missing.display())
    );
    let file = path.join("file");
    std::fs::write(&file, "").unwrap();
    assert_eq!(
        open(&file),
        format!("path '{}' is not a directory", file.display())
    );
    assert_eq!(open(Path::new(&"x".repeat(895))), "directory path too long");
    let held = DataDir::open(path).unwrap();
    assert_eq!(open(path), "couldn't lock the raft directory");
    drop(held);
    DataDir::open(path).unwrap();
}
