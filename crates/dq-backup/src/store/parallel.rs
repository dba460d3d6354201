//! Sends many requests to a store at once.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::{iter, thread};

use crate::unavailable::Response;

const REQUESTS_MAX: usize = 32;

/// The limits of a batch, whose responses are in memory together.
const BATCH_ITEMS: usize = 1024;
const BATCH_BYTES: u64 = 16 << 20;

/// Returns the response for each item, in order, up to and including the first failure.
pub(crate) fn in_parallel<I: Sync, T: Send + Sync>(
    mut items: &[I],
    size: impl Fn(&I) -> u64,
    request: impl Fn(&I) -> Response<T> + Sync,
) -> impl Iterator<Item = Response<T>> {
    let batches = iter::from_fn(move || {
        let mut bytes = 0u64;
        let fitting = items.iter().take(BATCH_ITEMS).take_while(|item| {
            bytes = bytes.saturating_add(size(item));
            bytes <= BATCH_BYTES
        });
        let mut responses = batch(items.split_off(..fitting.count().max(1))?, &request);
        if let Some(failure) = responses.iter().position(Result::is_err) {
            responses.truncate(failure + 1);
            items = &[];
        }
        Some(responses)
    });
    batches.flatten()
}

fn batch<I: Sync, T: Send + Sync>(
    items: &[I],
    request: &(impl Fn(&I) -> Response<T> + Sync),
) -> Vec<Response<T>> {
    let slots: Vec<_> = items.iter().map(|item| (item, OnceLock::new())).collect();
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some((item, slot)) = slots.get(next.fetch_add(1, Relaxed)) {
            if slot.get_or_init(|| request(item)).is_err() {
                next.store(slots.len(), Relaxed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..items.len().min(REQUESTS_MAX) {
            // Fewer threads only take longer.
            let _ = thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    slots
        .into_iter()
        .map_while(|(_, slot)| slot.into_inner())
        .collect()
}
