//! Internals shared with the simulator, the fuzzers, the C library and the `dq-server` binary. Not a stable API.

pub use crate::boot::Boot;
pub use crate::config::Settings;
pub use crate::handle::page_memory;
pub use crate::io::{
    address, clock, lease, listener, outbound, receiver, snapshot, storage, threads, watches,
};
pub use crate::join::plan;
pub use crate::offline;
pub use crate::reader::Readers;
pub use crate::sql::leaves_no_trace;

/// Statement execution.
pub mod exec {
    pub use crate::exec::{Finished, Job, Outcome, run, run_with_notice};
}

/// The state machine.
pub mod node {
    pub use crate::node::Replica as Node;
    pub use crate::node::{
        Answer, Input, Output, Polled, Replica, change, database, messages, pieces, reads, replay,
        session,
    };
}
