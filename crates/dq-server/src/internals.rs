//! Internals shared with the simulator, the fuzzers, the C library and the `dq-server` binary. Not a stable API.

pub use crate::boot::damage::{Damage, Doubt, Symptom};
pub use crate::boot::{Boot, Loaded, stale_segment};
pub use crate::config::Settings;
pub use crate::handle::{BOOTSTRAP_ID, FILES_RESERVED, Fault, page_memory};
pub use crate::io::disk::{
    checkpoint, directory, lease_file, snapshot, snapshot_transfer, storage,
};
pub use crate::io::event_loop::observer::{Observer, RaftState};
pub use crate::io::net::dial::{Dial, PlainDialer};
pub use crate::io::net::listener::{BoundSocket, UnixPeers};
pub use crate::io::net::local_user::LocalUsers;
pub use crate::io::net::{dial, listener};
pub use crate::io::peer::reconnect;
pub use crate::io::sys::{clock, threads};
pub use crate::join::{confirmation, plan};
pub use crate::metrics::endpoint::MetricsEndpoint;
pub use crate::metrics::meter::Meter;
pub use crate::metrics::text::backup_metrics_text;
pub use crate::node::for_backups::{LastState, TermStart};
pub use crate::node::request::restore_only::BackupLocation;
pub use crate::reader::Readers;
pub use crate::reader::pools::idle_connections_max;
pub use crate::reader::{invalidation, pages};
pub use crate::sql::leaves_no_trace;

/// Statement execution.
pub mod exec {
    pub use crate::exec::{Finished, Job, Outcome, run, run_with_notice};
}

/// The rules for reads.
pub mod freshness {
    pub use crate::freshness::*;
    pub use crate::in_flight::{Admission, Guard, Head, Page, Tracker};
}

/// The values behind [`Metrics`](crate::Metrics).
pub mod metrics {
    pub use crate::metrics::*;
}

/// Reading the directory of a node that does not run.
pub mod offline {
    pub use crate::offline::*;
}

/// Parsers for the values of options.
pub mod options {
    pub use crate::options::*;
}

/// The decisions of repair.
pub mod repair {
    pub use crate::repair::{Action, Observation, Repair, Source};
}

/// The state machine.
pub mod node {
    pub use crate::node::databases::{self, apply};
    pub use crate::node::gate;
    pub use crate::node::leader::indexes::{IndexCheck, Progress};
    pub use crate::node::raft::codec;
    pub use crate::node::request::fence::Lease;
    pub use crate::node::request::read_confirmation;
    pub use crate::node::request::restore_only::Location;
    pub use crate::node::sessions::connection;
    pub use crate::node::{
        BootstrapError, IncomingSnapshotError, Input, Output, Polled, ProbeResponse,
        ReceivedSnapshot, Replica,
    };
}

/// The log target of the error that stops a node.
pub const FATAL_TARGET: &str = "dq_server::fatal";
