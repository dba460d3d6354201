//! Scheduled and continuous backups of a dq node, to a directory or to S3.

#![forbid(unsafe_code)]

#[macro_use]
mod common;

mod continuous;
mod download;
#[cfg_attr(not(feature = "encryption"), path = "encryption/disabled.rs")]
mod encryption;
mod file_names;
mod files;
mod follow;
#[doc(hidden)]
pub mod internals;
mod manifest;
mod packing;
mod progress;
mod scheduled;
mod selection;
mod sqlite_file;
mod store;
mod stored;
mod temporary;
mod write;

use crate::common::{Result, lock};
use crate::selection::{is_selected, is_user_data};
