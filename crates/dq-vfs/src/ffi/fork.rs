//! Tells a forked child from its parent, without a system call for each check.

use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The id of this process, or 0 until it has been asked for.
static ID: AtomicU32 = AtomicU32::new(0);

/// Returns the id of this process, like [`std::process::id`].
pub fn process_id() -> u32 {
    static WATCH: Once = Once::new();

    extern "C" fn in_child() {
        ID.store(std::process::id(), Relaxed);
    }

    if let id @ 1.. = ID.load(Relaxed) {
        return id;
    }
    WATCH.call_once(|| {
        // SAFETY: the handler only calls `getpid` and stores to an atomic, which a forked child may do.
        if unsafe { libc::pthread_atfork(None, None, Some(in_child)) } == 0 {
            ID.store(std::process::id(), Relaxed);
        }
    });
    std::process::id()
}
