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

/// The most memory that waiting ticks may use, in bytes.
pub(super) const QUEUE_MAX: usize = 256 << 20;

/// What a waiting object costs besides its content, in bytes.
const OVERHEAD: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Tick,
    HashList,
}

/// What is not stored yet. The ticks of an ended run stay, since they extend what can be restored.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
    /// Held by the thread that is storing the first object.
    turn: Mutex<()>,
}

#[derive(Default)]
struct Waiting {
    objects: VecDeque<(Kind, Position, Bytes)>,
    bytes: usize,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        lock(&self.waiting).objects.len()
    }

    /// Returns the size of the largest tick that fits.
    pub(super) fn room(&self) -> usize {
        QUEUE_MAX.saturating_sub(lock(&self.waiting).bytes + OVERHEAD)
    }

    pub(super) fn push(&self, kind: Kind, position: Position, object: Bytes) {
        let mut waiting = lock(&self.waiting);
        waiting.bytes += object.len() + OVERHEAD;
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
            let size = object.len();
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
            waiting.bytes -= size + OVERHEAD;
            waiting.objects.pop_front();
            self.changed.notify_all();
        }
        Ok(())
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
