//! Temporary directories. Commands delete theirs even if a signal ends the process.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::{fs, process, thread};

use nix::sys::signal::{self, SigHandler, SigSet, Signal};

use crate::files::StagingDir;
use crate::{Result, lock};

static DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Creates a new directory in the system's temporary directory.
pub(crate) fn directory(purpose: &str) -> Result<StagingDir> {
    let mut directories = lock(&DIRECTORIES);
    directories.retain(|directory| directory.exists());
    // In a container, a restarted process has the same pid as the one that crashed.
    let now = jiff::Timestamp::now().as_nanosecond();
    let name = format!("dq-{purpose}-{}-{now}", process::id());
    let directory = StagingDir::create(&std::env::temp_dir().join(name))
        .map_err(|error| format!("{error}, or set TMPDIR to another directory"))?;
    directories.insert(directory.path().to_owned());
    Ok(directory)
}

/// Deletes the directories. No further one appears while the result lives.
pub(crate) fn delete_all() -> impl Sized {
    let directories = lock(&DIRECTORIES);
    for directory in directories.iter() {
        // The main thread may add a file meanwhile.
        let _ = (0..10).any(|_| fs::remove_dir_all(directory).is_ok());
    }
    directories
}

/// Starts the thread that handles signals. Call it before any other thread starts, so that all inherit the signal mask.
pub(crate) fn delete_on_signal() -> Result<()> {
    let mut signals = SigSet::empty();
    for one in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        // A blocked signal is queued even if it is ignored, as SIGHUP is under `nohup`.
        // SAFETY: no handler function is installed.
        let before = unsafe { signal::signal(one, SigHandler::SigIgn) }?;
        if !matches!(before, SigHandler::SigIgn) {
            SigSet::from(one).thread_block()?;
            // SAFETY: as above.
            unsafe { signal::signal(one, SigHandler::SigDfl) }?;
            signals.add(one);
        }
    }
    let handle = move || {
        let Ok(received) = signals.wait() else { return };
        let _no_more = delete_all();
        // Die of the signal, so that the parent sees the cause. Process 1 of a container cannot.
        let _ = signals.thread_unblock();
        let _ = signal::raise(received);
        process::exit(128 + received as i32);
    };
    let thread = thread::Builder::new().name("dq-signals".to_owned());
    thread.spawn(handle)?;
    Ok(())
}
