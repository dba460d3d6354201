//! A simulated disk with a real page file, which has to be mapped.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::IoSlice;
use std::path::Path;
use std::rc::Rc;

use dq_raft::DiskError;
use dq_raft::disk::{Disk, Listed};
use dq_raft::testing::sim_disk::{SimDisk, SimFile};
use dq_vfs::PAGE_SIZE;
use dq_wire::disk::names::PAGE_FILE;
use tempfile::TempDir;

/// Before each operation that changes something, the page file's new content is written to the simulated disk without a
/// sync, and a copy of that disk is kept.
#[derive(Debug, Clone)]
pub(super) struct MirroredDisk(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    simulated: SimDisk,
    real: TempDir,
    steps: RefCell<Vec<SimDisk>>,
}

impl MirroredDisk {
    pub(super) fn new(simulated: SimDisk) -> MirroredDisk {
        let real = tempfile::tempdir().expect("a directory");
        if let Ok(content) = simulated.read(PAGE_FILE, u64::MAX) {
            fs::write(real.path().join(PAGE_FILE), content).expect("it is written");
        }
        MirroredDisk(Rc::new(Shared {
            simulated,
            real,
            steps: RefCell::default(),
        }))
    }

    /// Returns the disk as it was at each step since the last call, and as it is now.
    pub(super) fn take_steps(&self) -> Vec<SimDisk> {
        self.step();
        self.0.steps.take()
    }

    fn step(&self) -> &SimDisk {
        let disk = &self.0.simulated;
        if let Ok(now) = fs::read(self.0.real.path().join(PAGE_FILE)) {
            let before = disk.read(PAGE_FILE, u64::MAX).expect("it is mirrored");
            let file = disk.open(PAGE_FILE).expect("it is mirrored");
            if now.len() != before.len() {
                disk.truncate(&file, now.len() as u64).expect("no fault");
            }
            for (offset, page) in (0..).step_by(PAGE_SIZE).zip(now.chunks(PAGE_SIZE)) {
                if before.get(offset..offset + PAGE_SIZE) != Some(page) {
                    let written = disk.write_at(&file, offset as u64, &[IoSlice::new(page)]);
                    written.expect("no fault");
                }
            }
        }
        self.0.steps.borrow_mut().push(disk.fork());
        disk
    }
}

impl Disk for MirroredDisk {
    type File = SimFile;

    fn directory(&self) -> Option<&Path> {
        Some(self.0.real.path())
    }

    fn create(&self, name: &str) -> Result<SimFile, DiskError> {
        let file = self.step().create(name)?;
        if name == PAGE_FILE {
            File::create_new(self.0.real.path().join(name)).expect("it is new");
        }
        Ok(file)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.step().remove(name)?;
        if name == PAGE_FILE {
            fs::remove_file(self.0.real.path().join(name)).expect("it is mirrored");
        }
        Ok(())
    }

    fn allocate(&self, file: &SimFile, size: u64) -> Result<(), DiskError> {
        self.step().allocate(file, size)
    }

    fn write_at(
        &self,
        file: &SimFile,
        offset: u64,
        chunks: &[IoSlice<'_>],
    ) -> Result<(), DiskError> {
        self.step().write_at(file, offset, chunks)
    }

    fn sync_data(&self, file: &SimFile) -> Result<(), DiskError> {
        self.step().sync_data(file)
    }

    fn truncate(&self, file: &SimFile, size: u64) -> Result<(), DiskError> {
        self.step().truncate(file, size)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.step().rename(from, to)
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        self.step().sync_directory()
    }

    fn list(&self) -> Result<Vec<Listed>, DiskError> {
        self.0.simulated.list()
    }

    fn open(&self, name: &str) -> Result<SimFile, DiskError> {
        self.0.simulated.open(name)
    }

    fn lock(&self, name: &str) -> Result<SimFile, DiskError> {
        self.0.simulated.lock(name)
    }

    fn size(&self, file: &SimFile) -> Result<u64, DiskError> {
        self.0.simulated.size(file)
    }

    fn read_at(&self, file: &SimFile, offset: u64, buffer: &mut [u8]) -> Result<usize, DiskError> {
        self.0.simulated.read_at(file, offset, buffer)
    }
}
