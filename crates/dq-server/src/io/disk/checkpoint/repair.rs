//! The thread that looks for damaged pages and repairs them. It executes what [`Repair`] decides, and keeps the mark in the
//! *damage file*.
//!
//! The thread never waits for the event loop, which may be waiting for a statement that waits for a repair.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use dq_os::lock;
use dq_raft::{Driver, FsDisk};
use dq_vfs::{DamagedSlot, PAGE_SIZE, PageFile, page_list};
use dq_wire::Configuration;
use dq_wire::disk::names::{DAMAGE_FILE, PAGE_FILE, SnapshotName};

use super::{Checkpoint, Checkpoints};
use crate::io::disk::file_scrubber::FileScrubber;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::dial::Connector;
use crate::io::peer::page_source::PageSource;
use crate::io::peer::stream::Peers;
use crate::io::sys::clock::wall_nanos;
use crate::io::sys::host::Host;
use crate::io::sys::threads;
use crate::node::Input;
use crate::repair::{Action, Observation, Repair, Source};

/// The event loop's end of the thread.
#[derive(Debug)]
pub(crate) struct Repairer {
    checkpoints: Arc<Checkpoints<FsDisk>>,
    orders: Arc<Orders>,
    wake: Sender<()>,
    /// The thread, until the node has a checkpoint.
    unstarted: Option<Worker>,
    /// The members and the leader that the thread was last told of.
    told: Option<(Configuration, u64)>,
}

/// How to reach the other members, and their ids and addresses.
type Members = (Connector, Vec<(u64, String)>);

#[derive(Debug, Default)]
struct Orders {
    /// Set when something has changed that makes another attempt worthwhile.
    members: Mutex<Option<Members>>,
    is_stopped: Mutex<bool>,
}

impl Repairer {
    pub(crate) fn new(
        checkpoints: Arc<Checkpoints<FsDisk>>,
        scrubber: Arc<FileScrubber>,
        host: Arc<Host>,
        mailbox: Mailbox,
    ) -> Repairer {
        let (wake, woken) = bounded(1);
        let notice = wake.clone();
        checkpoints.set_repairer(Some(Arc::new(move || _ = notice.try_send(()))));
        let orders = Arc::<Orders>::default();
        let worker = Worker {
            checkpoints: checkpoints.clone(),
            orders: orders.clone(),
            woken,
            scrubber,
            host,
            mailbox,
            began: Instant::now(),
            sources: BTreeMap::new(),
            recorded: None,
        };
        Repairer {
            checkpoints,
            orders,
            wake,
            unstarted: Some(worker),
            told: None,
        }
    }

    /// Starts the thread once there is a checkpoint, and tells it about the cluster.
    pub(crate) fn follow(&mut self, id: u64, driver: &Driver, peers: &Peers) {
        if self.unstarted.is_some() && !self.checkpoints.is_any_held.load(Ordering::Acquire) {
            return;
        }
        let (members, leader) = (driver.configuration(), driver.leader_id());
        if (self.told.as_ref()).is_some_and(|told| told.1 == leader && told.0 == *members) {
            return;
        }
        self.told = Some((members.clone(), leader));
        let others = members.servers.iter().filter(|server| server.id != id);
        let others = others.map(|server| (server.id, server.address.clone()));
        *lock(&self.orders.members) = Some((peers.connector(), others.collect()));
        let _ = self.wake.try_send(());
        if let Some(worker) = self.unstarted.take() {
            let mailbox = worker.mailbox.clone();
            if let Err(error) = threads::spawn("dq-repair", &mailbox, move || worker.run()) {
                log::error!(
                    "damaged pages will not be repaired until a restart: cannot start a thread: {error}"
                );
                self.checkpoints.set_repairer(None);
            }
        }
    }

    /// Ends the thread without waiting for a member that it may be asking, and lets the readers that wait for it fail.
    pub(crate) fn stop(&mut self) {
        *lock(&self.orders.is_stopped) = true;
        let _ = self.wake.try_send(());
        self.checkpoints.set_repairer(None);
        self.unstarted = None;
    }
}

impl Drop for Repairer {
    fn drop(&mut self) {
        self.stop();
    }
}

#[derive(Debug)]
struct Worker {
    checkpoints: Arc<Checkpoints<FsDisk>>,
    orders: Arc<Orders>,
    woken: Receiver<()>,
    scrubber: Arc<FileScrubber>,
    host: Arc<Host>,
    mailbox: Mailbox,
    /// The origin of the times that [`Repair`] is told.
    began: Instant,
    /// The other members, by id.
    sources: BTreeMap<u64, PageSource>,
    /// The number in the damage file, if it exists.
    recorded: Option<u64>,
}

impl Worker {
    fn run(mut self) {
        let mark = fs::read_to_string(self.host.dir.join(DAMAGE_FILE));
        self.recorded = mark.ok().map(|text| text.trim().parse().unwrap_or(0));
        let mut repair = Repair::new(self.recorded);
        while !*lock(&self.orders.is_stopped) {
            let members = lock(&self.orders.members).take();
            if let Some((connector, members)) = members {
                repair.set_members(members.iter().map(|(id, _)| *id).collect());
                let source = |(id, address)| (id, PageSource::new(connector.clone(), address));
                self.sources = members.into_iter().map(source).collect();
            }
            let pause = self.round(&mut repair);
            // Whether it is woken or the time is up, the next round looks at everything.
            let _ = self.woken.recv_timeout(pause);
        }
    }

    /// Executes a round, and returns how long to pause.
    fn round(&mut self, repair: &mut Repair) -> Duration {
        let files = lock(&self.checkpoints.state).files();
        let newest = self.checkpoints.newest();
        repair.begin(Observation {
            now: self.began.elapsed(),
            wall: Duration::from_nanos(wall_nanos()),
            databases: newest.as_ref().map_or(&[], |(_, it)| &it.databases),
            damaged: files.iter().map(PageFile::damaged_slots).collect(),
        });
        loop {
            match repair.poll(self.began.elapsed()) {
                Action::Scrub(database, numbers) => {
                    let (_, checkpoint) = newest.as_ref().expect("it has the database");
                    let (database, version) = &checkpoint.databases[database];
                    for page_no in checkpoint.file.scrub(version, numbers) {
                        version.report_damage(database, page_no, false);
                    }
                }
                Action::CheckSeal => newest.iter().for_each(|it| self.check_seal(it)),
                Action::PassBegan => self.scrubber.hurry(),
                Action::PassEnded => log::info!("checked all pages in {PAGE_FILE}"),
                Action::Fetch(file, source, slots) => {
                    repair.fetched(&self.fetch(&files[file], source, &slots));
                }
                Action::AskForCheckpoint(file, slots) => {
                    self.ask_for_checkpoint(&files[file], &slots);
                }
                Action::GiveUp(file, slots) => {
                    files[file].set_awaited(slots.iter(), false);
                    log::error!(
                        "{PAGE_FILE} is damaged, and no other member has supplied {}: see \"Damaged pages\" in docs/RECOVERY.md",
                        describe(slots.iter())
                    );
                }
                Action::Await(file, slots) => files[file].set_awaited(slots.iter(), true),
                Action::Report(mark) => self.report(mark),
                Action::Pause(time) => return time,
            }
        }
    }

    fn check_seal(&self, (name, checkpoint): &(SnapshotName, Arc<Checkpoint>)) {
        if !checkpoint.file.scrub(&checkpoint.seal, 1..=1).is_empty() {
            self.mailbox.report(Input::SnapshotUnreadable(name.index));
        }
    }

    /// Repairs the slots whose content a source has, and returns those.
    fn fetch(
        &mut self,
        file: &PageFile,
        source: Source,
        slots: &[DamagedSlot],
    ) -> Vec<DamagedSlot> {
        let (contents, origin) = match source {
            Source::Cache => {
                let read = |it: &DamagedSlot| Some((it.slot, file.read_slot(it.slot)?));
                let cached = slots.iter().filter_map(read).collect();
                (cached, "the kernel's cache".to_owned())
            }
            Source::Member(id) => (self.ask(id, slots), format!("node {id}")),
        };
        let repaired = file.repair(&contents).unwrap_or_else(|error| {
            // What a failed sync has lost is found to be damaged again, so the node can go on.
            if !*lock(&self.orders.is_stopped) {
                log::error!("cannot repair {PAGE_FILE}: {error}");
            }
            Vec::new()
        });
        if !repaired.is_empty() {
            (self.host.repaired_pages).fetch_add(repaired.len() as u64, Ordering::Relaxed);
            log::warn!(
                "{PAGE_FILE} was damaged: repaired {} from {origin}; check the disk",
                describe(repaired.iter())
            );
        }
        repaired
    }

    /// Returns what a member has in place of these slots' pages.
    fn ask(&mut self, id: u64, slots: &[DamagedSlot]) -> Vec<(u32, [u8; PAGE_SIZE])> {
        let source = self.sources.get_mut(&id).expect("it is a member");
        let mut contents = Vec::new();
        for (database, slots) in by_database(slots) {
            let numbers = Vec::from_iter(slots.iter().map(|it| it.page_no.0));
            match source.read(database, &numbers) {
                Ok(pages) => {
                    let pages = slots.iter().zip(pages);
                    contents.extend(pages.filter_map(|(it, page)| Some((it.slot, page?))));
                }
                Err(error) => {
                    log::debug!("cannot get pages from node {id}: {error}");
                    break;
                }
            }
        }
        contents
    }

    /// Tells the node which of the slots its checkpoint names, so that it takes another if the log has replaced their pages.
    fn ask_for_checkpoint(&self, file: &PageFile, slots: &[DamagedSlot]) {
        let newest = self
            .checkpoints
            .newest()
            .filter(|(_, it)| it.file.is_same(file));
        let Some((name, checkpoint)) = newest else {
            return;
        };
        let by_database = by_database(slots);
        let mut pages = Vec::new();
        for (database, version) in &checkpoint.databases {
            let slots = by_database.get(&database[..]).into_iter().flatten();
            let named = slots.filter(|it| version.page_hash(it.page_no) == it.hash);
            pages.extend(named.map(|it| (Bytes::clone(database), it.page_no, it.hash)));
        }
        if !pages.is_empty() {
            self.mailbox.report(Input::PagesDamaged(name.index, pages));
        }
    }

    /// Publishes the number of damaged pages, and keeps the damage file up to date.
    fn report(&mut self, wanted: Option<u64>) {
        if wanted.is_none() {
            self.sources.values_mut().for_each(PageSource::close);
        }
        // While this is locked, the node cannot give up its directory.
        let orders = self.orders.clone();
        let is_stopped = lock(&orders.is_stopped);
        if wanted != self.recorded && !*is_stopped {
            self.recorded = wanted;
            if let Err(error) = self.record(wanted) {
                log::warn!("cannot update {DAMAGE_FILE}: {error}");
            }
        }
        drop(is_stopped);
        let count = wanted.unwrap_or(0);
        if self.host.damaged_pages.swap(count, Ordering::Relaxed) != count {
            self.mailbox.send(Mail::Host(self.host.report().into()));
        }
    }

    fn record(&self, count: Option<u64>) -> io::Result<()> {
        let path = self.host.dir.join(DAMAGE_FILE);
        let Some(count) = count else {
            return fs::remove_file(path);
        };
        let mut file = File::create(path)?;
        writeln!(file, "{count}")?;
        file.sync_data()?;
        // Not every file system makes a new name durable with the content.
        File::open(&self.host.dir)?.sync_all()
    }
}

fn by_database<'a>(
    slots: impl IntoIterator<Item = &'a DamagedSlot>,
) -> BTreeMap<&'a [u8], Vec<&'a DamagedSlot>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for slot in slots {
        all.entry(&slot.database[..]).or_default().push(slot);
    }
    all
}

/// Names the pages of some slots.
fn describe<'a>(slots: impl Iterator<Item = &'a DamagedSlot>) -> String {
    let of_database = |(database, slots): (&[u8], Vec<&DamagedSlot>)| {
        let pages = page_list(slots.iter().map(|it| it.page_no));
        format!(
            "{pages} of database {:?}",
            String::from_utf8_lossy(database)
        )
    };
    Vec::from_iter(by_database(slots).into_iter().map(of_database)).join(" and ")
}
