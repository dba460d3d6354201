//! An in-memory disk with fault injection, which loses unsynced data in a power cut.
//!
//! For each file and for the directory, it keeps the *durable* state and an ordered list of *pending* operations. Reads
//! see both. [`SimDisk::power_cut`] discards the pending operations selected by a [`Loss`]. A process crash loses
//! nothing: a new process that opens the same `SimDisk` sees everything, durable or not.
//!
//! ```text
//!  write ──▶ pending ──sync_data──▶ durable          create, rename, remove ──▶ pending
//!               │                      │                                           │
//!               └──── power cut: kept, torn or dropped ◀──── sync_directory ───────┘
//! ```
//!
//! [`SimDisk::fail`] schedules an error or a power cut at a numbered operation, and [`SimDisk::fail_when`] at the next
//! operation that matches a predicate. Only writes, syncs and directory changes are numbered.
//!
//! **A failed sync loses data silently**, as on Linux, where the kernel marks the pages clean. Reads return them until
//! the next power cut and later syncs succeed, but the pages never become durable. Rewriting them does not help either,
//! because ext4 leaves their preallocated blocks marked as unwritten. The data has to be copied to another file. Some
//! of the pages may have reached the disk anyway.
//!
//! [`SimDisk::rot`] flips bits in durable data, [`SimDisk::spoil`] makes a sector unreadable, and [`Fault::Misdirected`]
//! sends a write to the wrong sectors. [`SimDisk::damaged`] lists the affected files.
//!
//! Not modeled: reordering of durable operations, and names lost by a failed directory sync (a file system
//! that cannot write its journal goes read-only).

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{Cause, Disk, DiskError, Listed, Operation, libc_errno};
use state::{Change, Inode, PAGE, State, apply_content};

mod operations;
mod state;

/// An in-memory disk. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// An open file on a [`SimDisk`]. It stays readable after being unlinked.
#[derive(Debug)]
pub struct SimFile {
    inode: usize,
    name: String,
    locked: Option<Arc<()>>,
}

/// Which pending operations a power cut loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// None of them: by luck, everything had reached the disk.
    Nothing,
    /// All of them.
    Everything,
    /// All but the first `n`, counted across all files and the directory.
    AllAfter(usize),
    /// A random subset, chosen by this seed. Writes are torn at 512-byte sectors.
    Random(u64),
}

/// A predicate on an operation's kind and file name. An empty name means the directory.
pub type Aim = fn(Operation, &str) -> bool;

/// A fault to inject with [`SimDisk::fail`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The operation fails with this errno and changes nothing. Later operations work.
    Error(i32),
    /// The operation takes effect as pending, but fails. So does every later one, until [`SimDisk::power_cut`].
    PowerCut,
    /// The operation succeeds, and the power is cut this many operations later.
    PowerCutAfter(u64),
    /// The write is reported as successful, but lands on other sectors of some file, chosen by this seed. The intended
    /// location is unchanged.
    Misdirected(u64),
}

/// A misdirected write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misdirected {
    /// The intended file, by the name it had at the time.
    pub meant_for: String,
    /// The file that was overwritten instead.
    pub landed_in: String,
    /// Whether the intended location already held the same bytes.
    pub is_no_loss: bool,
}

impl SimDisk {
    /// Returns an empty disk.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// Returns a disk with the given durable files.
    pub fn with_files<'a>(files: impl IntoIterator<Item = (&'a str, Vec<u8>)>) -> SimDisk {
        let mut state = State::default();
        for (name, content) in files {
            let inode = state.inodes.len();
            let content = Arc::new(content);
            state.inodes.push(Inode {
                durable: content.clone(),
                current: content,
                ..Inode::default()
            });
            state.durable_names.insert(name.into(), inode);
            state.names.insert(name.into(), inode);
        }
        let state = Arc::new(Mutex::new(state));
        SimDisk { state }
    }

    /// Returns an independent copy of the disk, pending operations included, without faults.
    pub fn fork(&self) -> SimDisk {
        let state = self.state();
        SimDisk {
            state: Arc::new(Mutex::new(State {
                inodes: state.inodes.clone(),
                names: state.names.clone(),
                durable_names: state.durable_names.clone(),
                pending: state.pending.clone(),
                operations: state.operations,
                misdirected: state.misdirected.clone(),
                space: state.space,
                is_opaque: state.is_opaque,
                ..State::default()
            })),
        }
    }

    /// Schedules a fault at operation `number`, counted from 0 (see [`SimDisk::operations`]).
    pub fn fail(&self, number: u64, fault: Fault) {
        self.state().faults.insert(number, fault);
    }

    /// Schedules a fault at the next operation that matches `aim`.
    pub fn fail_when(&self, aim: Aim, fault: Fault) {
        self.state().targeted.push((aim, fault));
    }

    /// Returns the faults that have fired since the last call, each with its operation and file name.
    pub fn take_hits(&self) -> Vec<(Fault, Operation, String)> {
        std::mem::take(&mut self.state().hits)
    }

    /// Returns whether a fault has hit this operation on this file since the last [`SimDisk::take_hits`].
    pub fn was_hit(&self, operation: Operation, name: &str) -> bool {
        let hits = &self.state().hits;
        hits.iter()
            .any(|(_, hit, file)| *hit == operation && file == name)
    }

    /// Cancels all scheduled faults.
    pub fn clear_faults(&self) {
        let mut state = self.state();
        state.faults.clear();
        state.targeted.clear();
    }

    /// Returns false between a [`Fault::PowerCut`] and the following [`SimDisk::power_cut`].
    pub fn has_power(&self) -> bool {
        !self.state().power_is_off
    }

    /// Returns the number of operations so far, including failed ones.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Returns the number of operations that a power cut could lose.
    pub fn pending(&self) -> usize {
        self.state().pending.len()
    }

    /// Uses up all free space. As on ext4, files can still be overwritten, and removing one frees its space.
    pub fn fill(&self) {
        let used = self.state().used();
        self.set_space(Some(used));
    }

    /// Limits the total size of all files; allocating or writing beyond it fails with `ENOSPC`. While the files are
    /// larger than the limit, overwriting fails too, as on a full btrfs or ZFS.
    pub fn set_space(&self, bytes: Option<u64>) {
        self.state().space = bytes;
    }

    /// Makes [`Disk::is_stored`] return `None`, as on a file system without direct I/O.
    pub fn set_opaque(&self, on: bool) {
        self.state().is_opaque = on;
    }

    /// Makes the next listing miss this file, as can happen when a file is renamed while the directory is being read.
    pub fn overlook(&self, name: &str) {
        self.state().unlisted = Some(name.to_owned());
    }

    /// Cuts the power and restores it. The pending operations selected by `loss` are lost, and the rest become durable.
    /// Files that were open must not be used afterwards.
    pub fn power_cut(&self, loss: Loss) {
        self.state().power_cut(loss);
    }

    /// Flips the bits of `mask` in the durable byte at `offset`. Reads see the flip unless a pending write covers it.
    /// Returns false if there is no such byte.
    pub fn rot(&self, name: &str, offset: usize, mask: u8) -> bool {
        let mut state = self.state();
        let Some(&inode) = state.names.get(name) else {
            return false;
        };
        let covered = state.inodes[inode].lost.contains(&(offset / PAGE))
            || (state.pending.iter()).any(|change| change.covers(inode, offset));
        let file = &mut state.inodes[inode];
        let Some(byte) = Arc::make_mut(&mut file.durable).get_mut(offset) else {
            return false;
        };
        *byte ^= mask;
        file.is_corrupt = true;
        if !covered && let Some(byte) = Arc::make_mut(&mut file.current).get_mut(offset) {
            *byte ^= mask;
        }
        true
    }

    /// Makes reads of the byte at `offset` fail with `EIO` until it is written again, as with a bad sector.
    pub fn spoil(&self, name: &str, offset: usize) {
        let mut state = self.state();
        let inode = state.names[name];
        state.inodes[inode].unreadable = Some(offset);
        state.inodes[inode].is_corrupt = true;
    }

    /// Returns the names of the files corrupted by bit flips, bad sectors or misdirected writes.
    pub fn damaged(&self) -> Vec<String> {
        let state = self.state();
        let names = state.names.iter();
        let corrupt = names.filter(|(_, inode)| state.inodes[**inode].is_corrupt);
        corrupt.map(|(name, _)| name.to_string()).collect()
    }

    /// Returns the misdirected writes, in order.
    pub fn misdirected(&self) -> Vec<Misdirected> {
        self.state().misdirected.clone()
    }

    /// Clears the record of which files are corrupt, without repairing them.
    pub fn forget_damage(&self) {
        let mut state = self.state();
        state.misdirected.clear();
        for inode in &mut state.inodes {
            inode.is_corrupt = false;
        }
    }

    /// Returns the durable content of a file, looked up by its current name.
    pub fn durable(&self, name: &str) -> Arc<Vec<u8>> {
        let state = self.state();
        let inode = state.names.get(name);
        inode.map_or_else(Arc::default, |inode| state.inodes[*inode].durable.clone())
    }

    /// Returns the names of all files as a process would see them, ascending.
    pub fn names(&self) -> Vec<Arc<str>> {
        self.state().names.keys().cloned().collect()
    }

    /// Returns all files and their content as a process would read them.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.state();
        state
            .names
            .iter()
            .map(|(name, inode)| (name.to_string(), state.inodes[*inode].current.to_vec()))
            .collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic while the lock is held leaves the state consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::state::SECTOR;
    use super::*;

    fn write(disk: &SimDisk, file: &SimFile, offset: u64, bytes: &[u8]) {
        disk.write_at(file, offset, &[IoSlice::new(bytes)]).unwrap();
    }

    #[test]
    fn power_cut_keeps_only_synced_data() {
        let disk = SimDisk::new();
        let file = disk.create("a").unwrap();
        write(&disk, &file, 0, b"one");
        disk.sync_data(&file).unwrap();
        disk.sync_directory().unwrap();
        write(&disk, &file, 3, b"two");
        disk.create("b").unwrap();
        assert_eq!(disk.read("a", 100).unwrap(), b"onetwo");
        disk.power_cut(Loss::Everything);
        assert_eq!(
            disk.files(),
            BTreeMap::from([("a".into(), b"one".to_vec())])
        );
    }

    #[test]
    fn power_cut_loses_unsynced_names() {
        let disk = SimDisk::new();
        let file = disk.create("a").unwrap();
        write(&disk, &file, 0, b"one");
        disk.sync_data(&file).unwrap();
        disk.power_cut(Loss::Everything);
        assert!(disk.files().is_empty());
    }

    #[test]
    fn power_cut_tears_writes_at_sectors() {
        let mut torn = BTreeSet::new();
        for seed in 0..1000 {
            let disk = SimDisk::with_files([("a", vec![0; 2048])]);
            let file = disk.open("a").unwrap();
            write(&disk, &file, 0, &[7; 2048]);
            disk.power_cut(Loss::Random(seed));
            let content = disk.read("a", 4096).unwrap();
            for sector in content.chunks(SECTOR) {
                assert!(sector.iter().all(|b| *b == sector[0]));
            }
            let written = content.chunks(SECTOR).map(|sector| sector[0] == 7);
            torn.insert(written.collect::<Vec<_>>());
        }
        assert_eq!(torn.len(), 16, "every subset of four sectors occurs");
    }

    #[test]
    fn fault_hits_numbered_operation() {
        let disk = SimDisk::new();
        disk.fail(1, Fault::Error(libc_errno::ENOSPC));
        let file = disk.create("a").unwrap();
        assert!(disk.allocate(&file, 10).unwrap_err().is_no_space());
        disk.allocate(&file, 10).unwrap();
        disk.fail(disk.operations(), Fault::PowerCut);
        assert!(disk.sync_data(&file).is_err());
        assert!(disk.sync_directory().is_err());
        disk.power_cut(Loss::Nothing);
        assert_eq!(disk.files()["a"], [0; 10]);
    }

    #[test]
    fn failed_sync_loses_pages_that_stay_readable() {
        let mut survivors = BTreeSet::new();
        for seed in 0..100 {
            let disk = SimDisk::with_files([("a", vec![0; 3 * PAGE])]);
            let file = disk.open("a").unwrap();
            write(&disk, &file, 0, &[1; 10]);
            disk.sync_data(&file).unwrap();
            for _ in 0..seed {
                disk.sync_directory().unwrap();
            }
            write(&disk, &file, PAGE as u64, &[2; 2 * PAGE]);
            disk.fail(disk.operations(), Fault::Error(libc_errno::EIO));
            disk.sync_data(&file).unwrap_err();
            disk.sync_data(&file).unwrap();
            // Another write to the same offset is lost as well.
            write(&disk, &file, PAGE as u64, &[3; 10]);
            disk.sync_data(&file).unwrap();
            let seen = disk.read("a", 1 << 20).unwrap();
            assert_eq!((seen[0], seen[PAGE], seen[2 * PAGE]), (1, 3, 2));
            assert_eq!(disk.is_stored("a", PAGE as u64), Some(true));
            let whole = disk.is_stored("a", 3 * PAGE as u64);
            disk.power_cut(Loss::Nothing);
            let left = disk.read("a", 1 << 20).unwrap();
            assert_eq!(whole, Some(left == seen));
            assert_eq!(left[0], 1);
            survivors.insert((left[PAGE], left[2 * PAGE]));
        }
        assert_eq!(survivors, BTreeSet::from([(0, 0), (0, 2), (3, 0), (3, 2)]));
    }

    #[test]
    fn fault_waits_for_matching_operation() {
        let disk = SimDisk::new();
        let aim: Aim = |operation, name| operation == Operation::Sync && name == "b";
        disk.fail_when(aim, Fault::Error(libc_errno::EIO));
        let (one, other) = (disk.create("a").unwrap(), disk.create("b").unwrap());
        disk.sync_data(&one).unwrap();
        assert!(disk.sync_data(&other).is_err());
        disk.sync_data(&other).unwrap();
    }

    #[test]
    fn bit_rot_lasts_until_overwritten() {
        let disk = SimDisk::with_files([("a", b"old".to_vec())]);
        let file = disk.open("a").unwrap();
        write(&disk, &file, 1, b"ew");
        assert!(disk.rot("a", 0, 1) && disk.rot("a", 1, 1));
        assert!(!disk.rot("a", 3, 1) && !disk.rot("b", 0, 1));
        assert_eq!(disk.files()["a"], b"new");
        assert_eq!(disk.damaged(), ["a"]);
        let lost = disk.fork();
        lost.power_cut(Loss::Everything);
        assert_eq!(lost.files()["a"], b"nmd");
        disk.sync_data(&file).unwrap();
        disk.power_cut(Loss::Everything);
        assert_eq!(disk.files()["a"], b"new");
    }

    #[test]
    fn misdirected_write_overwrites_other_sectors() {
        let mut landed = BTreeSet::new();
        for choice in 0..200 {
            let files = [("a", vec![1; 1500]), ("b", vec![2; 700])];
            let disk = SimDisk::with_files(files);
            let file = disk.open("a").unwrap();
            disk.fail(0, Fault::Misdirected(choice));
            write(&disk, &file, 1000, &[7; 100]);
            assert_eq!(disk.misdirected()[0].meant_for, "a");
            let files = disk.files();
            disk.power_cut(Loss::Everything);
            assert_eq!(disk.files(), files, "it was durable at once");
            let (a, b) = (&files["a"], &files["b"]);
            assert_eq!((a.len(), b.len()), (1500, 700));
            assert_ne!(a[1000..1024], [7; 24], "not here");
            let whole = |content: &Vec<u8>| content.windows(100).position(|w| w == [7; 100]);
            landed.insert((whole(a), whole(b)));
        }
        // Offset 1000 is byte 488 of its sector. Whatever lands beyond the end of a file is lost.
        let offsets = [(Some(488), None), (None, Some(488)), (None, None)];
        assert!(landed.is_superset(&BTreeSet::from(offsets)), "{landed:?}");
    }

    #[test]
    fn full_disk_rejects_growth() {
        let disk = SimDisk::new();
        disk.set_space(Some(100));
        let file = disk.create("a").unwrap();
        disk.allocate(&file, 100).unwrap();
        let other = disk.create("b").unwrap();
        let refused = disk.write_at(&other, 0, &[IoSlice::new(b"x")]);
        assert!(refused.unwrap_err().is_no_space());
    }
}
