//! The page file of a simulated node, and the damage that it suffers.
//!
//! The file is real, since it has to be mapped, and ends with the process. On the simulated disk, a checkpoint is an
//! ordinary snapshot: [`crate::power_cuts`] covers what a crash does to the real format.
//!
//! Pages are damaged just before a job or a step, and repaired when a job waits for them, or else right after it. So
//! nothing depends on the timing of threads.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::thread;

use bytes::Bytes;
use dq_raft::rng::Rng;
use dq_server::internals::node::Input;
use dq_server::internals::node::apply::Databases;
use dq_server::internals::node::databases::relocation::Relocation;
use dq_vfs::{PAGE_SIZE, PageFile, Version};

/// Slots, with what they should hold.
type Contents = Vec<(u32, [u8; PAGE_SIZE])>;

pub(crate) struct SimPageFile {
    file: PageFile,
    /// Another way into it, for the damage.
    behind: File,
    /// The newest checkpoint.
    stored: Databases,
    rng: Rng,
}

impl SimPageFile {
    pub(crate) fn new(seed: u64) -> SimPageFile {
        let named = tempfile::NamedTempFile::new().expect("a file");
        SimPageFile {
            file: PageFile::open(named.path()).expect("it is mapped"),
            behind: named.into_file(),
            stored: Databases::new(),
            rng: Rng::new(seed),
        }
    }

    /// Stores the databases of a snapshot, and returns the input that reports it.
    pub(crate) fn store(&mut self, databases: Databases) -> Input<'static> {
        let store = |(name, version): &(Bytes, Version)| {
            let earlier = self.stored.iter().find(|(known, _)| known == name);
            let stored = (self.file).store(version, earlier.map(|it| &it.1), &mut |_| Ok(()));
            (name.clone(), stored.expect("it is written"))
        };
        self.stored = databases.iter().map(store).collect();
        Input::PagesStored(Relocation::between(databases, self.stored.clone()))
    }

    /// Runs a job, sometimes on damaged pages. Returns its result, and how many it has met.
    pub(crate) fn around_job<T>(&mut self, job: impl FnOnce() -> T) -> (T, u64) {
        let contents = self.damage(100, 8);
        if contents.is_empty() {
            return (job(), 0);
        }
        let (notice, noticed) = mpsc::channel();
        (self.file).set_repairer(Some(Arc::new(move || _ = notice.send(()))));
        let (file, originals) = (&self.file, &contents);
        let result = thread::scope(|scope| {
            let repair = move |()| file.repair(originals).expect("it is written").len() as u64;
            let repairer = scope.spawn(move || noticed.iter().map(repair).sum());
            let result = job();
            file.set_repairer(None);
            (result, repairer.join().expect("it does not panic"))
        });
        self.undo(&contents);
        result
    }

    /// Like [`SimPageFile::around_job`], for a step of the node, which must not wait.
    pub(crate) fn around_step(&mut self, step: impl FnOnce()) -> u64 {
        // Few requests read pages, and each reads few.
        let contents = self.damage(700, 200);
        self.file.set_repairer(Some(Arc::new(|| ())));
        step();
        self.file.set_repairer(None);
        let met = self.file.repair(&contents).expect("it is written").len();
        self.undo(&contents);
        met as u64
    }

    /// In so many of a thousand calls, zeroes up to `most` slots, or flips a bit near their end, where the rows are.
    fn damage(&mut self, permille: u64, most: usize) -> Contents {
        if !self.rng.chance(permille) {
            return Contents::new();
        }
        let pages = self.stored.iter().flat_map(|(_, it)| self.file.list(it));
        let slots = Vec::from_iter(pages.flatten().map(|page| page.slot));
        let mut contents = Contents::new();
        for _ in 0..(2 * slots.len()).min(most) {
            let slot = *self.rng.pick(&slots);
            if contents.iter().all(|(damaged, _)| *damaged != slot) {
                let original = self.file.read_slot(slot).expect("it is read");
                let mut damaged = if self.rng.chance(200) {
                    [0; PAGE_SIZE]
                } else {
                    original
                };
                damaged[PAGE_SIZE - 1 - self.rng.below(32) as usize] ^= 1 << self.rng.below(8);
                self.write(slot, &damaged);
                contents.push((slot, original));
            }
        }
        contents
    }

    fn undo(&self, contents: &Contents) {
        for (slot, content) in contents {
            self.write(*slot, content);
        }
    }

    fn write(&self, slot: u32, content: &[u8]) {
        let offset = u64::from(slot) * PAGE_SIZE as u64;
        (self.behind.write_all_at(content, offset)).expect("it is written");
    }
}
