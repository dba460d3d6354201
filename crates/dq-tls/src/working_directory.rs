//! Keeps the meaning of relative paths in a process that may change its working directory.
//!
//! An absolute path is used only after such a change. Until then the relative one is better, since it still works if the
//! directory is renamed, or if the process may not pass through the directory's parents.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The working directory that a process had at some time.
#[derive(Debug, Clone)]
pub struct WorkingDirectory {
    path: PathBuf,
    identity: Option<(u64, u64)>,
}

impl WorkingDirectory {
    /// Returns the present one.
    pub fn current() -> WorkingDirectory {
        WorkingDirectory {
            // If it has no path, relative paths stay as they are.
            path: std::env::current_dir().unwrap_or_default(),
            identity: current_identity(),
        }
    }

    /// Returns the path by which the process now reaches what `path` meant in this directory.
    pub fn locate(&self, path: &Path) -> PathBuf {
        if path.is_relative() && current_identity() != self.identity {
            self.path.join(path)
        } else {
            path.to_owned()
        }
    }
}

fn current_identity() -> Option<(u64, u64)> {
    let directory = Path::new(".").metadata().ok()?;
    Some((directory.dev(), directory.ino()))
}
