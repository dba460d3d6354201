//! The queue of ticks and hash lists, which are stored in order. A retry sends the same bytes under the same name, so it
//! does not matter whether a failed request took effect.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::Position;
use super::runs::hash_lists;
use crate::lock;
use crate::scheduled::Context;
use crate::store::{Response, Store};

/// The most memory that waiting ticks may use on any machine, in bytes.
const QUEUE_MAX: usize = 256 << 20;

/// What a waiting object costs besides its content, in bytes.
const OVERHEAD: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Tick,
    HashList,
}

/// What is not stored yet. The ticks of an ended run stay, since they extend what can be restored.
pub(super) struct Queue {
    /// The most memory that waiting ticks may use, in bytes. Hash lists grow with the data, and do not count.
    pub(super) capacity: usize,
    waiting: Mutex<Waiting>,
    changed: Condvar,
    /// Held by the thread that is storing the first object.
    turn: Mutex<()>,
}

#[derive(Default)]
struct Waiting {
    objects: VecDeque<(Kind, Position, Bytes)>,
    /// The memory of the ticks among them.
    bytes: usize,
}

impl Default for Queue {
    fn default() -> Queue {
        Queue {
            // Only a leader takes ticks, so it receives no entries meanwhile.
            capacity: QUEUE_MAX.min(dq_client::memory::for_bulk_work()),
            waiting: Mutex::default(),
            changed: Condvar::new(),
            turn: Mutex::default(),
        }
    }
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        lock(&self.waiting).objects.len()
    }

    /// Returns the size of the largest tick that fits.
    pub(super) fn room(&self) -> usize {
        self.capacity
            .saturating_sub(lock(&self.waiting).bytes + OVERHEAD)
    }

    /// Returns whether a hash list is waiting.
    pub(super) fn has_list(&self) -> bool {
        let waiting = lock(&self.waiting);
        (waiting.objects.iter()).any(|(kind, ..)| *kind == Kind::HashList)
    }

    pub(super) fn push(&self, kind: Kind, position: Position, object: Bytes) {
        let mut waiting = lock(&self.waiting);
        waiting.bytes += cost(kind, &object);
        waiting.objects.push_back((kind, position, object));
        self.changed.notify_all();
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
            let _turn = lock(&self.turn);
            let Some((kind, position, object)) = lock(&self.waiting).objects.front().cloned()
            else {
                break;
            };
            let cost = cost(kind, &object);
            match kind {
                Kind::Tick => store.put(&position.path(), object)?,
                Kind::HashList => {
                    store.put(&position.path_of_hashes(), object)?;
                    if let Err(error) = delete_old_lists(store, position) {
                        log::warn!("cannot delete old hash lists: {error}");
                    }
                }
            }
            context.reporter.stored(position);
            let mut waiting = lock(&self.waiting);
            waiting.bytes -= cost;
            waiting.objects.pop_front();
            self.changed.notify_all();
        }
        Ok(())
    }
}

/// Returns how much of the queue's capacity an object takes.
fn cost(kind: Kind, object: &Bytes) -> usize {
    match kind {
        Kind::Tick => object.len() + OVERHEAD,
        Kind::HashList => 0,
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
