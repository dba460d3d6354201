//! `libdqlite.so.1`: the C API of dqlite 1.18.8, implemented in Rust.
//!
//! Applications built against C dqlite, such as go-dqlite and its users, run on this library unchanged. The header,
//! `include/dqlite.h`, states the caller's obligations once for all functions: handles come from this library and are
//! not used after their `destroy`, and strings are NUL-terminated.
//!
//! `scripts/build-capi` also makes `libdqlite.so.0` from this crate, which has the version and the results of 1.18.7; see
//! `version`. From that it makes `libcowsql.so.0` and `cowsql.h`, by renaming `dqlite_*` to `cowsql_*`.
//!
//! ```text
//!   C ──▶ exports   converts pointers to references and errors to codes and messages; catches panics
//!            │
//!          node     one dqlite_node: settings, lifecycle, recovery      (safe)
//!            ├── dial       the application's connect function
//!            ├── address    parsing of bind addresses
//!            ├── linger     keeps a stopped node's address open for go-dqlite
//!            ├── silent_leader   resets the application's connections to a silent former leader
//!            └── handover   ── client ──▶ the cluster, over the wire
//!          extensions   functions that C dqlite does not have
//!          server   dqlite_server: a node that persists its identity and the member list
//!            └── raft_trace   the application's trace callback
//! ```
//!
//! Invariants:
//!
//! - No panic reaches the caller. A function that panics returns `DQLITE_ERROR`.
//! - Every function takes its object's lock, so all can be called from any thread. A reentrant call fails instead of
//!   deadlocking. A handover runs without the lock.
//! - A forked child cannot use its parent's objects; see `owner`.
//! - Mistakes that abort or cause undefined behaviour in C dqlite return `DQLITE_MISUSE` here. Every failure sets an
//!   error message.
//! - Nothing depends on signal dispositions: socket writes do not raise SIGPIPE. The only handler installed is for
//!   SIGBUS, to report I/O errors on mapped files; it forwards other faults to the application's handler.
//! - The bundled SQLite is private. The application's own copy is neither used nor disturbed, whatever its version and
//!   threading mode. Extensions registered with that copy are not visible here; use `dqx_node_set_extension_init`.
//! - Without the `bundled-sqlite` feature, the library shares the system's SQLite with the application, as C dqlite
//!   does. The application's extensions are then visible and its settings are left alone. If it has disabled mutexes,
//!   statements run one at a time.
//!
//! The raw VFS functions (`dqlite_vfs_*`), which C dqlite had up to 1.18.1, are not provided. `dqlite.h` adds
//! `dqx_node_set_weight`, `dqx_node_set_extension_init` and `dqx_set_log_func`.
//!
//! # Differences from C dqlite
//!
//! | Case | C dqlite 1.18.8 | dq |
//! |---|---|---|
//! | Misuse, such as starting a node twice | Aborts, crashes or hangs | Returns an error with a message |
//! | Starting a sole voter | Leads in the stored term | Starts a new term and appends an entry, so `describe_last_entry` reports a higher index and term |
//! | `dqlite_node_set_block_size` | Sets the unit of log writes | No effect |
//! | Long statements | Block heartbeats and all other work | Run on worker threads, whose number `dqlite_node_set_pool_thread_count` sets |
//! | An unresponsive voter, with role management on | Demoted at once | Replaced first, then demoted |
//! | Snapshots, unless the application sets their parameters | Every 1,024 entries | In proportion to the log |
//! | Ports above 65535 | Wrap around | Rejected |
//! | IPv6 peers, without a connect function | Unreachable | Supported |
//! | `dqlite_node_recover_ext` on an unused directory | Succeeds, and the node can no longer start | Rejected |
//! | Unknown role codes | Treated as standby | Rejected |
//! | `dqlite_node_enable_disk_mode` | Removed in 1.18.3 | No effect |
//! | Servers that join through the `dqlite_server` functions | Stay spares, and cannot restart after the whole cluster has stopped | Are assigned roles, and restart normally |
//! | When the trace callback is called | At the start, and after every message and tick | With the current state, and then whenever that has changed |
//! | A slow trace callback | Blocks the node | Runs on its own thread, and may skip states |
//! | Registering a trace callback before the start | Crashes | Allowed, and the callback also outlasts a restart |
//! | Exported symbols | The API and dozens of internals | The API and `dqx_*` |
//!
//! # Further differences from cowsql
//!
//! | Case | cowsql 1.15 | dq |
//! |---|---|---|
//! | Version of the library, header and package | 1.15 | 1.18.7, with the functions that dqlite has added since. A program that calls those cannot go back. |
//! | `cowsql_vfs_*`, which Incus does not use | Raw access to the VFS | Not provided |
//! | Snapshots | Not compressed | Compressed. To go back, cowsql's libraft must be built with LZ4, as Debian's is. |
//! | Free disk space | The leader refuses writes if most voters report too little | A dq member does not report its free space to a cowsql leader |
//! | Surplus parameters in `Exec` | An error | Ignored |
//! | `LIBCOWSQL_TRACE` | Any value logs everything | Selects a level, like `LIBDQLITE_TRACE` |

#![allow(
    clippy::missing_safety_doc,
    reason = "the module's documentation and the header say it once for all"
)]

mod address;
mod client;
mod code;
mod defaults;
mod dial;
mod errmsg;
pub mod exports;
pub mod extensions;
mod handover;
mod linger;
mod lock;
mod members;
mod node;
mod node_id;
mod owner;
mod raft_trace;
mod server;
pub mod server_exports;
mod silent_leader;
mod trace;
mod version;
