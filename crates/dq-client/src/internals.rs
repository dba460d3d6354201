//! Internals shared with dq's other crates. Not a stable API.

pub use crate::address::{Dialled, connect_tcp};
#[cfg(feature = "tokio")]
pub use crate::asynchronous::batch;
pub use crate::cluster::KeptConnection;
pub use crate::conn::relay;
pub use crate::names::{Names, OldAddresses};
pub use crate::obstacle::Obstacle;
pub use crate::pool::PoolGroup;
pub use crate::reports::{ActiveStatement, DatabaseFile, Metadata, NodeStatus, SlowStatement};
pub use crate::retry::{AttemptError, Attempts, RetryOn};
pub use crate::roster::{Identity, LocalNode, Roster};
pub use crate::rows::local;
pub use crate::store::FileStore;

/// What lets an embedded node finish its application's calls before it stops.
pub mod gate {
    pub use crate::gate::*;
}

/// Leases for work on one instance.
pub mod lease {
    pub use crate::lease::*;
}

/// The client for programs that run their own SQLite.
pub mod pages {
    pub use crate::pages::*;
}

/// Connections to a node in the same process.
pub mod pipe {
    pub use crate::pipe::*;
}

/// The protocol's state machine.
pub mod protocol {
    pub use crate::protocol::*;
}
pub use crate::progress::Progress;
