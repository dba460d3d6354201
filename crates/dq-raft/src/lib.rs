//! Raft for dqlite nodes. The consensus algorithm is TiKV's raft-rs; this crate adds dqlite's peer protocol, membership
//! rules and on-disk log.
//!
//! A single-voter node whose disk writes complete immediately:
//!
//! ```
//! use bytes::Bytes;
//! use dq_raft::{Driver, Effect, EntryKind, LogEntry, Options, Payload, Recovered};
//! use dq_wire::{Configuration, Role, Server};
//!
//! let server = Server { id: 1, address: "10.0.0.1:9000".to_owned(), role: Role::Voter };
//! let mut configuration = Vec::new();
//! Configuration::from(vec![server]).encode(&mut configuration);
//! let bootstrap = LogEntry {
//!     index: 1,
//!     term: 1,
//!     kind: EntryKind::Change,
//!     payload: Payload::from(Bytes::from(configuration)),
//! };
//! let recovered = Recovered { term: 1, entries: vec![bootstrap], ..Recovered::default() };
//! let options = Options {
//!     id: 1,
//!     election_timeout_ms: 3000,
//!     heartbeat_ms: 500,
//!     seed: 1,
//!     log_bytes_max: 1 << 26,
//! };
//!
//! let mut driver = Driver::new(options, recovered)?;
//! driver.start(0);
//! let command = Payload::from(Bytes::from_static(b"8 bytes!"));
//! let index = driver.propose(0, vec![(EntryKind::Command, command)])?;
//! let (mut applied, mut effects) = (0, Vec::new());
//! driver.ready(&mut effects);
//! while !effects.is_empty() {
//!     match effects.remove(0) {
//!         Effect::Persist(persist) => driver.durable(persist.id),
//!         Effect::Apply(entry) => applied = entry.index,
//!         _ => {}
//!     }
//!     driver.ready(&mut effects);
//! }
//! assert_eq!(applied, index);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A C dqlite node must be able to share a cluster with this one and to open its data directory. raft-rs knows nothing
//! of dqlite's messages, files or membership rules, so all of that lives here.
//!
//! ```text
//!            messages of peers                                       messages to peers
//!                   │                                                       ▲
//!                   ▼                                                       │
//!   propose ──▶  Driver ── translate ──▶ raft-rs ── Ready ──▶ Effect::Send, Persist, Apply, …
//!                   │                       ▲                               │
//!                   │  payloads, once       │ handles: index, term, kind    │ in this order
//!                   ▼                       │                               ▼
//!               log in memory ──────────────┘                           LogWriter
//!                   ▲                                            one batch, one fdatasync
//!                   │ Driver::durable(id)                                   │
//!                   └───────────────────────────────────────────────────────┘
//! ```
//!
//! The crate has two halves, connected by the types [`Persist`], [`DiskOp`] and [`Recovered`]:
//!
//! - [`Driver`] is a deterministic, sans-I/O state machine. It has no clock, socket, file or source of randomness: the
//!   caller passes in the time and executes the [`Effect`]s in order.
//! - [`LogWriter`] and [`DataDir`] own the files. They use the small [`disk::Disk`] trait, which is implemented by a
//!   real directory ([`FsDisk`]) and by an in-memory disk that can lose unsynced data (`testing::sim_disk`, with the `test-util`
//!   feature).
//!
//! # Write, sync, send, apply
//!
//! A single input to the driver can produce all four, and Raft's safety depends on their order:
//!
//! - *Write.* The term, vote, truncation and entries of one step become one [`Persist`]. The log writer stores the term
//!   and vote first, because an entry must never survive a crash with a term newer than the stored one. Everything else
//!   follows in order.
//! - *Sync* before telling anyone. A vote, an acknowledgement or any message in a new term is held back until the
//!   writes it depends on are durable, because the peer will rely on it even after this node crashes. Only a leader's
//!   appends are sent in parallel with its own disk write, since they promise nothing; the leader's copy counts towards
//!   the quorum once it is durable, like a follower's. Membership changes are the exception and do wait: if a crash
//!   rolled one back, a voter that it had demoted would refuse to vote for any candidate.
//! - *Send* before applying, because a commit waits for the followers' disks.
//! - *Apply* entries that are durable both on a quorum and on this node: one [`Effect::Apply`] per entry, in log order.
//!   Responses to clients depend on this step alone.
//!
//! The writer uses group commit: everything that queued up while the disk was busy shares one `fdatasync`.
//!
//! # Invariants
//!
//! - Whatever a peer has been promised is durable on this node and stays so. The first disk error stops the node,
//!   because the outcome of a failed write or sync is unknown.
//! - Every state that a crash can leave behind is recoverable, with everything that was ever reported durable. A
//!   directory in any other state is left untouched and rejected with an error that names the file, unless
//!   [`RecoverOptions::auto_recovery`] allows a corrupt log tail to be set aside.
//! - As in C dqlite, a configuration takes effect as soon as its entry is appended, and is rolled back if the entry is
//!   truncated. Only one server's role changes at a time.
//! - An outgoing append ends at or after the first entry of the leader's term. C dqlite followers acknowledge the last
//!   index they hold, whether or not they have checked it; after such an append, that index is a true match.
//! - A leader that loses leadership and regains it counts as a new leader: a [`Leadership`] never spans two terms.
//! - Bytes from a peer or a file decode to a value or an error, and never cause a panic.
//! - An entry's payload exists once in memory, shared by the log cache, the disk queue, outgoing messages and the
//!   database pages it came from. raft-rs clones entries freely, so it only gets handles. Old payloads are evicted, and
//!   read back from disk for lagging followers.
//!
//! # Out of scope
//!
//! Connections, threads, timers, database contents and the decision when to take a snapshot belong to the server. The
//! wire and file formats are in `dq-wire`. Joint consensus is not supported, because dqlite's protocol cannot express
//! it.

#![forbid(unsafe_code)]

pub mod disk;
#[warn(clippy::disallowed_methods, clippy::disallowed_types)]
mod driver;
pub mod fs;
pub mod log;
mod membership;
mod message;
#[cfg(feature = "test-util")]
pub mod testing;
mod translate;
mod types;

pub use crate::disk::DiskError;
pub use crate::fs::FsDisk;
pub use crate::log::cache::Trailing;
pub use crate::log::data_dir::{DataDir, OpenError};
pub use crate::log::reader::{LogReader, ReadError};
pub use crate::log::recover::{RecoverError, RecoverOptions};
pub use crate::log::snapshot::{
    Compression, SnapshotError, SnapshotReader, SnapshotWriter, discard_snapshot,
};
pub use crate::log::writer::{LogWriter, Prepared};
pub use driver::availability::Unavailable;
pub use driver::{
    Bounds, ChangeError, ChangeToken, DiskTrouble, Driver, DriverError, Effect, Leadership,
    Options, PAYLOAD_BYTES_MAX, PeerProgress, ProposeError, RaftRole, ReadMode, ReadOptions,
    ReadRequest, ReadState, ReceiveError, Usage,
};
pub use message::{
    AppendEntries, AppendEntriesResult, Features, HeartbeatAck, HeartbeatSeq, Message, PeerId,
    RequestVote, RequestVoteResult,
};
pub use types::{DiskOp, EntryKind, LogEntry, LogRange, Payload, Persist, Recovered, SnapshotMeta};
