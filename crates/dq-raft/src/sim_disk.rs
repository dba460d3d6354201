//! A disk in memory that forgets what was not synced.
//!
//! Two things are kept for every file and for the directory: what is *durable*, and the operations
//! since, in order. Reads see both. [`SimDisk::power_cut`] throws away the operations that a
//! [`Loss`] selects, as a machine does that loses power; a process that merely dies loses nothing,
//! and a new one that opens the same `SimDisk` sees all of it, durable or not.
//!
//! ```text
//!  write ──▶ pending ──sync_data──▶ durable          create, rename, remove ──▶ pending
//!               │                      │                                           │
//!               └──── power cut: kept, torn or dropped ◀──── sync_directory ───────┘
//! ```
//!
//! [`SimDisk::fail`] makes one later operation fail, or cuts the power at it; [`SimDisk::fail_when`] does so to the
//! next one of a kind. Only operations that change something or make it durable are counted: reading never fails here.
//!
//! **A sync that fails loses data without a trace**, as on Linux: the kernel takes the pages for written. Readers see them
//! until the next power cut, later syncs succeed, and none of them makes the pages durable. Nor does another write to
//! the same pages: ext4 has set blocks aside for them, and does not note that they are in use now. Only another file can
//! hold the data. Some of the pages may have reached the disk all the same.
//!
//! [`SimDisk::rot`] flips bits of durable data, and [`Fault::Misdirected`] puts the sectors of a write somewhere else;
//! [`SimDisk::damaged`] names the damaged files.
//!
//! Left out: reordering inside the durable part, reads that fail, and names that a failed sync of the directory loses: a
//! file system whose journal cannot be written allows no more changes.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{Cause, Disk, DiskError, Listed, Operation, libc_errno};
use state::{Change, Inode, PAGE, State, apply_content};

mod operations;
mod state;

/// A disk in memory. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// An open file of a [`SimDisk`]; it stays readable when its name is gone.
#[derive(Debug)]
pub struct SimFile {
    inode: usize,
    name: String,
    locked: Option<Arc<()>>,
}

/// The unsynced operations that a power cut takes away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing: everything had reached the disk by luck.
    Nothing,
    /// Everything.
    Everything,
    /// Everything after the first so many operations, counted over files and directory together.
    AllAfter(usize),
    /// Each operation, and each 512-byte sector of a write, on its own, by this seed.
    Random(u64),
}

/// Selects operations by their kind and their file's name; an empty name is the directory.
pub type Aim = fn(Operation, &str) -> bool;

/// The fault at an operation chosen by [`SimDisk::fail`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// This operation fails with this error number and changes nothing; later ones work.
    Error(i32),
    /// The operation begins (its effect is pending) and fails, and so does every one after it, until
    /// [`SimDisk::power_cut`].
    PowerCut,
    /// This operation works, and the power is cut at a later one; the number is the distance.
    PowerCutAfter(u64),
    /// This operation, a write, is reported as done, but its sectors replace others, chosen by this number, of any
    /// file. Its own place stays unchanged.
    Misdirected(u64),
}

/// A misdirected write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misdirected {
    /// The file that lacks the data, by its name at that time.
    pub meant_for: String,
    /// The file that has them.
    pub landed_in: String,
    /// True if the lost data equal those that were there before.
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

    /// Lets the operation number `number` (from 0, see [`SimDisk::operations`]) fail.
    pub fn fail(&self, number: u64, fault: Fault) {
        self.state().faults.insert(number, fault);
    }

    /// Lets the next operation fail that `aim` selects.
    pub fn fail_when(&self, aim: Aim, fault: Fault) {
        self.state().aimed.push((aim, fault));
    }

    /// Returns the operations that faults have hit since the last call, with their files' names.
    pub fn take_hits(&self) -> Vec<(Fault, Operation, String)> {
        std::mem::take(&mut self.state().hits)
    }

    /// Returns whether a fault has hit this operation on a file of this name, since the hits were last taken.
    pub fn was_hit(&self, operation: Operation, name: &str) -> bool {
        let hits = &self.state().hits;
        hits.iter()
            .any(|(_, hit, file)| *hit == operation && file == name)
    }

    /// Cancels all faults that have not happened.
    pub fn clear_faults(&self) {
        let mut state = self.state();
        state.faults.clear();
        state.aimed.clear();
    }

    /// Returns whether the power is on: it is not between [`Fault::PowerCut`] and [`SimDisk::power_cut`].
    pub fn has_power(&self) -> bool {
        !self.state().power_is_off
    }

    /// Returns the count of operations so far, failed ones included.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Returns the count of operations that a power cut might lose.
    pub fn pending(&self) -> usize {
        self.state().pending.len()
    }

    /// Takes all free space. As on ext4, files can still be overwritten, and the space of removed ones is free again.
    pub fn fill(&self) {
        let used = self.state().used();
        self.set_space(Some(used));
    }

    /// Limits the total size of all files; allocating or writing beyond it fails with `ENOSPC`. While the files are
    /// larger than the limit, overwriting fails too, as on a full btrfs or ZFS.
    pub fn set_space(&self, bytes: Option<u64>) {
        self.state().space = bytes;
    }

    /// Sets whether [`Disk::is_stored`] cannot tell, as on file systems that always read through the page cache.
    pub fn set_opaque(&self, on: bool) {
        self.state().is_opaque = on;
    }

    /// Lets the next listing miss this file, as one that gets its name while the directory is read: the former name may
    /// be gone by then, and the new one not be there yet.
    pub fn overlook(&self, name: &str) {
        self.state().overlooked = Some(name.to_owned());
    }

    /// Cuts the power and restores it. Unsynced operations are lost as `loss` says, the others are durable. Files open
    /// at that moment must not be used any more.
    pub fn power_cut(&self, loss: Loss) {
        self.state().power_cut(loss);
    }

    /// Flips the bits of `mask` in the byte at `offset` of a file's durable content. Readers see it unless a later
    /// write covers it. Returns false if there is no such byte.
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
        file.is_damaged = true;
        if !covered && let Some(byte) = Arc::make_mut(&mut file.current).get_mut(offset) {
            *byte ^= mask;
        }
        true
    }

    /// Returns the names of damaged files: bits were flipped in them, or a write was misdirected to or from them.
    pub fn damaged(&self) -> Vec<String> {
        let state = self.state();
        let names = state.names.iter();
        let damaged = names.filter(|(_, inode)| state.inodes[**inode].is_damaged);
        damaged.map(|(name, _)| name.to_string()).collect()
    }

    /// Returns the misdirected writes, in order.
    pub fn misdirected(&self) -> Vec<Misdirected> {
        self.state().misdirected.clone()
    }

    /// Forgets which files were damaged, not the damage.
    pub fn forget_damage(&self) {
        let mut state = self.state();
        state.misdirected.clear();
        for inode in &mut state.inodes {
            inode.is_damaged = false;
        }
    }

    /// Returns the durable content of a file, by its present name.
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
        // A panic elsewhere leaves the state as it was between two operations.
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
    fn only_synced_data_survives_a_power_cut() {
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
    fn a_name_is_durable_only_with_its_directory() {
        let disk = SimDisk::new();
        let file = disk.create("a").unwrap();
        write(&disk, &file, 0, b"one");
        disk.sync_data(&file).unwrap();
        disk.power_cut(Loss::Everything);
        assert!(disk.files().is_empty());
    }

    #[test]
    fn torn_writes_are_torn_at_sectors() {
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
    fn faults_hit_the_operation_they_name() {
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
    fn a_failed_sync_loses_pages_that_readers_go_on_to_see() {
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
            // Another write to the same place is lost as well.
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
    fn an_aimed_fault_waits_for_its_operation() {
        let disk = SimDisk::new();
        let aim: Aim = |operation, name| operation == Operation::Sync && name == "b";
        disk.fail_when(aim, Fault::Error(libc_errno::EIO));
        let (one, other) = (disk.create("a").unwrap(), disk.create("b").unwrap());
        disk.sync_data(&one).unwrap();
        assert!(disk.sync_data(&other).is_err());
        disk.sync_data(&other).unwrap();
    }

    #[test]
    fn bits_flip_in_what_is_durable_until_it_is_written_again() {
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
    fn a_misdirected_write_replaces_the_sectors_of_another_place() {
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
        // Offset 1000 is byte 488 of its sector. A write beyond the end of a file is lost.
        let places = [(Some(488), None), (None, Some(488)), (None, None)];
        assert!(landed.is_superset(&BTreeSet::from(places)), "{landed:?}");
    }

    #[test]
    fn a_full_disk_refuses_to_grow() {
        let disk = SimDisk::new();
        disk.set_space(Some(100));
        let file = disk.create("a").unwrap();
        disk.allocate(&file, 100).unwrap();
        let other = disk.create("b").unwrap();
        let refused = disk.write_at(&other, 0, &[IoSlice::new(b"x")]);
        assert!(refused.unwrap_err().is_no_space());
    }
}
