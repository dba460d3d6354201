//! The fences that a client adds while it runs, one for each lock that its process holds.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use dq_os::lock;
use dq_wire::codes::ERROR;
use dq_wire::lease::{FENCES_MAX, Fence};

use super::{PageClient, PageError};

#[derive(Debug)]
pub(super) struct Condition {
    /// An error refuses every commit.
    fence: Result<Fence, PageError>,
    _lock: Box<dyn Debug + Send + Sync>,
}

/// The conditions of a client and its clones, the oldest first.
pub(super) type Conditions = Arc<Mutex<Vec<Arc<Condition>>>>;

/// Keeps a fence on the commits of a client until it is dropped.
#[derive(Debug)]
pub struct Fenced {
    all: Conditions,
    own: Arc<Condition>,
}

impl PageClient {
    /// Makes the commits of this client and of its clones depend on a fence, or fail with an error.
    ///
    /// `held_lock` is dropped after the result, and after the last commit with this fence. The lock's next holder could
    /// otherwise have a commit refused that merely coincided with the release.
    ///
    /// # Errors
    /// The client has too many fences.
    pub fn add_fence(
        &self,
        fence: Result<Fence, PageError>,
        held_lock: impl Debug + Send + Sync + 'static,
    ) -> Result<Fenced, PageError> {
        let mut all = lock(&self.conditions);
        if all.len() == FENCES_MAX {
            return Err(PageError {
                code: ERROR,
                message: format!("an instance can hold at most {FENCES_MAX} locks at a time"),
            });
        }
        let _lock = Box::new(held_lock);
        let own = Arc::new(Condition { fence, _lock });
        all.push(own.clone());
        let all = self.conditions.clone();
        Ok(Fenced { all, own })
    }

    /// Returns the fences of a commit that begins now, and what it has to keep until it ends.
    pub(super) fn fences(&self) -> Result<(Vec<Fence>, Vec<Arc<Condition>>), PageError> {
        let conditions = lock(&self.conditions).clone();
        let configured = self.config().fence.as_deref().cloned().map(Ok);
        // A leader of the previous release checks only the first, which should be that of the work in progress.
        let added = conditions.iter().rev().map(|it| it.fence.clone());
        let fences = added.chain(configured).collect::<Result<_, _>>()?;
        Ok((fences, conditions))
    }
}

impl Drop for Fenced {
    fn drop(&mut self) {
        lock(&self.all).retain(|it| !Arc::ptr_eq(it, &self.own));
    }
}
