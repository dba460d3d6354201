//! Turns for the threads of many long statements, so that no more of them compete than there are processors.
//!
//! A low priority is not enough. A thread that loses its processor within `malloc` or `mmap` holds a lock of the whole
//! process, until all other low threads have had their share. One that waits for its turn holds none.
//!
//! A turn is a span of time that is booked in advance and never given back. So a statement that blocks, or is in a step that
//! takes hours, delays no other one.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const TURN: Duration = Duration::from_millis(10);

/// Time between two looks at interrupts while a thread waits.
const LOOK: Duration = Duration::from_millis(50);

/// For each processor, the end of its last turn.
static BOOKED: LazyLock<Mutex<Vec<Instant>>> = LazyLock::new(|| {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    Mutex::new(vec![Instant::now(); processors])
});

thread_local! {
    static HERE: Turns = Turns(Arc::default());
    /// The end of this thread's turn.
    static UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes the statements of a thread take turns with those of other such threads.
#[derive(Clone, Debug)]
pub struct Turns(Arc<AtomicBool>);

impl Turns {
    /// Returns the handle of the calling thread.
    pub fn of_this_thread() -> Turns {
        HERE.with(Turns::clone)
    }

    /// Lets the thread take turns from now until it ends.
    pub fn begin(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns when it is this thread's turn, or its statement is interrupted; at once if it takes no turns.
pub(crate) fn wait(is_interrupted: impl Fn() -> bool) {
    if HERE.try_with(|turns| turns.0.load(Ordering::Relaxed)) != Ok(true) {
        return;
    }
    let now = Instant::now();
    if UNTIL.get().is_some_and(|until| now < until) || is_interrupted() {
        return;
    }
    let mut booked = BOOKED.lock().unwrap_or_else(PoisonError::into_inner);
    let begin = book(&mut booked, now);
    drop(booked);
    while let Some(left) = begin.checked_duration_since(Instant::now())
        && !is_interrupted()
    {
        thread::sleep(left.min(LOOK));
    }
    // Counted from now: a thread that is woken late would otherwise lose turn after turn.
    UNTIL.set(Some(Instant::now() + TURN));
}

/// Books the next free turn, and returns its beginning.
fn book(booked: &mut [Instant], now: Instant) -> Instant {
    let Some(first_free) = booked.iter_mut().min() else {
        return now;
    };
    let begin = now.max(*first_free);
    *first_free = begin + TURN;
    begin
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_threads_beyond_the_processors_wait_and_in_order() {
        let start = Instant::now();
        let mut booked = [start; 2];
        let mut begins =
            |now| (book(&mut booked, start + TURN * now) - start).div_duration_f32(TURN);
        assert_eq!([0, 0, 1, 1].map(&mut begins), [0.0, 0.0, 1.0, 1.0]);
        assert_eq!([5; 5].map(&mut begins), [5.0, 5.0, 6.0, 6.0, 7.0]);
    }

    #[test]
    fn a_thread_takes_turns_when_it_is_told_and_leaves_the_queue_when_it_is_interrupted() {
        let far = Instant::now() + Duration::from_secs(3600);
        BOOKED.lock().expect("no panic").fill(far);
        wait(|| panic!("it takes no turns yet"));
        Turns::of_this_thread().begin();
        let looks = Cell::new(0);
        wait(|| looks.replace(looks.get() + 1) == 2);
        assert_eq!(looks.get(), 3, "it has slept once");
    }
}
