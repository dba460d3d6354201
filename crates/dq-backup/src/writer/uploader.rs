//! The queue of ticks and hash lists, which are stored in order. A retry sends the same bytes under the same name, so it
//! does not matter whether a failed request took effect.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dq_os::disk::Space;
use dq_os::spill::{Home, Spill};
use dq_os::{lock, memory};

use super::Context;
use crate::archive::runs::hash_lists;
use crate::format::object::{Builder, Object, Room};
use crate::format::position::Position;
use crate::store::{FREE_MIN, Store};
use crate::unavailable::{Response, Unavailable};

/// The most bytes of ticks that may wait.
const QUEUE_MAX: usize = 256 << 20;

/// What a waiting object costs besides its content, in bytes.
const OVERHEAD: usize = 256;

/// After a failure, or a pause of this length, a restored cluster may have taken the store over.
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Kind {
    /// Says whose the run is, under this path.
    Record(String),
    Tick,
    HashList,
}

/// What is not stored yet. The ticks of an ended run stay, since they extend what can be restored.
pub(super) struct Queue {
    /// What the waiting ticks may take together. Hash lists grow with the data, and do not count.
    pub(super) capacity: Room,
    spill: Mutex<Spill>,
    /// What that leaves free on the node's disk while the store works.
    free_min: u64,
    /// A spill file has lost data, and nothing has been stored since. Another file would probably lose it again.
    avoids_files: AtomicBool,
    waiting: Mutex<Waiting>,
    changed: Condvar,
    /// Held by the thread that is storing the first object. It has the time at which the last upload began, unless that failed.
    turn: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Waiting {
    objects: VecDeque<(Kind, Position, Arc<Object>)>,
    /// The size of the ticks among them, and the part of it that is in memory.
    bytes: usize,
    memory: usize,
    /// How long the last upload took that has succeeded.
    upload_time: Duration,
    /// Why the first one must not be stored, and hence none after it.
    obstacle: Option<Unavailable>,
}

impl Queue {
    /// Creates a queue that spills to `scratch` if it can.
    pub(super) fn new(scratch: &Path) -> Queue {
        // Only a leader takes ticks, so it receives no entries meanwhile.
        let share = memory::for_bulk_work();
        // This much is otherwise left to the kernel's cache.
        let quarter = memory::allowed(Path::new("/")).map_or(usize::MAX, |all| (all / 4) as usize);
        // On a small volume, the usual reserve would leave no room at all.
        let size = Space::at(scratch).map_or(u64::MAX, |it| it.size);
        let free_min = FREE_MIN.min(size / 4);
        let home = Home {
            directory: scratch.to_owned(),
            free_min,
            is_first: true,
        };
        Queue {
            free_min,
            capacity: Room {
                total: QUEUE_MAX,
                memory: share,
                memory_max: share.max(quarter),
            },
            spill: Mutex::new(Spill::new("dq-ticks", Some(home))),
            avoids_files: AtomicBool::default(),
            waiting: Mutex::default(),
            changed: Condvar::new(),
            turn: Mutex::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        lock(&self.waiting).objects.len()
    }

    /// Returns the shortest time between two ticks at which the store catches up. An outage does not lengthen it, so the times
    /// within one stay restorable.
    pub(super) fn pace(&self) -> Duration {
        let waiting = lock(&self.waiting);
        match waiting.objects.len() {
            0 | 1 => Duration::ZERO,
            _ => 2 * waiting.upload_time,
        }
    }

    /// Returns what the next tick may take.
    pub(super) fn room(&self) -> Room {
        let (all, waiting) = (self.capacity, lock(&self.waiting));
        Room {
            total: all.total.saturating_sub(waiting.bytes + OVERHEAD),
            memory: all.memory.saturating_sub(waiting.memory + OVERHEAD),
            memory_max: all.memory_max.saturating_sub(waiting.memory + OVERHEAD),
        }
    }

    /// Returns the builder of the next tick.
    pub(super) fn builder(&self) -> Builder<'_> {
        let room = self.room();
        let mut spill = lock(&self.spill);
        // A directory that was full may have room again.
        if spill.file_size().is_none() {
            spill.release();
        }
        Builder::new(
            room,
            (!self.avoids_files.load(Relaxed)).then_some(&self.spill),
        )
    }

    /// Returns whether a hash list is waiting.
    pub(super) fn has_list(&self) -> bool {
        let waiting = lock(&self.waiting);
        (waiting.objects.iter()).any(|(kind, ..)| *kind == Kind::HashList)
    }

    pub(super) fn push(&self, kind: Kind, position: Position, object: Object) {
        let (mut waiting, (bytes, memory)) = (lock(&self.waiting), cost(&kind, &object));
        waiting.bytes += bytes;
        waiting.memory += memory;
        waiting.objects.push_back((kind, position, object.into()));
        self.changed.notify_all();
    }

    /// Returns whether the first object can never be stored.
    pub(super) fn is_stuck(&self) -> bool {
        lock(&self.waiting).obstacle.is_some()
    }

    /// Empties the queue if it is stuck. Returns the position of what was first, and why that was not stored.
    pub(super) fn discard_if_stuck(&self) -> Option<(Position, Unavailable)> {
        let mut waiting = lock(&self.waiting);
        let why = waiting.obstacle.take()?;
        let lost = std::mem::take(&mut *waiting).objects;
        self.changed.notify_all();
        drop(waiting);
        lock(&self.spill).release();
        lost.front().map(|(_, position, _)| (*position, why))
    }

    /// Waits while the number of objects meets a condition. Returns the position of the first, if there is one.
    pub(super) fn wait_while(
        &self,
        condition: fn(usize) -> bool,
        timeout: Duration,
    ) -> Option<Position> {
        let holds = |waiting: &mut Waiting| condition(waiting.objects.len());
        let waited = (self.changed).wait_timeout_while(lock(&self.waiting), timeout, holds);
        let (waiting, _) = waited.unwrap_or_else(PoisonError::into_inner);
        waiting.objects.front().map(|(_, position, _)| *position)
    }

    /// Stores everything that is waiting now.
    pub(super) fn store(&self, context: &Context) -> Response<()> {
        let store = &*context.store;
        for _ in 0..self.len() {
            let mut last_upload = lock(&self.turn);
            let waiting = lock(&self.waiting);
            waiting.obstacle.clone().map_or(Ok(()), Err)?;
            let Some((kind, position, object)) = waiting.objects.front().cloned() else {
                break;
            };
            drop(waiting);
            let path = match &kind {
                Kind::Record(path) => path.clone(),
                Kind::Tick => position.path(),
                Kind::HashList => position.path_of_hashes(),
            };
            let (began, previous) = (Instant::now(), last_upload.take());
            let stored = match previous {
                Some(at) if began - at < PAUSE_MAX => Ok(()),
                _ => self.check_owner(context),
            };
            let stored = stored.and_then(|()| self.put(store, &path, &object));
            // A file is only there for a moment if the store works. Otherwise it must not take a small disk from the node.
            lock(&self.spill).keep_free(stored.as_ref().map_or(FREE_MIN, |()| self.free_min));
            stored?;
            *last_upload = Some(began);
            if kind == Kind::HashList
                && let Err(error) = delete_old_lists(store, position)
            {
                log::warn!("cannot delete old hash lists: {error}");
            }
            if !matches!(kind, Kind::Record(_)) {
                context.reporter.stored(position);
            }
            self.avoids_files.store(false, Relaxed);
            let (mut waiting, (bytes, memory)) = (lock(&self.waiting), cost(&kind, &object));
            waiting.bytes -= bytes;
            waiting.memory -= memory;
            waiting.upload_time = began.elapsed();
            waiting.objects.pop_front();
            let is_empty = waiting.objects.is_empty();
            self.changed.notify_all();
            drop(waiting);
            if is_empty {
                lock(&self.spill).release();
            }
        }
        Ok(())
    }

    /// Gives up the waiting objects if the store has another owner, whose history they would overlap.
    fn check_owner(&self, context: &Context) -> Response<()> {
        if !context.ownership.is_lost()? {
            return Ok(());
        }
        let why = Unavailable("another cluster has taken the location over".to_owned());
        Err(lock(&self.waiting).obstacle.insert(why).clone())
    }

    /// Stores the first object, or finds that it is damaged.
    fn put(&self, store: &dyn Store, path: &str, object: &Object) -> Response<()> {
        let damage = OnceCell::new();
        let stored = store.put_from(path, object.size as u64, &|range| {
            let part = object.read(range.start as usize..range.end as usize);
            part.map_err(|error| {
                let why = format!("cannot read the file of waiting changes in {error}");
                self.avoids_files.store(true, Relaxed);
                damage.get_or_init(|| Unavailable(why)).clone()
            })
        });
        stored.inspect_err(|_| lock(&self.waiting).obstacle = damage.into_inner())
    }
}

/// Returns how much of the queue's capacity an object takes, in all and in memory.
fn cost(kind: &Kind, object: &Object) -> (usize, usize) {
    match kind {
        Kind::Tick => (object.size + OVERHEAD, object.memory + OVERHEAD),
        Kind::Record(_) | Kind::HashList => (0, 0),
    }
}

/// Keeps one older list, since a successor may have continued from before the newest.
fn delete_old_lists(store: &dyn Store, newest: Position) -> Response<()> {
    let mut lists = hash_lists(store)?;
    lists.retain(|list| list.position < newest);
    lists.pop();
    lists
        .iter()
        .try_for_each(|list| store.delete(&list.position.path_of_hashes()))
}
