//! Stores the state in which a node has stopped.
//!
//! That state is committed, so it needs no leader and no confirmation. It only ever continues a stream, and never takes one back.

use std::time::{Duration, Instant};

use dq_os::lock;

use super::{Active, Take, Ticker};
use crate::Result;
use crate::archive::history::History;
use crate::archive::lineage::Lineage;
use crate::format::position::Position;
use crate::format::tick::{self, Before, Keys};
use crate::format::time::Time;
use crate::format::timing::CONFIRMED_FOR;
use crate::writer::{Sample, check_encryption, resume};

/// The pause between two looks at the store.
const PAUSE: Duration = Duration::from_millis(200);

impl Ticker {
    /// Ends the run with a tick of this state. Returns that tick, if there is a run and it has taken one.
    pub(crate) fn close(&self, sample: Sample) -> Option<Position> {
        // A node that was paused may have missed later commits.
        let is_current = |it: &Active| sample.taken - it.sampled <= CONFIRMED_FOR;
        let mut active = lock(&self.active).take().filter(is_current)?;
        // The ticker's own thread may have read the same state a moment later.
        let taken = sample.taken.max(active.sampled);
        let sample = Sample { taken, ..sample };
        let recorded = active.record(Time::of(taken), sample, Take::Always, &self.queue);
        recorded.ok().map(|()| active.last)
    }

    /// Makes sure that the source's state, or a later one, can be restored. Another node gets this long to store it.
    pub(crate) fn store_last_state(&self, patience: Duration) -> Result<()> {
        let began = Instant::now();
        loop {
            let is_late = began.elapsed() >= patience;
            match self.cover(is_late).and_then(|end| self.check_base(end)) {
                Err(_) if !is_late => std::thread::sleep(PAUSE),
                covered => return covered,
            }
        }
    }

    /// Returns a stored tick that has the source's state or a later one.
    fn cover(&self, may_write: bool) -> Result<Position> {
        let (context, store) = (&self.context, &*self.context.store);
        let sample = context.sample()?;
        context.ownership.check_stopped()?;
        let lineage = Lineage::read(store)?;
        let runs = lineage.runs(store)?;
        let end = runs.end(store)?;
        if let Some((end, _)) = end.filter(|(end, _)| end.index >= sample.index) {
            return Ok(end);
        }
        let key = self.key()?;
        let tip = resume::tip(store, &runs, end, &key)??;
        if Before::Hashes(&tip.hashes).ids() == tick::ids(&sample.versions) {
            return Ok(tip.position);
        }
        if !may_write {
            bail!("no other node has stored them");
        }
        context.check_members()?;
        let (pages, hashes) = (context.settings.recipients.clone(), key.recipients());
        check_encryption(store, &pages)?;
        let mut active = Active::new(lineage, &runs, sample, Keys { pages, hashes });
        let from = active.bridge(&tip, &self.queue)?;
        self.store()?;
        log::info!("stored the changes since {from} in {store}");
        Ok(active.last)
    }

    fn check_base(&self, end: Position) -> Result<()> {
        let store = &self.context.store;
        let base = History::read(store, &store.backups()?)?.base_of(&end);
        Ok(base.map(drop).ok_or("their full backup is not complete")?)
    }
}
