//! Writers without threads, a made-up cluster, and an object store in memory that can interrupt any request.

mod owners;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::{Instant, SystemTime};
use std::{fmt, fs};

use bytes::Bytes;
use dq_os::lock;
use dq_raft::log::identity::ClusterId;
use dq_raft::testing::rng::Rng;
use dq_vfs::{Page, PageNo, Version};

use super::members::Others;
use super::*;
use crate::archive::history::History;
use crate::archive::lineage;
use crate::archive::owner::Owner;
use crate::archive::replay::replay;
use crate::archive::runs::LAST;
use crate::format::position::Position;
use crate::format::tick::Versions;
use crate::staging::write::file_pages;
use crate::store::Item;
use crate::unavailable::{Response, Unavailable};

/// With this interval, every step makes a full backup and deletes an old one.
const ALWAYS: Duration = Duration::from_millis(1);
const DAILY: Duration = Duration::from_secs(86_400);

pub(crate) struct World {
    cluster: ClusterId,
    rng: Mutex<Rng>,
    /// By log index.
    states: Mutex<Vec<Versions>>,
    objects: Mutex<BTreeMap<String, Bytes>>,
    others: Mutex<Others>,
}

/// Runs before each request, with its number and a text like `PUT path`. The request fails if it returns false.
type Hook = Box<dyn Fn(&Link, usize, &str) -> bool + Send + Sync>;

/// One process's connections to the cluster and the store.
struct Link {
    world: Arc<World>,
    is_deposed: AtomicBool,
    term: AtomicU64,
    is_node: AtomicBool,
    requests: AtomicUsize,
    hook: Hook,
    progress: Mutex<Progress>,
}

pub(crate) struct Process {
    link: Arc<Link>,
    scheduler: Mutex<Scheduler>,
    _scratch: tempfile::TempDir,
}

impl World {
    pub(crate) fn new(seed: u64) -> Arc<World> {
        let first = Versions::from([("idle".into(), Version::empty(1))]);
        Arc::new(World {
            cluster: ClusterId::new([1 << 16, seed]),
            rng: Mutex::new(Rng::new(seed)),
            states: Mutex::new(vec![first]),
            objects: Mutex::default(),
            others: Mutex::default(),
        })
    }

    /// Creates, resizes or deletes a database. SQLite ignores the pages beyond the size in the header.
    pub(crate) fn write(&self) {
        let (mut rng, mut states) = (lock(&self.rng), lock(&self.states));
        let (mut state, index) = (states[states.len() - 1].clone(), states.len() as u64);
        let name = Bytes::from(*rng.pick(&["a", "b"]));
        let old = state.remove(&name);
        if old.is_none() || rng.below(6_u32) > 0 {
            let count = 2 + rng.below(4_u32);
            let page = (
                PageNo(2 + rng.below(count - 1)),
                Page::copy_from(&index.to_le_bytes()),
            );
            state.insert(
                name,
                old.unwrap_or(Version::empty(1))
                    .successor(index, &[page], count),
            );
        }
        states.push(state);
    }

    /// Advances the log without changing a database.
    pub(crate) fn renew_lease(&self) {
        let mut states = lock(&self.states);
        let last = states.len() - 1;
        states.extend_from_within(last..);
    }

    fn link(self: &Arc<World>, hook: Hook) -> Arc<Link> {
        Arc::new(Link {
            world: self.clone(),
            is_deposed: false.into(),
            term: 1.into(),
            is_node: false.into(),
            requests: 0.into(),
            hook,
            progress: Mutex::default(),
        })
    }

    pub(crate) fn writer(self: &Arc<World>) -> Process {
        self.writer_with(DAILY, healthy())
    }

    /// Returns a writer whose uploads each take this long.
    pub(crate) fn slow_writer(self: &Arc<World>, upload: Duration) -> Process {
        let delay = move |_: &Link, _, request: &str| {
            std::thread::sleep(upload * request.starts_with("PUT").into());
            true
        };
        self.writer_with(DAILY, Box::new(delay))
    }

    fn writer_with(self: &Arc<World>, every: Duration, hook: Hook) -> Process {
        let (link, scratch) = (self.link(hook), tempfile::tempdir().expect("a directory"));
        let scheduler = Scheduler::new(Arc::new(Context {
            source: link.clone(),
            store: link.clone(),
            settings: Settings {
                every,
                keep: 1,
                given: Retention::of(every, 1),
                changes_every: Some(TICK_INTERVAL_MIN),
                compress: false,
                recipients: Vec::new(),
            },
            reporter: Reporter::new(link.clone()),
            ownership: Ownership::new(link.clone(), link.clone(), Retention::of(every, 1)),
            scratch: scratch.path().to_owned(),
            stop: crossbeam_channel::never(),
        }));
        Process {
            link,
            scheduler: Mutex::new(scheduler.expect("a VFS")),
            _scratch: scratch,
        }
    }

    fn paths(&self, part: &str) -> Vec<String> {
        lock(&self.objects)
            .keys()
            .filter(|it| it.contains(part))
            .cloned()
            .collect()
    }

    /// Restores a state, and compares every byte.
    fn restore(&self, history: History, end: Position) -> Result<()> {
        let fetched = replay(history, end, &[], &Default::default())?;
        let found = fetched
            .files
            .iter()
            .map(|(name, file)| (name.clone(), fs::read(file).expect("restored")));
        let state = lock(&self.states)[end.index as usize].clone();
        let wanted = state.iter().map(|(name, it)| {
            (
                name.to_vec(),
                file_pages(name, it).flatten().collect::<Vec<_>>().concat(),
            )
        });
        assert!(found.eq(wanted), "{end:?}");
        Ok(())
    }

    fn restore_latest(self: &Arc<World>, hook: Hook) -> Result<()> {
        let store: Arc<dyn Store> = self.link(hook);
        let history = History::read(&store, &store.backups()?)?;
        let end = history.latest()?.ok_or("there is no stream")?;
        assert_eq!(
            end.index as usize + 1,
            lock(&self.states).len(),
            "it is not the latest"
        );
        self.restore(history, end)
    }

    /// Restores the time of every tick in a listed period, and if the backup should be current, the latest state.
    pub(crate) fn check(self: &Arc<World>, is_current: bool) {
        let store: Arc<dyn Store> = self.link(healthy());
        let read = || History::read(&store, &store.backups().expect("listed")).expect("read");
        let periods = read().periods().expect("listed");
        for run in lineage::runs(&*store).expect("listed").own {
            for tick in run.ticks(&*store, 0..=LAST).expect("listed") {
                let time = tick.position.time;
                if periods
                    .iter()
                    .any(|it| (it.first.time..=it.last.time).contains(&time))
                {
                    let history = read();
                    let end = history.at(time).expect("covered");
                    assert!(end.time <= time);
                    self.restore(history, end).expect("restored");
                }
            }
        }
        if is_current {
            self.restore_latest(healthy()).expect("restored");
        }
    }
}

fn healthy() -> Hook {
    Box::new(|_, _, _| true)
}

impl Process {
    pub(crate) fn metrics(&self) -> dq_server::internals::metrics::BackupMetrics {
        lock(&self.link.progress).metrics
    }

    pub(crate) fn ticker(&self) -> Arc<Ticker> {
        lock(&self.scheduler).ticker.clone().expect("continuous")
    }

    /// Changes the term, as when a node is elected again or a client finds a new leader.
    pub(crate) fn begin_another_term(&self, is_node: bool) {
        self.link.is_node.store(is_node, SeqCst);
        self.link.term.fetch_add(1, SeqCst);
    }

    /// Does one round of what the three threads do, while the cluster writes.
    pub(crate) fn work(&self, world: &World) -> Result<()> {
        let ticker = self.ticker();
        let write = || self.link.term().map(|_| world.write());
        if ticker.position().is_none() {
            write();
            ticker.resume()?;
        }
        ticker.store()?;
        lock(&self.scheduler).back_up_if_due()?;
        write();
        ticker.flush();
        ticker.store()
    }
}

impl Link {
    fn request(&self, kind: &str, path: &str) -> Response<&Mutex<BTreeMap<String, Bytes>>> {
        let is_up = (self.hook)(
            self,
            self.requests.fetch_add(1, SeqCst),
            &format!("{kind} {path}"),
        );
        is_up
            .then_some(&self.world.objects)
            .ok_or(Unavailable("an outage".to_owned()))
    }
}

impl Store for Link {
    fn put(&self, path: &str, content: Bytes) -> Response<()> {
        lock(self.request("PUT", path)?).insert(path.to_owned(), content);
        Ok(())
    }

    fn get(&self, path: &str, _: u64) -> Response<Option<Bytes>> {
        Ok(lock(self.request("GET", path)?).get(path).cloned())
    }

    fn list(&self, directory: &str, names: Option<Range<&str>>) -> Response<Vec<Item>> {
        let (objects, prefix) = (
            lock(self.request("LIST", directory)?),
            format!("{directory}/"),
        );
        let items = objects.iter().filter_map(|(path, content)| {
            let rest = path.strip_prefix(prefix.trim_start_matches('/'))?;
            let name = rest.split('/').next()?.to_owned();
            let size = (name == rest).then_some(content.len() as u64);
            Some(Item { name, size })
        });
        let mut items: Vec<_> = items.collect();
        items.retain(|item| {
            names
                .as_ref()
                .is_none_or(|names| names.contains(&&*item.name))
        });
        items.dedup_by(|one, other| one.name == other.name);
        Ok(items)
    }

    fn delete(&self, path: &str) -> Response<()> {
        lock(self.request("DELETE", path)?).remove(path);
        Ok(())
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

impl Source for Link {
    fn term(&self) -> Option<u64> {
        (!self.is_deposed.load(SeqCst)).then(|| self.term.load(SeqCst))
    }

    fn is_one_cluster(&self) -> bool {
        self.is_node.load(SeqCst)
    }

    fn sample(&self) -> Result<Sample> {
        // So that each tick has a time of its own.
        std::thread::sleep(Duration::from_millis(1));
        let states = lock(&self.world.states);
        let index = states.len() - 1;
        Ok(Sample {
            term: self.term(),
            index: index as u64,
            versions: states[index].clone(),
            taken: Instant::now(),
        })
    }

    fn owner(&self) -> Result<Owner> {
        Ok(Owner::new(Some(self.world.cluster), Vec::new()))
    }

    fn others(&self) -> Result<Others> {
        Ok(lock(&self.world.others).clone())
    }

    fn records(&self, _: &str, _: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn leases(&self) -> Result<dq_client::Pool> {
        Err("this client may only read".into())
    }

    fn report(&self, progress: &Progress) {
        *lock(&self.progress) = progress.clone();
    }
}

/// What has become of a writer while a second one ran.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fate {
    Killed,
    /// It wakes up, and finds that it no longer leads.
    Deposed,
    /// It wakes up and goes on, like one of two `backup --follow`.
    Paused,
}

/// Interrupts a writer at each of its requests: on an empty store, and while it resumes, backs up and deletes.
fn interrupt_every_request(fate: Fate) {
    let seed: u64 = dq_blackbox::testutil::setting("DQ_SEED").unwrap_or(1);
    for rounds_before in [0, 2] {
        for at in 0.. {
            println!("DQ_SEED={seed}: {fate:?} at request {at}, after {rounds_before} rounds");
            let world = World::new(seed * 1000 + at as u64);
            let predecessor = world.writer_with(ALWAYS, healthy());
            (0..rounds_before)
                .try_for_each(|_| predecessor.work(&world))
                .expect("backed up");
            let every = *lock(&world.rng).pick(&[ALWAYS, DAILY]);
            let second = world.writer_with(every, healthy());
            let writer = world.writer_with(
                ALWAYS,
                Box::new(move |link, number, _| {
                    if number == at {
                        link.is_deposed.store(fate != Fate::Paused, SeqCst);
                        second.work(&link.world).expect("backed up");
                    }
                    number < at || fate != Fate::Killed
                }),
            );
            let worked = writer.work(&world);
            if writer.link.requests.load(SeqCst) <= at {
                assert!(worked.is_ok() && at > 20, "{worked:?}");
                break;
            }
            let backups = world.paths(".complete");
            if fate == Fate::Paused {
                // Whatever the two have left, the next writer goes on.
                world.writer().work(&world).expect("backed up");
            }
            assert!(!backups.is_empty());
            world.check(true);
        }
    }
}

#[test]
fn writer_may_be_killed_at_every_request() {
    interrupt_every_request(Fate::Killed);
}

#[test]
fn writer_may_be_deposed_at_every_request() {
    interrupt_every_request(Fate::Deposed);
}

#[test]
fn writer_may_be_paused_at_every_request() {
    interrupt_every_request(Fate::Paused);
}

#[test]
fn new_writers_upload_only_changes_and_leave_no_gap() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    for _ in 0..10 {
        let is_allowed = |_: &Link, _, it: &str| !it.starts_with("PUT") || it.contains("changes/");
        let writer = world.writer_with(DAILY, Box::new(is_allowed));
        writer.work(&world).expect("resumed");
        assert!(
            lock(&writer.link.progress)
                .metrics
                .restorable_until
                .is_some()
        );
    }
    let store: Arc<dyn Store> = world.link(healthy());
    let history = History::read(&store, &store.backups().expect("listed")).expect("read");
    assert_eq!(history.periods().expect("listed").len(), 1);
    world.check(true);
}

#[test]
fn latest_is_found_whichever_of_two_writers_stored_it() {
    let world = World::new(1);
    let [first, second] = [world.writer(), world.writer()];
    first
        .work(&world)
        .and(second.work(&world))
        .expect("backed up");
    world.write();
    assert!(first.ticker().flush() && first.ticker().store().is_ok());
    world.check(true);
}

#[test]
fn next_writer_makes_up_for_any_lost_or_damaged_object() {
    for damage in ["lost", "cut", "zeroed"] {
        for index in 0.. {
            let world = World::new(1);
            (0..2)
                .try_for_each(|_| world.writer().work(&world))
                .expect("backed up");
            let Some(path) = world.paths("").into_iter().nth(index) else {
                break;
            };
            println!("{path}: {damage}");
            let content = lock(&world.objects).remove(&path).expect("listed");
            if damage != "lost" {
                let mut left = content[..content.len() / 2].to_vec();
                if damage == "zeroed" {
                    left.resize(content.len(), 0);
                }
                lock(&world.objects).insert(path.clone(), left.into());
            }
            // Only the operator knows whose store it is.
            if path == "dq-cluster" && damage != "lost" {
                let before = lock(&world.objects).clone();
                let error = world
                    .writer_with(ALWAYS, healthy())
                    .work(&world)
                    .expect_err("refused");
                dq_blackbox::assert_contains!(error.to_string(), "line 1 of memory/dq-cluster");
                assert!(*lock(&world.objects) == before);
                lock(&world.objects).remove(&path);
            }
            world.writer().work(&world).expect("backed up");
            world.restore_latest(healthy()).expect("restored");
        }
    }
}

#[test]
fn latest_fails_while_a_new_stream_lacks_its_full_backup() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    // The log index goes back, and the store is handed over.
    lock(&world.objects).remove("dq-cluster");
    lock(&world.states).truncate(1);
    let writer = world.writer_with(DAILY, Box::new(|_, _, it| !it.starts_with("PUT 2")));
    writer.work(&world).expect_err("refused");
    assert_eq!(lock(&writer.link.progress).metrics.restorable_until, None);
    let error = world
        .restore_latest(healthy())
        .expect_err("old")
        .to_string();
    dq_blackbox::assert_contains!(error, "lacks the full backup", "nearest restorable time");
}

#[test]
fn writer_whose_log_has_gone_back_neither_writes_nor_deletes() {
    let world = World::new(1);
    (0..3)
        .try_for_each(|_| world.writer_with(ALWAYS, healthy()).work(&world))
        .expect("backed up");
    lock(&world.states).truncate(1);
    let before = lock(&world.objects).clone();
    let writer = world.writer_with(ALWAYS, healthy());
    // The log grows past the stored index meanwhile.
    for _ in 0..10 {
        let error = writer.work(&world).expect_err("refused");
        dq_blackbox::assert_contains!(error.to_string(), "has gone back");
        let scheduler = lock(&writer.scheduler);
        scheduler.context.reporter.changes_failed(&*error);
        scheduler.upkeep().expect_err("refused");
    }
    assert!(*lock(&world.objects) == before);

    // The handover outlasts a writer that ends before its first tick.
    lock(&world.states).truncate(1);
    lock(&world.objects).remove("dq-cluster");
    writer.ticker().resume().expect("claimed");
    world.writer().work(&world).expect("backed up");
    world.restore_latest(healthy()).expect("restored");
}

#[test]
fn waiting_ticks_are_stored_after_an_outage_unless_the_store_has_another_owner() {
    for is_taken_over in [false, true] {
        let (world, is_up) = (World::new(1), Arc::new(AtomicBool::new(true)));
        let works = is_up.clone();
        let writer = world.writer_with(DAILY, Box::new(move |_, _, _| works.load(SeqCst)));
        writer.work(&world).expect("backed up");
        is_up.store(false, SeqCst);
        world.write();
        writer.ticker().flush();
        writer.ticker().store().expect_err("an outage");
        if is_taken_over {
            let successor = Owner::new(Some(ClusterId::new([2 << 16, 3])), Vec::new());
            successor.write(&*world.link(healthy())).expect("written");
        }
        is_up.store(true, SeqCst);
        let before = world.paths("");
        assert_eq!(writer.ticker().store().is_err(), is_taken_over);
        assert_eq!(world.paths("") == before, is_taken_over);
        assert_eq!(writer.work(&world).is_err(), is_taken_over);
    }
}

#[test]
fn time_that_two_streams_cover_is_restored_from_the_later_one() {
    let world = World::new(1);
    let [replaced, successor] = [(); 2].map(|()| world.writer());
    replaced.work(&world).expect("backed up");
    // Without a hash list, the next writer begins a new stream.
    lock(&world.objects).retain(|it, _| !it.starts_with("hashes/"));
    successor.work(&world).expect("backed up");
    let tick = |writer: &Process| {
        std::thread::sleep(Duration::from_millis(3));
        assert!(writer.ticker().flush());
        writer.ticker().store().expect("stored");
        writer.ticker().position().expect("a run")
    };
    let [expected, ..] = [&successor, &replaced, &successor].map(tick);
    let store: Arc<dyn Store> = world.link(healthy());
    let history = History::read(&store, &store.backups().expect("listed")).expect("read");
    assert_eq!(history.at(expected.time.next()).expect("covered"), expected);
}

#[test]
fn refusal_that_an_earlier_release_left_in_the_store_is_dropped() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    let owner = lock(&world.objects)["dq-cluster"].clone();
    let marked = [&owner[..], b"refused\n"].concat();
    lock(&world.objects).insert("dq-cluster".to_owned(), marked.into());
    world.writer().work(&world).expect("backed up");
    assert_eq!(lock(&world.objects)["dq-cluster"], owner);
}

#[test]
fn writer_is_refused_if_its_log_goes_back_within_a_term() {
    let world = World::new(1);
    let writer = world.writer();
    (0..3)
        .try_for_each(|_| writer.work(&world))
        .expect("backed up");
    // A snapshot with the machine's memory is resumed, and the jump of the clock ends the run.
    lock(&world.states).truncate(1);
    writer.ticker().end_run();
    let before = world.paths("");
    let error = writer.work(&world).expect_err("refused");
    dq_blackbox::assert_contains!(error.to_string(), "has gone back");
    assert_eq!(world.paths(""), before);
}

#[test]
fn unreadable_manifest_neither_stops_full_backups_nor_admits_an_old_log() {
    let world = World::new(1);
    world.write();
    let back_up = |hook: Hook| {
        let writer = world.writer_with(ALWAYS, hook);
        let mut scheduler = lock(&writer.scheduler);
        scheduler.ticker = None;
        scheduler.back_up_if_due()
    };
    let refuse = |index: usize| -> Hook {
        let read = format!("GET {}", world.paths(".complete")[index]);
        Box::new(move |_, _, request| request != read.as_str())
    };
    back_up(healthy()).expect("backed up");
    back_up(refuse(0)).expect("backed up");
    assert_eq!(world.paths(".complete").len(), 2);

    lock(&world.states).truncate(1);
    let error = back_up(refuse(1)).expect_err("refused");
    dq_blackbox::assert_contains!(error.to_string(), "has gone back");
}

#[test]
fn longest_retention_and_any_key_of_a_member_apply() {
    let world = World::new(1);
    let writer = world.writer_with(ALWAYS, healthy());
    let mut other = BackupSettings::default();
    (other.keep, other.every_ms) = (1, DAILY.as_millis() as u64);
    for (settings, kept) in [(Some(other.clone()), 4), (None, 8)] {
        lock(&world.others).0.insert(2, settings);
        (0..4)
            .try_for_each(|_| writer.work(&world))
            .expect("backed up");
        assert_eq!(world.paths(".complete").len(), kept);
    }
    other.recipients.push("age1key".to_owned());
    lock(&world.others).0.insert(2, Some(other));
    let before = world.paths("");
    lock(&writer.scheduler).review_members();
    assert!(writer.work(&world).is_err() && !writer.ticker().flush());
    assert_eq!(world.paths(""), before);
}

#[test]
fn large_backup_is_read_again_by_its_age_and_not_by_each_writer() {
    for damaged in ["/large", "/000000000002-"] {
        let world = World::new(1);
        let pages = scrub::CHEAP_BYTES as u32 / dq_vfs::PAGE_SIZE as u32;
        lock(&world.states)[0].insert("large".into(), Version::empty(1).successor(2, &[], pages));
        world.writer().work(&world).expect("backed up");
        let frugal = world.writer_with(DAILY, Box::new(|_, _, it| !it.ends_with("/large")));
        frugal.work(&world).expect("resumed");
        let writer = world.writer();
        writer.work(&world).expect("resumed");
        let path = world.paths(damaged).remove(0);
        lock(&world.objects)
            .entry(path)
            .and_modify(|it| *it = vec![1; it.len()].into());
        {
            let scheduler = &mut *lock(&writer.scheduler);
            let entry = scheduler.newest().expect("listed").expect("a backup");
            let (end, later) = (
                scheduler.context.reporter.last_stored(),
                SystemTime::now() + scrub::INTERVAL,
            );
            assert!(
                !scheduler
                    .scrub
                    .is_intact(&scheduler.context, entry, end, later)
                    .expect("read")
            );
        }
        assert_eq!(lock(&writer.link.progress).metrics.restorable_until, None);
        writer.work(&world).expect("backed up");
        world.restore_latest(healthy()).expect("restored");
    }
}

#[test]
fn failed_request_is_never_taken_for_damage() {
    for at in 0..60 {
        let world = World::new(1);
        (0..2)
            .try_for_each(|_| world.writer().work(&world))
            .expect("backed up");
        if let Err(error) = world.restore_latest(Box::new(move |_, number, _| number != at)) {
            let error = error.to_string();
            assert!(
                error.contains("an outage") && !error.contains("nearest"),
                "{error}"
            );
        }
        let writer = world.writer_with(DAILY, Box::new(move |_, number, _| number != at));
        writer
            .work(&world)
            .or_else(|_| writer.work(&world))
            .expect("resumed");
        assert_eq!(world.paths(".complete").len(), 1, "{at}");
    }
}

#[test]
fn many_changes_bring_the_full_backup_forward() {
    let world = World::new(1);
    let writer = world.writer();
    (0..2)
        .try_for_each(|_| writer.work(&world))
        .expect("backed up");
    lock(&writer.scheduler)
        .verified
        .as_mut()
        .expect("verified")
        .bytes = scheduler::REPLAY_BYTES_MIN;
    (0..2)
        .try_for_each(|_| writer.work(&world))
        .expect("backed up");
    assert_eq!(world.paths(".complete").len(), 2);
}

#[test]
fn expired_backups_are_deleted_from_a_full_store() {
    let world = World::new(1);
    (0..3)
        .try_for_each(|_| world.writer_with(ALWAYS, healthy()).work(&world))
        .expect("backed up");
    let (backups, ticks) = (world.paths(".complete"), world.paths("changes/"));
    let writer = world.writer_with(ALWAYS, Box::new(|_, _, it| !it.starts_with("PUT")));
    let error = writer.work(&world).expect_err("full");
    let scheduler = lock(&writer.scheduler);
    scheduler.context.reporter.changes_failed(&*error);
    scheduler.upkeep().expect("deleted");
    assert_eq!(world.paths(".complete"), backups[2..]);
    assert!(world.paths("changes/").len() < ticks.len());
    world.check(false);
}

#[test]
fn backup_that_lost_files_does_not_replace_an_intact_one() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    let intact = world.paths(".complete");
    let writer = world.writer_with(
        ALWAYS,
        Box::new(|link, _, request| {
            if let Some(marker) = request
                .strip_prefix("PUT ")
                .filter(|it| it.ends_with(".complete"))
            {
                lock(&link.world.objects).remove(&marker.replace(".complete", "/idle"));
            }
            true
        }),
    );
    assert!(
        writer
            .work(&world)
            .expect_err("incomplete")
            .to_string()
            .contains("lost files")
    );
    assert_eq!(world.paths(".complete"), intact);
}

#[test]
fn restore_says_how_to_replace_a_damaged_full_backup() {
    let world = World::new(1);
    let writer = world.writer();
    writer.work(&world).expect("backed up");
    let path = world.paths("/idle").remove(0);
    let size = lock(&world.objects)[&path].len();
    lock(&world.objects).insert(path.clone(), vec![1; size].into());
    let error = world.restore_latest(healthy()).expect_err("damaged");
    let directory = path.trim_end_matches("idle");
    dq_blackbox::assert_contains!(error.to_string(), &directory.replace('/', " away"));
    lock(&world.objects).retain(|it, _| !it.starts_with(directory));
    writer.work(&world).expect("backed up");
    world.restore_latest(healthy()).expect("restored");
}

#[test]
fn outage_does_not_hide_the_last_good_backup() {
    let world = World::new(1);
    let writer = world.writer_with(DAILY, Box::new(|_, number, _| number < 1000));
    writer.work(&world).expect("backed up");
    writer.link.requests.store(1000, SeqCst);
    lock(&writer.scheduler).newest().expect_err("an outage");
    assert!(lock(&writer.link.progress).metrics.last_good.is_some());
}

#[test]
fn period_is_not_joined_across_another_stream() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    // Without a hash list, the next writer begins a new stream.
    let first = lock(&world.objects).clone();
    lock(&world.objects).retain(|it, _| !it.starts_with("hashes/"));
    world.writer().work(&world).expect("backed up");
    // The third does not see it, just as it skips a stream of format 1.
    let second = std::mem::replace(&mut *lock(&world.objects), first);
    world.writer().work(&world).expect("resumed");
    lock(&world.objects).extend(second);
    let store: Arc<dyn Store> = world.link(healthy());
    let history = History::read(&store, &store.backups().expect("listed")).expect("read");
    let periods = history.periods().expect("listed");
    assert_eq!(periods.len(), 3);
    assert!(periods.is_sorted_by_key(|it| it.first.index));
}

#[test]
fn writer_without_recipients_leaves_an_encrypted_store_alone() {
    let world = World::new(1);
    world.writer().work(&world).expect("backed up");
    let path = world.paths(".complete").remove(0);
    let mut manifest = Manifest::decode(&lock(&world.objects)[&path]).expect("valid");
    manifest.packing.recipients.push("age1key".to_owned());
    lock(&world.objects).insert(path, manifest.encode().expect("encoded").into());
    let (before, writer) = (world.paths(""), world.writer());
    let continuous = writer.work(&world).expect_err("refused");
    lock(&writer.scheduler).ticker = None;
    let full = lock(&writer.scheduler)
        .back_up_if_due()
        .expect_err("refused");
    for error in [continuous, full] {
        dq_blackbox::assert_contains!(error.to_string(), "encrypted to age1key");
    }
    assert_eq!(world.paths(""), before);
}

#[test]
fn schedule_survives_a_panic() {
    let world = World::new(1);
    // Adding this interval to a time overflows, once there is a backup.
    let writer = world.writer_with(Duration::MAX, healthy());
    writer.work(&world).expect("backed up");
    assert_eq!(lock(&writer.scheduler).attempt(), Duration::from_secs(1));
    assert_eq!(lock(&writer.link.progress).metrics.failures, 1);
}
