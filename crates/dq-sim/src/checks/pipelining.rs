//! Coverage of pipelining: the entries that a leader proposed while the same database had an uncommitted one.

use dq_raft::{DiskOp, Driver, EntryKind, Persist};
use dq_server::internals::node::apply::{self, Change};

use super::Checks;

impl Checks {
    /// Notes a leader's write if it continues the database of the entry before it.
    pub(crate) fn note_pipelining(&mut self, driver: &Driver, persist: &Persist) {
        let database = |index| {
            let entry = driver.entry(index);
            let command = entry.filter(|entry| entry.kind == EntryKind::Command)?;
            match apply::change(&command.payload) {
                Ok(Change::Frames(frames)) => Some(frames.database),
                _ => None,
            }
        };
        if let [DiskOp::Append { entries }] = &persist.ops[..]
            && let Some(first) = entries.first()
            && driver.leadership().is_some()
            && first.index - 1 > driver.commit_index()
            && let Some(name) = database(first.index)
            && database(first.index - 1) == Some(name)
        {
            self.pipelined.push((first.index, first.term));
        }
    }

    /// Returns how many of those entries were committed, and how many were replaced by another leader's.
    pub(crate) fn pipelined(&self) -> [u64; 2] {
        let mut counts = [0; 2];
        for (index, term) in &self.pipelined {
            if let Some((committed, _)) = self.committed.get(index) {
                counts[usize::from(committed != term)] += 1;
            }
        }
        counts
    }
}
