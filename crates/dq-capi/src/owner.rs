//! Keeps a forked child from using its parent's objects.
//!
//! An object that has not started has no threads, and therefore no owner, so an application may daemonise before then.

use dq_os::fork::Owner;

use crate::code::{Result, misuse};

/// Fails in a forked child.
pub(crate) fn check(owner: &Owner) -> Result<()> {
    owner.forked_from().map_or(Ok(()), |id| {
        Err(misuse(format!(
            "only process {id}, which started it, can use it"
        )))
    })
}
