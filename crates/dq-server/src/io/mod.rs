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

pub(crate) mod disk;
pub(crate) mod event_loop;
pub(crate) mod indexes;
pub(crate) mod mailbox;
pub(crate) mod net;
pub(crate) mod peer;
pub(crate) mod pool;
pub(crate) mod sys;
