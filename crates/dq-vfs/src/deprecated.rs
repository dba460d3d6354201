//! Items from earlier releases that have been renamed or no longer do anything.

#![allow(deprecated)]

/// The former name of [`MemoryBudget`](crate::MemoryBudget).
#[deprecated(note = "renamed to MemoryBudget")]
pub type Ration = crate::MemoryBudget;

/// The former name of [`Permit`](crate::Permit).
#[deprecated(note = "renamed to Permit")]
pub type Place = crate::Permit;

/// Has no effect: the kernel schedules the threads that run long statements.
#[deprecated(note = "has no effect")]
#[derive(Clone, Debug)]
pub struct Turns(());

impl Turns {
    /// Returns a handle that does nothing.
    pub fn of_this_thread() -> Turns {
        Turns(())
    }

    /// Does nothing.
    pub fn begin(&self) {}
}
