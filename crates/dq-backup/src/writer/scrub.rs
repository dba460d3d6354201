//! Reads the newest full backup and the ticks after it, to find damage that leaves the sizes as they were.
//!
//! The checks follow the backup's age, not the writer's, so elections neither cause downloads nor put them off.

use std::time::{Duration, SystemTime};

use super::Context;
use crate::Result;
use crate::archive::lineage;
use crate::archive::runs::damaged_ticks;
use crate::archive::stored::Stored;
use crate::format::entry::Entry;
use crate::format::position::Position;
use crate::unavailable::Unavailable;

pub(super) const INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);

/// A new writer does not wait for the next check if it has no more than this to read.
pub(super) const CHEAP_BYTES: u64 = 8 << 20;
const CHEAP_OBJECTS: usize = 100;

#[derive(Default)]
pub(super) struct Scrub {
    /// The last backup that was checked, and its age then, in intervals.
    checked: Option<(Entry, u64)>,
    /// The last backup from which the latest state could not be reached.
    unusable: Option<Entry>,
    /// The backups with damaged files, which retention must not count.
    pub(super) damaged: Vec<Entry>,
}

impl Scrub {
    /// Records a backup that was checked as it was written.
    pub(super) fn trust(&mut self, entry: Entry) {
        self.checked = Some((entry, 0));
    }

    /// Checks a backup and the ticks up to `end` if that is due. Returns false if a new backup has to replace them.
    pub(super) fn is_intact(
        &mut self,
        context: &Context,
        entry: Entry,
        end: Option<Position>,
        now: SystemTime,
    ) -> Result<bool> {
        let age = now.duration_since(entry.time).unwrap_or_default();
        let round = Some((entry, age.as_secs() / INTERVAL.as_secs()));
        if self.checked != round && self.unusable != Some(entry) {
            if let Some(damage) = self.find_damage(context, entry, end)? {
                let why = format!("{damage}, so a new full backup is needed");
                log::error!("{why}");
                context.reporter.found_damage(why);
                self.unusable = Some(entry);
            }
            self.checked = round;
        }
        Ok(self.unusable != Some(entry))
    }

    fn find_damage(
        &mut self,
        context: &Context,
        entry: Entry,
        end: Option<Position>,
    ) -> Result<Option<String>> {
        let (store, backup) = (&*context.store, Stored::of(&context.store, &entry.name()));
        let is_due = self.checked.is_some_and(|(known, _)| known == entry);
        let should_read = |sizes: Vec<u64>| {
            is_due
                || sizes.len() <= CHEAP_OBJECTS
                    && sizes.into_iter().fold(0, u64::saturating_add) <= CHEAP_BYTES
        };
        let Some(manifest) = backup.manifest()? else {
            return Ok(None);
        };
        // If a directory still serves the manifest, the fault lies in the file, as with a bad sector.
        let unreadable = |error: Unavailable| match store.local() {
            Some(_) if matches!(backup.manifest(), Ok(Some(_))) => Ok(vec![error.to_string()]),
            _ => Err(error),
        };
        if should_read(manifest.files.iter().map(|it| it.size).collect())
            && let Some(why) = backup.changed(&manifest.files).or_else(unreadable)?.first()
        {
            self.damaged.push(entry);
            return Ok(Some(format!("{backup} is damaged: {why}")));
        }
        let Some((base, end)) = manifest.changes.zip(end) else {
            return Ok(None);
        };
        // The scheduler has just listed the ticks of a backup that is new to it.
        if !is_due && end.number.saturating_sub(base.number) > CHEAP_OBJECTS as u64 {
            return Ok(None);
        }
        match lineage::runs(store)?.between(store, &base, &end)? {
            None => Ok(Some(format!("a change after {backup} is missing"))),
            Some(ticks) if should_read(ticks.iter().map(|it| it.size).collect()) => {
                Ok(damaged_ticks(store, &ticks)?.into_values().next())
            }
            Some(_) => Ok(None),
        }
    }
}
