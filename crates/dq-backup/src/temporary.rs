//! Temporary directories. They are listed, so that a command can delete them when a signal ends it.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use dq_os::lock;

use crate::Result;
use crate::files::StagingDir;

static DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Creates a new directory in the system's temporary directory.
pub fn directory(purpose: &str) -> Result<StagingDir> {
    let mut directories = lock(&DIRECTORIES);
    directories.retain(|directory| directory.exists());
    let name = format!("dq-{purpose}-{:016x}", dq_os::random());
    let directory = StagingDir::create(&std::env::temp_dir().join(name))
        .map_err(|error| format!("{error}, or set TMPDIR to another directory"))?;
    directories.insert(directory.path().to_owned());
    Ok(directory)
}

/// Deletes the directories. No further one appears while the result lives.
pub fn delete_all() -> impl Sized {
    let directories = lock(&DIRECTORIES);
    for directory in directories.iter() {
        // The main thread may add a file meanwhile.
        let _ = (0..10).any(|_| fs::remove_dir_all(directory).is_ok());
    }
    directories
}
