//! Tells a command how far its long steps have come. As with the `log` crate, nothing happens unless the program listens.

use std::sync::OnceLock;

static OBSERVER: OnceLock<&dyn Observer> = OnceLock::new();

/// Is told when a step of a restore begins.
pub trait Observer: Sync {
    /// Begins a task that counts the bytes of a download.
    fn bytes(&self, name: &str) -> Box<dyn Task>;
    /// Begins a task that has this many steps.
    fn steps(&self, name: &str, count: usize) -> Box<dyn Task>;
    /// Begins a task whose progress cannot be measured.
    fn unmeasured(&self, name: &str) -> Box<dyn Task>;
}

/// A long step, which ends when it is dropped.
pub trait Task: Sync {
    /// Sets the amount of work.
    fn set_length(&self, _length: u64) {}
    /// Adds to the amount that is done.
    fn advance(&self, _amount: u64) {}
    /// Says what is happening now.
    fn set_phase(&self, _phase: &'static str) {}
}

/// A task that nobody watches.
pub(crate) struct Unobserved;

impl Task for Unobserved {}

/// Sets the observer of this process. Only the first call has an effect.
pub fn set_observer(observer: &'static dyn Observer) {
    OBSERVER.get_or_init(|| observer);
}

/// Begins a task with the observer, if there is one.
pub(crate) fn begin(task: impl FnOnce(&dyn Observer) -> Box<dyn Task>) -> Box<dyn Task> {
    match OBSERVER.get() {
        Some(observer) => task(*observer),
        None => Box::new(Unobserved),
    }
}
