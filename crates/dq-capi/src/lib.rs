//! `libdqlite.so.0`: the C interface of dqlite 1.18.6 on a node written in Rust.
//!
//! Programs that are built against C dqlite (go-dqlite and its users) run on this library without
//! changes. The header is `include/dqlite.h`, which states the duties of callers once for all
//! functions: pointers come from this library and are not used after their `destroy`, strings are C
//! strings.
//!
//! ```text
//!   C ──▶ exports   pointers become references, failures become codes and messages, panics stop
//!            │
//!          node     one dqlite_node: settings, life, recovery      (safe)
//!            ├── dial       the program's connect function
//!            ├── address    texts that an address to bind can be
//!            ├── stopped    the address of a stopped node, where go-dqlite needs it
//!            └── handover   ── client ──▶ the cluster, over the wire
//!          extensions   functions that C dqlite does not have
//!          server   dqlite_server: a node that stores its identity and the members
//! ```
//!
//! Invariants:
//!
//! - No panic reaches the caller. A function that panicked returns `DQLITE_ERROR`.
//! - Each object has a lock, which every function takes: they can be called from any thread. A
//!   thread that holds it already is refused, instead of a deadlock; a handover does not hold it.
//! - A forked process cannot use the objects of its parent: see `home`.
//! - Mistakes that make C dqlite abort, or are undefined behaviour there, are answered with
//!   `DQLITE_MISUSE` and a message. Every failure leaves a message.
//! - No signal's disposition is relied on: sockets are written to without raising SIGPIPE. The only handler is for SIGBUS,
//!   of mapped files that the disk cannot read; it passes other faults on to the program's.
//! - SQLite is inside and hidden: the program's own copy, whatever its version and threading mode,
//!   is neither used nor disturbed. Extensions that a program registers with it are not seen here;
//!   `dqx_node_set_extension_init` is for those.
//! - Built without the feature `bundled-sqlite`, SQLite is the system's, which the program shares,
//!   as with C dqlite: extensions that it registers are seen, its settings are left alone, and if
//!   it has switched mutexes off, one statement runs at a time.
//!
//! Left out: the raw VFS functions, which C dqlite has removed.

#![allow(
    clippy::missing_safety_doc,
    reason = "the module's documentation and the header say it once for all"
)]

mod address;
mod buffer;
mod client;
mod code;
mod defaults;
mod dial;
mod exclusive;
pub mod exports;
pub mod extensions;
mod handover;
mod home;
mod ident;
mod members;
mod node;
mod server;
pub mod server_exports;
mod stopped;
mod trace;
