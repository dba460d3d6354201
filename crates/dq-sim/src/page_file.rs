//! The page file of a simulated node, and the damage that it suffers.
//!
//! The file is real, since it has to be mapped, and ends with the process. On the simulated disk, a checkpoint is an
//! ordinary snapshot: [`crate::power_cuts`] covers what a crash does to the real format.
//!
//! Pages are damaged just before a job or a step, and repaired when a job waits for them, or else right after it. So
//! nothing depends on the timing of threads. The node's own [`Repair`] decides whom to ask. The members that answer it are
//! made up for each job, since the simulated nodes stand still meanwhile. At least one of them has each page.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use dq_raft::testing::rng::Rng;
use dq_server::internals::node::Input;
use dq_server::internals::node::apply::Databases;
use dq_server::internals::node::databases::relocation::Relocation;
use dq_server::internals::repair::{Action, Observation, Repair, Source};
use dq_vfs::{DamagedSlot, PAGE_SIZE, PageFile, Version};

/// Slots, with what they should hold.
type Contents = Vec<(u32, [u8; PAGE_SIZE])>;

pub(crate) struct SimPageFile {
    file: PageFile,
    /// Another way into it, for the damage.
    behind: File,
    /// The newest checkpoint.
    stored: Databases,
    rng: Rng,
    /// What a repair has done wrong.
    pub(crate) failure: Option<String>,
}

impl SimPageFile {
    pub(crate) fn new(seed: u64) -> SimPageFile {
        let named = tempfile::NamedTempFile::new().expect("a file");
        SimPageFile {
            file: PageFile::open(named.path()).expect("it is mapped"),
            behind: named.into_file(),
            stored: Databases::new(),
            rng: Rng::new(seed),
            failure: None,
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
        let mut repairer = Repairer::new(&self.file, &self.stored, &contents, &mut self.rng);
        let result = thread::scope(|scope| {
            let repairer = &mut repairer;
            scope.spawn(move || noticed.iter().for_each(|()| repairer.repair_known()));
            let result = job();
            self.file.set_repairer(None);
            result
        });
        let met = repairer.repaired;
        if met > 0 && self.rng.chance(250) {
            repairer.finish_pass();
        }
        self.failure = self.failure.take().or(repairer.failure);
        self.undo(&contents);
        (result, met)
    }

    /// Like [`SimPageFile::around_job`], for a step of the node, which must not wait.
    pub(crate) fn around_step(&mut self, step: impl FnOnce()) -> u64 {
        // Few requests read pages, and each reads few.
        let contents = self.damage(700, 200);
        self.file.set_repairer(Some(Arc::new(|| ())));
        step();
        self.file.set_repairer(None);
        let mut repairer = Repairer::new(&self.file, &self.stored, &contents, &mut self.rng);
        repairer.repair_known();
        let met = repairer.repaired;
        self.failure = self.failure.take().or(repairer.failure);
        self.undo(&contents);
        met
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

/// How a member answers.
#[derive(Debug, Clone, Copy)]
enum Member {
    Intact,
    /// It takes a second to time out.
    Silent,
    /// It has other versions of the pages.
    Behind,
    /// Its own copies of the pages in odd slots are damaged.
    HalfDamaged,
}

/// Executes what a [`Repair`] decides, on a clock of its own, and checks the outcome.
struct Repairer<'a> {
    file: &'a PageFile,
    stored: &'a Databases,
    originals: &'a Contents,
    /// Their ids are their positions.
    members: Vec<Member>,
    repair: Repair,
    now: Duration,
    is_marked: bool,
    repaired: u64,
    failure: Option<String>,
}

impl<'a> Repairer<'a> {
    fn new(
        file: &'a PageFile,
        stored: &'a Databases,
        originals: &'a Contents,
        rng: &mut Rng,
    ) -> Repairer<'a> {
        let poor = [Member::Silent, Member::Behind, Member::HalfDamaged];
        let mut members = Vec::from_iter((0..rng.below(4)).map(|_| *rng.pick(&poor)));
        members.insert(rng.below(members.len() + 1), Member::Intact);
        let mut repair = Repair::new(None);
        repair.set_members((0..members.len() as u64).collect());
        Repairer {
            file,
            stored,
            originals,
            members,
            repair,
            now: Duration::ZERO,
            is_marked: false,
            repaired: 0,
            failure: None,
        }
    }

    /// Repairs what readers have met.
    fn repair_known(&mut self) {
        while !self.file.damaged_slots().is_empty() {
            self.round();
            if self.failure.is_some() {
                return;
            }
        }
    }

    /// Lets the pass that the first damage has begun find the rest.
    fn finish_pass(&mut self) {
        while self.is_marked {
            self.round();
        }
        let is_wrong = |(slot, original): &&_| self.file.read_slot(*slot) != Some(*original);
        if let Some((slot, _)) = self.originals.iter().find(is_wrong) {
            self.fail(format!("has ended a pass, and left slot {slot} damaged"));
        }
    }

    fn round(&mut self) {
        self.repair.begin(Observation {
            now: self.now,
            wall: self.now,
            databases: self.stored,
            damaged: vec![self.file.damaged_slots()],
        });
        loop {
            match self.repair.poll(self.now) {
                Action::Scrub(database, numbers) => {
                    let (database, version) = &self.stored[database];
                    for page_no in self.file.scrub(version, numbers) {
                        version.report_damage(database, page_no, false);
                    }
                }
                Action::Fetch(_, source, slots) => {
                    let contents = self.answer(source, &slots);
                    let repaired = self.file.repair(&contents).expect("it is written");
                    self.repaired += repaired.len() as u64;
                    self.repair.fetched(&repaired);
                }
                Action::AskForCheckpoint(_, slots) | Action::GiveUp(_, slots) => {
                    let (slot, members) = (slots[0].slot, &self.members);
                    self.fail(format!("has not got slot {slot} from {members:?}"));
                }
                Action::Report(mark) => self.is_marked = mark.is_some(),
                Action::Pause(time) => return self.now += time,
                Action::Await(..) | Action::CheckSeal | Action::PassBegan | Action::PassEnded => {}
            }
        }
    }

    fn answer(&mut self, source: Source, slots: &[DamagedSlot]) -> Contents {
        let is_asked = |slot: u32| slots.iter().any(|it| it.slot == slot);
        let mut contents = self.originals.clone();
        contents.retain(|(slot, _)| is_asked(*slot));
        match source {
            Source::Cache => {
                for (slot, content) in &mut contents {
                    *content = self.file.read_slot(*slot).expect("it is read");
                }
            }
            Source::Member(id) => match self.members[id as usize] {
                Member::Intact => {}
                Member::Silent => {
                    self.now += Duration::from_secs(1);
                    contents.clear();
                }
                Member::Behind => contents.iter_mut().for_each(|(_, it)| it[100] ^= 1),
                Member::HalfDamaged => contents.retain(|(slot, _)| slot.is_multiple_of(2)),
            },
        }
        contents
    }

    /// Records a failure, and lets a job that is waiting go on.
    fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
        self.file.repair(self.originals).expect("it is written");
    }
}
