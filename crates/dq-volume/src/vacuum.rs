//! Gives the database's free pages back, so that deleted files leave the nodes' memory, snapshots and backups.
//!
//! It works in small steps between batches. With `auto_vacuum=FULL`, deleting a large file could move as many pages in
//! a single transaction. No row changes, so the steps need no fence.

use std::time::{Duration, Instant};

use dq_client::Pool;

use crate::Result;
use crate::snapshot::numbers;

/// The pages of one step. Fewer free ones are left for the next writes.
const STEP_PAGES: u64 = 200;
/// Space that is reused this soon, as that of a journal is, is not worth giving back.
const DELAY: Duration = Duration::from_secs(1);
/// A rewrite is expensive even if it fails, as it does without room on the nodes' disks.
const REWRITE_INTERVAL: Duration = Duration::from_secs(3600);

const REWRITE: &str = "PRAGMA auto_vacuum = INCREMENTAL; VACUUM";

pub(crate) struct Vacuum {
    pool: Pool,
    rewrite_pool: Pool,
    due: Option<Instant>,
}

impl Vacuum {
    /// The first step is due at once, because an earlier holder may have left work.
    pub(crate) fn new(pool: Pool, rewrite_pool: Pool) -> Vacuum {
        Vacuum {
            pool,
            rewrite_pool,
            due: Some(Instant::now()),
        }
    }

    /// Notes that pages may have been freed.
    pub(crate) fn schedule(&mut self) {
        self.due.get_or_insert_with(|| Instant::now() + DELAY);
    }

    /// Returns the time until the next step.
    pub(crate) fn delay(&self) -> Duration {
        self.due.map_or(Duration::MAX, |due| {
            due.saturating_duration_since(Instant::now())
        })
    }

    pub(crate) fn step(&mut self) {
        let pause = self.try_step().unwrap_or_else(|error| {
            // The batches report whatever keeps the cluster from writing.
            log::debug!("cannot shrink the volume's database: {error}");
            Some(DELAY)
        });
        self.due = pause.map(|pause| Instant::now() + pause);
    }

    /// Returns the pause before the next step, if there has to be one.
    fn try_step(&self) -> Result<Option<Duration>> {
        let (mut session, start) = (self.pool.get()?, Instant::now());
        let sql = "SELECT * FROM pragma_auto_vacuum, pragma_page_count, pragma_freelist_count";
        let [mode, pages, free] = numbers(&mut *session, sql)?.unwrap_or_default();
        if mode != 0 && free >= STEP_PAGES {
            session.execute_batch(&format!("PRAGMA incremental_vacuum({STEP_PAGES})"))?;
            // The program gets at least half of the time.
            return Ok(Some(start.elapsed().min(DELAY)));
        }
        // Setting the mode takes a rewrite. That is free for a new volume, but one of release 0.3 may be large.
        if mode == 0 && pages < STEP_PAGES {
            session.execute_batch(REWRITE)?;
        } else if mode == 0 && free >= pages / 4 {
            log::info!(
                "rewriting the volume's database once, to free the space of deleted files: writes wait meanwhile"
            );
            if let Err(error) = self.rewrite_pool.get()?.execute_batch(REWRITE) {
                log::warn!(
                    "cannot free the space of deleted files, trying again in an hour: {error}"
                );
                return Ok(Some(REWRITE_INTERVAL));
            }
        }
        Ok(None)
    }
}
