//! Recognises a cluster that has booted from an old image, even after new writes have made its log longer than the lost one.
//!
//! The log was at a known index when a term began. If the store has a state from before that time with a higher index, the log
//! has gone back. Neither sign would do alone, since another writer may store later states, and its clock may be behind.

use std::time::SystemTime;

use dq_server::internals::TermStart;

use super::Source;
use super::ownership::Latest;
use crate::Result;
use crate::archive::lineage;
use crate::format::time::Time;
use crate::store::Store;
use crate::unavailable::Response;

/// Holds the witness of the first term that could not be checked, so that it outlasts a restart.
const TABLE: &str = "backup_unchecked";

/// How many of the last ticks are looked at.
const TICKS_MAX: u64 = 1000;

/// The index of the log at some time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Witness {
    index: u64,
    /// In milliseconds since 1970.
    time: i64,
}

impl Witness {
    pub(super) fn of(start: TermStart) -> Witness {
        let time = Time::from(SystemTime::now() - start.age).millis();
        let index = start.index;
        Witness { index, time }
    }

    pub(super) fn recorded(source: &dyn Source) -> Result<Option<Witness>> {
        let rows = source.records(TABLE, "log_index || ' ' || time")?;
        Ok(rows.first().and_then(|row| {
            let (index, time) = row.split_once(' ')?;
            let (index, time) = (index.parse().ok()?, time.parse().ok()?);
            Some(Witness { index, time })
        }))
    }

    /// Keeps an earlier one.
    pub(super) fn record(self, source: &dyn Source) -> Result<()> {
        let leases = source.leases()?;
        leases.execute(dq_wire::catalog::BACKUP_UNCHECKED, ())?;
        let insert = format!("INSERT OR IGNORE INTO {TABLE} VALUES (1, ?, ?)");
        leases.execute(&insert, (self.index.cast_signed(), self.time))?;
        Ok(())
    }

    pub(super) fn forget(source: &dyn Source) -> Result<()> {
        source
            .leases()?
            .execute(&format!("DELETE FROM {TABLE}"), ())?;
        Ok(())
    }

    /// Returns whether the store was further than the log at this time.
    pub(super) fn is_behind(self, store: &dyn Store, latest: &Latest) -> Response<bool> {
        if latest.index <= self.index {
            return Ok(false);
        }
        let Some(end) = latest.tick else {
            // A backup's name is rounded down.
            return Ok(latest.time.millis() + 1000 <= self.time);
        };
        let (runs, first) = (lineage::runs(store)?, end.number.saturating_sub(TICKS_MAX));
        let mut ahead = 0;
        for (run, last) in runs
            .chain(end.run, end.number)
            .take_while(|(_, last)| *last >= first)
        {
            let ticks = run
                .ticks(store, first..=last)?
                .into_iter()
                .map(|it| it.position);
            ahead += ticks
                .filter(|it| it.index > self.index && it.time.millis() < self.time)
                .count();
            if run.index <= self.index {
                break;
            }
        }
        // A former leader takes the last tick of its run in its successor's term.
        Ok(ahead > 1)
    }
}
