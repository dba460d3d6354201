//! Work on exactly one instance, under the lease of `exec --single`.
//!
//! The caller's task polls the work, and a [keeper](keeper) thread talks to the cluster. So work that keeps its executor busy does
//! not lose the lease, and a request that hangs does not delay the cancellation.
//!
//! Invariants:
//! - The work is not polled after its deadline, and is dropped before the lease is released, unless nobody polls it at a stop.
//! - Each run has an id of its own, so the leader also refuses the stragglers of an earlier run in this process.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use dq_client::{Error, ErrorKind, Result};
use dq_wire::lease::Fence;

use self::keeper::Keeper;
pub(crate) use self::keeper::Keepers;
use crate::reader::Readers;
use crate::{Database, Node};

mod keeper;

/// How long the other instances wait for a holder that has gone silent. It is the default of `exec --lease`.
const DURATION: Duration = Duration::from_secs(7);

const NAME_BYTES_MAX: usize = 1000;

/// What the work of [`Node::single`] writes through.
///
/// Requires the `tokio` feature.
#[derive(Debug, Clone)]
pub struct Lease {
    readers: Readers,
    fence: Fence,
}

impl Lease {
    /// Like [`Node::database`], but the handle's commits fail with code 8 (`SQLITE_READONLY`) and without effect once the lease has
    /// passed on. Writes through other handles are not checked.
    ///
    /// While the leader runs C dqlite or a version before 0.11, calls that go to it fail with `Unsupported`.
    ///
    /// # Errors
    /// As [`Node::database`].
    pub fn database(&self, name: &str) -> Result<Database> {
        let config = self.readers.config().fence(Some(self.fence.clone()));
        let leader = self.readers.pools().pool(config, name.as_bytes());
        Ok(Database::new(self.readers.open(name)?, leader))
    }
}

impl Node {
    /// Runs `work` on one instance at a time. Call it on every instance: it waits until this one holds the lease with this name.
    ///
    /// Requires the `tokio` feature.
    ///
    /// ```rust
    /// use std::time::Duration;
    ///
    /// use dq_server::Node;
    /// use dq_server::dq_client::Result;
    ///
    /// /// Runs until the node stops. Spawn it on every instance.
    /// async fn close_empty_accounts(node: Node) -> Result<()> {
    ///     node.single("close empty accounts", async |lease| {
    ///         let db = lease.database("bank")?;
    ///         loop {
    ///             if let Err(error) = db.execute("DELETE FROM account WHERE balance = 0", ()).await {
    ///                 log::warn!("empty accounts stay open until the next run: {error}");
    ///             }
    ///             tokio::time::sleep(Duration::from_secs(3600)).await;
    ///         }
    ///     })
    ///     .await
    /// }
    /// ```
    ///
    /// If the lease cannot be renewed for 6 s, the work's future is dropped. The call then waits for the lease again, so `work` may
    /// run many times. Another instance takes over after 7 s of silence, and within a quarter of a second if the work ends, the call is
    /// dropped or the node is [stopped](Node::stop).
    ///
    /// Work that returns ends only this instance's call, and the next instance then runs its own. So a job that is meant to go on has to
    /// handle its errors.
    ///
    /// A paused process can act late, and tasks that the work has spawned are not cancelled. So write through [`Lease::database`]: the
    /// leader stores no such write after the next holder has started. Give effects outside the database an idempotency key.
    ///
    /// A process can hold any number of leases, each of which takes two threads. They share their names with `dq-server exec --single`.
    ///
    /// # Errors
    /// The error of `work`, unless the lease had passed on by then, or the cluster could not be reached. `Closed` when the node stops. `Type` if the name is empty,
    /// contains a NUL or has more than 1,000 bytes.
    pub async fn single<T, E, F>(&self, name: &str, work: impl FnMut(Lease) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.single_for(name, DURATION, work).await
    }

    /// Like [`Node::single`], with another duration, so that tests can have many takeovers.
    #[doc(hidden)]
    pub async fn single_for<T, E, F>(
        &self,
        name: &str,
        duration: Duration,
        mut work: impl FnMut(Lease) -> F,
    ) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('\0') {
            let message = format!("a lease's name needs 1 to {NAME_BYTES_MAX} bytes, and no NUL");
            return Err(Error::new(ErrorKind::Type, message).into());
        }
        let readers = self.readers();
        let mut keeper = Keeper::start(readers, self.address(), name, duration)?;
        loop {
            let tenure = keeper.acquired().await?;
            let outcome = {
                let (readers, fence) = (readers.clone(), tenure.fence.clone());
                let mut work = pin!(work(Lease { readers, fence }));
                poll_fn(|context| tenure.poll(work.as_mut(), context)).await
            };
            let was_deposed = tenure.release().await;
            match outcome {
                Some(Err(_)) if was_deposed => {}
                Some(outcome) => return outcome,
                None => {}
            }
            keeper.stand_by();
        }
    }
}
