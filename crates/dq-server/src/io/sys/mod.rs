//! Operating system facilities: clocks, threads, the heap and host health.

pub mod clock;
pub(crate) mod heap;
pub(crate) mod host;
pub mod threads;
