//! Scheduled and continuous backups of a dq node, to a directory or to S3.
//!
//! Start a [`Backup`] with the same settings on every node. The one that leads writes the backups, on threads of its own,
//! so no async runtime is needed. `dq-server status` and the node's metrics show how they are doing, and `dq-server restore`
//! restores them.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let node = dq_server::Node::temporary()?;
//! let backup = dq_backup::Backup::builder("/mnt/backup").start(&node)?;
//! // Migrate, and serve requests. Then, in place of `node.stop()`:
//! backup.stop_node(node)?;
//! # Ok(())
//! # }
//! ```
//!
//! - An invalid setting makes `start` fail. A store that is missing, full or unreachable never stops the service. It shows in `status`, and
//!   in the log under the target `dq_backup`. Messages name the server's options, such as `--backup-every` for [`BackupBuilder::every`].
//! - Keep the handle. Dropping it ends the backups, and the node reports that as a failure.
//! - S3 uses the process's default rustls provider, and makes *ring* the default if there is none. If your service installs its own, do that
//!   before `start`.
//! - To replace `dq-server backup --follow`, give the service the same location and settings, and stop that process. The backup there is continued.
//!
//! | Feature | Adds |
//! |---|---|
//! | `s3` | Locations of the form `s3://BUCKET/PREFIX` |
//! | `encryption` | Support for [`BackupBuilder::encrypt_to`] |
//! | `tokio` | `Backup::stop_node_async` |

#![forbid(unsafe_code)]

#[macro_use(bail)]
extern crate dq_os;

// From the bottom up. Each uses only those before it.
mod files;
mod progress;
mod temporary;
mod unavailable;

mod format;

mod staging;

mod store;

mod archive;

mod writer;

mod handle;
#[doc(hidden)]
pub mod internals;

use crate::format::selection::{is_selected, is_user_data};
pub use crate::handle::{Backup, BackupBuilder, Error};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;
