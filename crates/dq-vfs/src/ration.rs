//! Bounds the memory that the values of running statements take together.
//!
//! Each statement may allocate [`FREE_BYTES`] of large values, and more while all together stay below the bound. Beyond both,
//! it waits for one of [`PLACES`], which it keeps to its end. The decision is made at the allocation: when a statement
//! begins, its size is unknown. Writers have places of their own, since all writers of their database wait for them.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

/// Large values that a statement may allocate in any case, bytes.
const FREE_BYTES: usize = 4 << 20;

/// Number of readers, and of writers, that may exceed the bound at the same time.
const PLACES: usize = 2;

/// Time between two attempts of a waiting thread. It holds no lock that the event loop could wait for.
const RETRY: Duration = Duration::from_millis(20);

/// The places that are taken in the whole process: those of readers, and those of writers.
static TAKEN: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Unlimited) };
}

#[derive(Clone, Copy)]
enum State {
    Unlimited,
    Limited { ration: Ration, allocated: usize },
    Placed,
}

/// The terms on which a statement gets memory for large values.
#[derive(Clone, Copy, Debug)]
pub struct Ration {
    /// The bound on the large values of the whole process, bytes.
    pub bytes_max: usize,
    /// The statement's connection holds a write lock.
    pub is_writer: bool,
}

/// The right to exceed the bound. The next statement gets it when this is dropped.
#[derive(Debug)]
pub struct Place(&'static AtomicUsize);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Ration {
    /// Runs statements on these terms. Returns the place that they have taken, to be kept as long as their result.
    pub fn apply<T>(self, statements: impl FnOnce() -> T) -> (T, Option<Place>) {
        STATE.set(State::Limited {
            ration: self,
            allocated: 0,
        });
        let applied = Applied(self);
        (statements(), applied.end())
    }

    fn taken(self) -> &'static AtomicUsize {
        &TAKEN[usize::from(self.is_writer)]
    }
}

/// The ration of this thread. A panic ends it too, since other nodes of the process need its place.
struct Applied(Ration);

impl Applied {
    fn end(&self) -> Option<Place> {
        let is_placed = matches!(STATE.replace(State::Unlimited), State::Placed);
        is_placed.then(|| Place(self.0.taken()))
    }
}

impl Drop for Applied {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns when this thread may allocate `bytes` beside those that are `in_use`, or the allocation is refused anyway.
pub(crate) fn wait(bytes: usize, in_use: impl Fn() -> usize, is_refused: impl Fn() -> bool) {
    let State::Limited { ration, allocated } = STATE.get() else {
        return;
    };
    let allocated = allocated.saturating_add(bytes);
    STATE.set(State::Limited { ration, allocated });
    let one_more = |taken| (taken < PLACES).then_some(taken + 1);
    while allocated > FREE_BYTES && in_use() + bytes > ration.bytes_max && !is_refused() {
        let taken = ration.taken();
        if (taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more)).is_ok() {
            return STATE.set(State::Placed);
        }
        thread::sleep(RETRY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: usize = 100 << 20;

    /// Allocates, and returns whether that had to wait, and the place.
    fn allocate(is_writer: bool, sizes: &[usize], in_use: usize) -> (bool, Option<Place>) {
        let ration = Ration {
            bytes_max: BOUND,
            is_writer,
        };
        let has_waited = |&bytes: &usize| {
            let looks = Cell::new(0);
            wait(bytes, || in_use, || looks.replace(looks.get() + 1) == 1);
            looks.get() == 2
        };
        ration.apply(|| sizes.iter().any(has_waited))
    }

    #[test]
    fn above_the_bound_large_statements_wait_for_a_place() {
        let large = [FREE_BYTES, 1];
        let waits = |is_writer, sizes: &[usize], in_use| allocate(is_writer, sizes, in_use).0;
        assert!(matches!(allocate(false, &large, BOUND - 1), (false, None)));
        let place = |_| allocate(false, &[BOUND, BOUND], 1).1.expect("a place");
        let mut places: Vec<Place> = (0..PLACES).map(place).collect();

        assert!(waits(false, &large, BOUND));
        assert!(!waits(false, &large, BOUND - 1), "there is room");
        assert!(!waits(false, &[FREE_BYTES], BOUND), "it is small");
        assert!(!waits(true, &large, BOUND), "writers have their own places");
        wait(BOUND, || BOUND, || panic!("this thread has no ration now"));
        places.pop();
        assert!(!waits(false, &large, BOUND));
    }
}
