//! The I/O layer around the state machine: sockets, threads, the disk and the clock. It makes no protocol decisions.
//!
//! ```text
//!   event loop (mio) ──▶ Replica::step ──▶ outputs
//!      ▲   ▲   ▲                             │
//!      │   │   └── workers: long statements ◀┤
//!      │   └────── log writer: group commit ◀┤
//!      └────────── background: snapshots    ◀┘
//! ```
//!
//! Threads report back through one channel and a waker. The event loop never waits for the disk, DNS, a long statement
//! or a TLS handshake. If a statement that was expected to be short blocks its thread, the loop moves to another
//! thread.

#[doc(hidden)]
pub mod address;
pub(crate) mod background;
pub mod clock;
pub mod dial;
pub(crate) mod event_loop;
mod farewell;
pub(crate) mod handshakes;
mod heap;
pub(crate) mod host;
pub mod lease;
pub mod listener;
pub(crate) mod log_writer;
pub(crate) mod mailbox;
pub mod meter;
pub mod outbound;
pub(crate) mod patience;
pub(crate) mod peers;
pub(crate) mod pipes;
pub(crate) mod poll;
pub(crate) mod priority;
pub(crate) mod read_index;
pub(crate) mod reads;
pub mod receiver;
pub(crate) mod schedule;
pub mod snapshot;
pub(crate) mod socket;
pub mod storage;
pub mod threads;
pub(crate) mod tls;
pub(crate) mod unproven;
pub(crate) mod watchdog;
pub mod watches;
pub(crate) mod workers;
