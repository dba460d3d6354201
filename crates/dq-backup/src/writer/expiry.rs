//! Deletes the full backups and ticks that the retention policy no longer needs.

use std::time::SystemTime;

use super::scheduler::Scheduler;
use crate::Result;
use crate::archive::lineage::Lineage;
use crate::archive::runs::{LAST, Runs};
use crate::archive::stored::Stored;
use crate::format::entry::{Entry, State};
use crate::format::position::Position;
use crate::format::retention::{obsolete, oldest_needed, oldest_unexpired};
use crate::format::timing::RETRY;

impl Scheduler {
    /// Deletes what `newest`, which must be whole, has made obsolete. While backups fail, the promised period ends at
    /// `now` instead, or else a full store would stay full.
    pub(super) fn delete_old(&self, newest: &Entry, now: Option<SystemTime>) -> Result<()> {
        let (store, settings) = (&self.context.store, &self.context.settings);
        let every = settings.every;
        let keep = self.context.source.others()?.keep(settings)?;
        let keep = keep.max(self.context.ownership.retention()?.count(every)) as usize;
        let lineage = Lineage::read(&**store)?;
        let (runs, listed) = (lineage.runs(&**store)?, lineage.backups(&**store)?);
        // Later names are a successor's, unless a clock was wrong.
        let is_overtaken = listed
            .iter()
            .any(|it| it.time > newest.time && it.state != State::Unfinished);
        if self.context.source.term().is_none() || (self.ticker.is_some() && is_overtaken) {
            return Ok(());
        }
        let mut counted = self.subject_to_retention(listed.clone(), newest, keep);
        let (mut backups, mut unread) = (Vec::new(), None);
        for entry in listed
            .into_iter()
            .filter(|it| it.state != State::Unfinished)
        {
            match self.backup(&entry).position() {
                Err(error) if !counted.contains(&entry) => unread = Some(error),
                position => backups.push((entry, position?)),
            }
        }
        // A deposed writer's last backup may lie on a branch that the stream does not continue.
        let head = runs.highest().unwrap_or_default();
        let is_dead =
            |it: &Position| it.run.stream == head.stream && !runs.leads_to(it, head, LAST);
        let dead = backups
            .iter()
            .filter(|(_, it)| it.as_ref().is_some_and(is_dead));
        let dead: Vec<Entry> = dead.map(|(entry, _)| *entry).collect();
        let dead: Vec<Entry> = counted.extract_if(.., |it| dead.contains(it)).collect();

        // Also on a node that lacks --backup-changes-every, which must not delete what the others have promised.
        let is_dated_right = |entry: &Entry| entry.time <= newest.time + RETRY;
        let dated = backups
            .iter()
            .filter(|(it, _)| counted.contains(it) && is_dated_right(it));
        let dated: Vec<_> = dated
            .map(|(entry, position)| (entry.time, *position))
            .collect();
        let unexpired = now.and_then(|now| oldest_unexpired(&dated, now, every, keep));
        let needed = oldest_needed(&dated, every, keep).map(|it| it.max(unexpired.unwrap_or(it)));
        let has_expired = |entry: &Entry| needed.is_some_and(|needed| entry.time < needed);
        let mut obsolete = obsolete(counted.clone(), newest, keep);
        obsolete.retain(|entry| match entry.state {
            State::Unfinished => entry.time < newest.time,
            _ => needed.is_none() || has_expired(entry) || !is_dated_right(entry),
        });
        obsolete.extend(dead.into_iter().filter(has_expired));

        // One backup that cannot be deleted must not keep the others.
        let mut result = Ok(());
        for entry in obsolete {
            match store.delete_backup(&entry) {
                Ok(()) => {
                    log::info!("deleted the expired backup {}", entry.name());
                    backups.retain(|(other, _)| *other != entry);
                }
                Err(error) => result = Err(error.into()),
            }
        }
        // A backup that cannot be read may need any of the ticks.
        unread.map_or(Ok(()), Err)?;
        // A backup that only stays for the operator to look at must not keep its ticks forever.
        backups.retain(|(entry, _)| counted.contains(entry) || !has_expired(entry));
        let kept: Vec<_> = backups
            .into_iter()
            .filter_map(|(_, position)| position)
            .collect();
        (result.and(self.delete_old_ticks(&runs, &kept)))
            .and(self.delete_old_records(&lineage, &runs))
    }

    /// Deletes the records of runs that have no ticks left. A higher run may have yet to store its first.
    fn delete_old_records(&self, lineage: &Lineage, runs: &Runs) -> Result<()> {
        for (run, tenure) in runs.tenures.range(..runs.highest().unwrap_or_default()) {
            if lineage.has_run(*run, tenure) && runs.own.binary_search(run).is_err() {
                self.context.store.delete(&run.path_of_record(tenure))?;
            }
        }
        Ok(())
    }

    /// Deletes the ticks that precede all full backups of their stream.
    fn delete_old_ticks(&self, runs: &Runs, kept: &[Position]) -> Result<()> {
        let live = runs
            .highest()
            .filter(|it| self.ticker.is_some() && !it.is_format_1());
        let own = self
            .ticker
            .as_ref()
            .and_then(|it| it.position())
            .map(|it| it.run);
        let stored = self.context.reporter.last_stored();
        let stored = stored.filter(|it| Some(it.run) == own && own == live);
        for run in &runs.own {
            let bases = kept.iter().filter(|it| it.run.stream == run.stream);
            let first = match bases.map(|it| it.number).min() {
                Some(number) => number,
                // Only its writer knows that its first backup is not under way.
                None if live.is_some_and(|it| it.stream == run.stream) => {
                    stored.map_or(0, |it| it.number)
                }
                None => LAST,
            };
            run.delete_before(&*self.context.store, first)?;
        }
        Ok(())
    }

    /// Leaves out the backups that must be neither counted nor deleted. They stay for the operator to look at.
    fn subject_to_retention(
        &self,
        mut entries: Vec<Entry>,
        newest: &Entry,
        keep: usize,
    ) -> Vec<Entry> {
        let mut follows_manifest = false;
        entries.retain(|entry| !self.scrub.damaged.contains(entry));
        // A backup that has lost files, or its manifest, must not displace an intact one.
        entries.retain(|entry| {
            if entry.state != State::Good || entry == newest {
                return true;
            }
            let backup = self.backup(entry);
            let has_manifest = backup.manifest().is_ok_and(|manifest| manifest.is_some());
            follows_manifest |= has_manifest;
            let is_whole = backup.has_its_files().unwrap_or_else(|error| {
                log::warn!(
                    "cannot check backup {}, so it is kept: {error}",
                    entry.name()
                );
                false
            });
            is_whole && (has_manifest || !follows_manifest || entry.time > newest.time)
        });
        // One that only lacks its marker can be restored, so it stays until enough good ones are newer.
        let good = entries.iter().filter(|entry| entry.state == State::Good);
        let mut good = good.filter(|entry| entry.time <= newest.time);
        let oldest_kept = good.nth_back(keep - 1).map(|entry| entry.time);
        entries.retain(|entry| {
            entry.state != State::Unfinished
                || oldest_kept.is_some_and(|oldest| entry.time < oldest)
                || matches!(Stored::unmarked(&self.context.store, entry), Ok(None))
        });
        entries
    }
}
