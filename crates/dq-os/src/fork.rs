//! Tells a forked child from its parent, without a system call or a lock.
//!
//! A child has a copy of every object but none of the threads, so waiting for one of them, or for a lock that it held, would
//! hang forever. The child also shares its sockets with the parent.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// Differs between a process and its ancestors. Their ids may not: ids are reused, and each PID namespace has its own.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// The process that an object belongs to. By default there is none, so every process may use the object.
#[derive(Debug, Default)]
pub struct Owner(AtomicU64);

impl Owner {
    /// Returns this process as the owner.
    pub fn this_process() -> Owner {
        let owner = Owner::default();
        owner.claim();
        owner
    }

    /// Makes this process the owner.
    pub fn claim(&self) {
        count_forks();
        let forks = u64::from(FORKS.load(Ordering::Relaxed));
        let owner = forks << 32 | u64::from(std::process::id());
        self.0.store(owner, Ordering::Relaxed);
    }

    /// Leaves the object without an owner.
    pub fn release(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Returns the owner's process id if this process has been forked from the owner.
    #[inline]
    pub fn forked_from(&self) -> Option<u32> {
        let owner = self.0.load(Ordering::Relaxed);
        let (forks, id) = ((owner >> 32) as u32, owner as u32);
        (id != 0 && forks != FORKS.load(Ordering::Relaxed)).then_some(id)
    }
}

#[expect(unsafe_code, reason = "only C has a hook for forks")]
fn count_forks() {
    // Not a `Once`, which a fork could leave locked. If two threads both register the handler, a fork merely counts twice.
    static IS_COUNTING: AtomicBool = AtomicBool::new(false);

    extern "C" fn in_child() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    if !IS_COUNTING.load(Ordering::Acquire) {
        // SAFETY: the handler only updates an atomic, which a forked child may do.
        let code = unsafe { nix::libc::pthread_atfork(None, None, Some(in_child)) };
        assert_eq!(code, 0, "out of memory");
        IS_COUNTING.store(true, Ordering::Release);
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "it forks")]
mod tests {
    use nix::sys::wait::{WaitStatus, waitpid};
    use nix::unistd::{ForkResult, fork};

    use super::*;

    #[test]
    fn child_may_use_only_what_it_has_claimed_or_nobody_owns() {
        let (parent, owned, released) = (
            std::process::id(),
            Owner::this_process(),
            Owner::this_process(),
        );
        released.release();
        // SAFETY: the child only uses atomics and `getpid`.
        match unsafe { fork() }.unwrap() {
            ForkResult::Child => {
                let before = (owned.forked_from(), released.forked_from());
                owned.claim();
                let is_right = before == (Some(parent), None) && owned.forked_from().is_none();
                // SAFETY: it ends the child without running the test harness's handlers.
                unsafe { nix::libc::_exit(i32::from(!is_right)) }
            }
            ForkResult::Parent { child } => {
                assert_eq!(waitpid(child, None), Ok(WaitStatus::Exited(child, 0)));
                assert_eq!(owned.forked_from(), None);
            }
        }
    }
}
