//! The thread that looks for damaged pages, and repairs them.
//!
//! ```text
//!   a reader, or the scrubber ─▶ damaged slot ─▶ the kernel's cache, or ─▶ matches the hash? ─▶ same slot, sync
//!                                                another member
//! ```
//!
//! A page that the log has replaced needs no repair, only a checkpoint that no longer names its slot. Damage seldom comes
//! alone, so any makes the thread read all pages. Until it has done so and repaired them, the *damage file* exists, and
//! makes a start do the same.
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
use dq_raft::{Driver, FsDisk};
use dq_vfs::{DamagedSlot, PAGE_SIZE, PageFile, page_list};
use dq_wire::Configuration;
use dq_wire::disk::names::{DAMAGE_FILE, PAGE_FILE};

use super::Checkpoints;
use super::scrub::Scrubber;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::dial::Connector;
use crate::io::peer::page_source::PageSource;
use crate::io::peer::stream::Peers;
use crate::io::sys::clock::wall_nanos;
use crate::io::sys::host::Host;
use crate::io::sys::threads::{self, lock};
use crate::node::Input;

/// How often the pages that have become due are read.
const SCRUB_INTERVAL: Duration = Duration::from_secs(600);

/// For this long, readers wait for a page that no member has supplied. One may be a moment behind, or in an election.
const PATIENCE: Duration = Duration::from_secs(2);

/// The time between attempts while readers wait, and afterwards.
const SOON: Duration = Duration::from_millis(100);
const LATER: Duration = Duration::from_secs(1);

/// The most slots in one attempt (1 MiB).
const BATCH_SLOTS: usize = 256;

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
            host,
            mailbox,
            sources: Vec::new(),
            scrubber: Scrubber::default(),
            pass: Pass::None,
            scrubbed_at: None,
            retried: (Instant::now(), 0),
            remembered: 0,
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

/// The state of the pass over all pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    None,
    Running,
    /// It has ended, but some of the damage is left.
    Done,
}

#[derive(Debug)]
struct Worker {
    checkpoints: Arc<Checkpoints<FsDisk>>,
    orders: Arc<Orders>,
    woken: Receiver<()>,
    host: Arc<Host>,
    mailbox: Mailbox,
    /// The other members, beginning with the one that has last been of use.
    sources: Vec<PageSource>,
    scrubber: Scrubber,
    pass: Pass,
    scrubbed_at: Option<Instant>,
    /// When the slots that nobody waits for were last tried, and the slot at which the next attempt begins.
    retried: (Instant, u32),
    /// The number in the damage file at the start, which stands until the pass has ended.
    remembered: u64,
    /// The number in that file, if it exists.
    recorded: Option<u64>,
}

impl Worker {
    fn run(mut self) {
        if let Ok(text) = fs::read_to_string(self.host.dir.join(DAMAGE_FILE)) {
            self.remembered = text.trim().parse().unwrap_or(0);
            self.recorded = Some(self.remembered);
            self.begin_pass();
            self.report(0);
        }
        while !*lock(&self.orders.is_stopped) {
            let members = lock(&self.orders.members).take();
            let pause = self.step(members);
            // Whether it is woken or the time is up, the next step looks at everything.
            let _ = self.woken.recv_timeout(pause);
        }
    }

    /// Does some of the work, and returns how long to pause.
    fn step(&mut self, members: Option<Members>) -> Duration {
        let files = lock(&self.checkpoints.state).files();
        if let Some((connector, members)) = members {
            let source = |(id, address)| PageSource::new(connector.clone(), id, address);
            self.sources = members.into_iter().map(source).collect();
            for file in files.iter().filter(|_| !self.sources.is_empty()) {
                file.set_awaited(file.damaged_slots().iter(), true);
            }
        }
        let mut pause = SCRUB_INTERVAL;
        let is_awaited = |file: &PageFile| {
            file.damaged_slots()
                .iter()
                .any(|it| it.is_needed && it.awaited_since.is_some())
        };
        if !files.iter().any(is_awaited) {
            pause = self.scrub();
        }
        let mut count = 0;
        for file in &files {
            pause = pause.min(self.repair(file));
            count += file.damaged_slots().len() as u64;
        }
        self.report(count);
        if self.pass == Pass::None {
            self.sources.iter_mut().for_each(PageSource::close);
        } else if self.pass == Pass::Running {
            pause = pause.min(SOON);
        }
        pause
    }

    fn begin_pass(&mut self) {
        if let Some((_, checkpoint)) = self.checkpoints.newest() {
            self.scrubber.begin_pass(&checkpoint.databases);
        }
        self.pass = Pass::Running;
    }

    /// Reads some of the pages that are due, and returns how long to pause. It leaves the disk half of its time.
    fn scrub(&mut self) -> Duration {
        let newest = self.checkpoints.newest();
        let (began, mut next) = (Instant::now(), None);
        if let Some((name, checkpoint)) = &newest {
            let elapsed = self.scrubbed_at.map(|at| at.elapsed());
            if elapsed.is_none_or(|elapsed| elapsed >= SCRUB_INTERVAL) {
                self.scrubbed_at = Some(began);
                let now = Duration::from_nanos(wall_nanos());
                (self.scrubber).pass_time(&checkpoint.databases, now, elapsed.unwrap_or_default());
                self.check_seal(name.index, checkpoint);
            }
            next = self
                .scrubber
                .next(&checkpoint.databases)
                .map(|next| (checkpoint, next));
        }
        let Some((checkpoint, ((database, version), numbers))) = next else {
            if self.pass == Pass::Running {
                (self.pass, self.remembered) = (Pass::Done, 0);
                newest
                    .iter()
                    .for_each(|(name, it)| self.check_seal(name.index, it));
                log::info!("checked all pages in {PAGE_FILE}");
            }
            return SCRUB_INTERVAL
                .saturating_sub(self.scrubbed_at.map_or(Duration::ZERO, |at| at.elapsed()))
                .max(LATER);
        };
        for page_no in checkpoint.file.scrub(version, numbers) {
            version.report_damage(database, page_no, false);
        }
        began.elapsed()
    }

    /// No member has this node's seal, but the next checkpoint gets a new one.
    fn check_seal(&self, index: u64, checkpoint: &super::Checkpoint) {
        if !checkpoint.file.scrub(&checkpoint.seal, 1..=1).is_empty() {
            self.mailbox.report(Input::SnapshotUnreadable(index));
        }
    }

    /// Tries to repair some of a file's slots, and returns how long to pause.
    fn repair(&mut self, file: &PageFile) -> Duration {
        let damaged = file.damaged_slots();
        if damaged.is_empty() {
            return SCRUB_INTERVAL;
        }
        if self.pass == Pass::None {
            self.begin_pass();
        }
        let (mut batch, mut others): (Vec<_>, Vec<_>) = damaged
            .into_iter()
            .partition(|it| it.awaited_since.is_some());
        batch.sort_by_key(|it| !it.is_needed);
        let is_retry = batch.len() < BATCH_SLOTS && self.retried.0.elapsed() >= LATER;
        if is_retry {
            let tried = others.partition_point(|it| it.slot < self.retried.1);
            others.rotate_left(tried);
            batch.append(&mut others);
        }
        batch.truncate(BATCH_SLOTS);
        if is_retry {
            self.retried = (Instant::now(), batch.last().map_or(0, |it| it.slot + 1));
        }
        let tried = batch.len();
        let left = self.fetch(file, batch);
        self.ask_for_checkpoint(file, &left);
        let has_waited = |since: Instant| self.sources.is_empty() || since.elapsed() >= PATIENCE;
        let given_up = Vec::from_iter(
            left.iter()
                .filter(|it| it.awaited_since.is_some_and(has_waited)),
        );
        file.set_awaited(given_up.iter().copied(), false);
        if !given_up.is_empty() {
            log::error!(
                "{PAGE_FILE} is damaged, and no other member has supplied {}: see \"Damaged pages\" in docs/RECOVERY.md",
                describe(given_up.iter().copied())
            );
        }
        if left.len() < tried {
            // A member may have come back, and have the rest too.
            self.retried.0 = Instant::now().checked_sub(LATER).unwrap_or(self.retried.0);
            Duration::ZERO
        } else if left.iter().any(|it| it.awaited_since.is_some()) {
            SOON
        } else {
            LATER
        }
    }

    /// Repairs slots from wherever their content can be had, and returns the others.
    fn fetch(&mut self, file: &PageFile, mut slots: Vec<DamagedSlot>) -> Vec<DamagedSlot> {
        let cached = slots
            .iter()
            .filter_map(|it| Some((it.slot, file.read_slot(it.slot)?)));
        let cached = Vec::from_iter(cached);
        self.store(file, &mut slots, &cached, "the kernel's cache");
        let mut useless = Vec::new();
        for mut source in std::mem::take(&mut self.sources) {
            let (mut contents, before) = (Vec::new(), slots.len());
            for (database, slots) in by_database(&slots) {
                let numbers = Vec::from_iter(slots.iter().map(|it| it.page_no.0));
                match source.read(database, &numbers) {
                    Ok(pages) => {
                        let pages = slots.iter().zip(pages);
                        contents.extend(pages.filter_map(|(it, page)| Some((it.slot, page?))));
                    }
                    Err(error) => {
                        log::debug!("cannot get pages from node {}: {error}", source.id);
                        break;
                    }
                }
            }
            self.store(file, &mut slots, &contents, &format!("node {}", source.id));
            if before > 0 && slots.len() == before {
                useless.push(source);
            } else {
                self.sources.push(source);
            }
        }
        self.sources.append(&mut useless);
        slots
    }

    /// Writes the contents that match, and removes their slots from the list.
    fn store(
        &self,
        file: &PageFile,
        slots: &mut Vec<DamagedSlot>,
        contents: &[(u32, [u8; PAGE_SIZE])],
        origin: &str,
    ) {
        match file.repair(contents) {
            Ok(repaired) if repaired.is_empty() => {}
            Ok(repaired) => {
                (self.host.repaired_pages).fetch_add(repaired.len() as u64, Ordering::Relaxed);
                log::warn!(
                    "{PAGE_FILE} was damaged: repaired {} from {origin}; check the disk",
                    describe(repaired.iter())
                );
                slots.retain(|it| repaired.iter().all(|done| done.slot != it.slot));
            }
            Err(_) if *lock(&self.orders.is_stopped) => {}
            // What a failed sync has lost is found to be damaged again, so the node can go on.
            Err(error) => log::error!("cannot repair {PAGE_FILE}: {error}"),
        }
    }

    /// Tells the node which of the slots its checkpoint names, so that it takes another if the log has replaced their pages.
    fn ask_for_checkpoint(&self, file: &PageFile, slots: &[DamagedSlot]) {
        let newest = self
            .checkpoints
            .newest()
            .filter(|(_, it)| it.file.is_same(file));
        let Some((name, checkpoint)) = newest.filter(|_| !slots.is_empty()) else {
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
    fn report(&mut self, count: u64) {
        let count = count.max(self.remembered);
        if self.pass == Pass::Done && count == 0 {
            self.pass = Pass::None;
        }
        let wanted = (self.pass != Pass::None).then_some(count);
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
        file.sync_data()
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
