//! Makes one full backup, which contains all databases, and never the membership.
//!
//! ```text
//!   versions ─▶ files, checked ─▶ compressed, encrypted ─▶ still in charge? ─▶ final name ─▶ delete old backups
//! ```

use std::time::SystemTime;
use std::{fs, io};

use dq_vfs::{DamagedPage, PAGE_SIZE, Version};

use super::scheduler::Scheduler;
use crate::Result;
use crate::archive::stored::{Stored, quoted};
use crate::files::{HumanBytes, StagingDir, UNFINISHED, at, parent};
use crate::format::entry::{Entry, State};
use crate::format::packing::pack;
use crate::format::retention;
use crate::format::tick::Versions;
use crate::progress::Unobserved;
use crate::staging::write::{BackupDir, Content, Written, write_file};
use crate::store::check_free_space;

pub(super) const REPAIR: &str = "see \"Repair a corrupt database\" in docs/RECOVERY.md";

/// The scratch directories for files that wait for their upload, and for a database before it is packed.
const STAGE: &str = "backup";
const PLAIN: &str = "backup-plain";

impl Scheduler {
    /// Deletes what an earlier process left in the scratch directory.
    pub(super) fn clear_scratch(&self) -> Result<()> {
        for name in [STAGE, PLAIN] {
            let left = self.context.scratch.join(format!("{name}{UNFINISHED}"));
            match fs::remove_dir_all(&left) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(at(&left, &error).into());
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Writes, checks and publishes the backup that follows `before`. Returns false if another writer is in charge.
    pub(super) fn back_up(&mut self, now: SystemTime, before: Option<Entry>) -> Result<bool> {
        let (context, store) = (&self.context, &self.context.store);
        let entries = store.backups()?;
        // After the listing, so that no unfinished backup in it is a successor's.
        if !self.is_in_charge()? {
            return Ok(false);
        }
        self.delete_interrupted(&entries);
        // Before the state is taken, since the leader may check them in between.
        let of_c = context.source.databases_of_c()?;
        // Only now, so that a store that does not respond pins no pages.
        let (position, index, versions) = match self
            .ticker
            .as_ref()
            .map(|it| it.state_for_backup())
            .transpose()?
        {
            Some(Some((position, versions))) => (Some(position), None, versions),
            Some(None) => return Ok(false),
            None => context
                .sample()
                .map(|it| (None, Some(it.index), it.versions))?,
        };
        // Names give the order of the backups, so a slow clock must not put this one before its predecessor.
        let names = entries.iter().map(|entry| entry.time);
        let earliest = position.map_or(now, |_| names.fold(now, SystemTime::max));
        let mut entry = Entry {
            time: retention::free_time(earliest, &entries),
            state: State::Good,
        };
        let mut files = store.stage(&entry.name(), &context.scratch.join(STAGE))?;
        files
            .manifest
            .describe(position, context.settings.packing());
        (files.manifest.index, files.manifest.owner) = (index, context.ownership.tenure());
        let bytes = size(&versions);
        let corrupt = self.write(&mut files, versions)?;
        files.mark_as_of_c(&of_c);
        if !corrupt.is_empty() {
            entry.state = State::Corrupt;
        }
        let extent = if files.manifest.files.iter().any(|it| it.damaged) {
            "the intact databases"
        } else {
            "all databases"
        };
        let is_wanted = || Ok(self.is_in_charge()? && self.newest()? == before);
        if !store.publish(files, &entry, &is_wanted)? {
            log::info!("backup abandoned: another node leads, and will take the next one");
            return Ok(false);
        }
        let name = entry.name();
        // A node that led meanwhile may have taken it for a leftover.
        let is_whole = self.backup(&entry).has_its_files();
        if matches!(is_whole, Ok(false)) {
            store.delete_backup(&entry)?;
            bail!("{name} lost files while it was being written, so the older backups are kept");
        }
        self.scrub.trust(entry);
        context.reporter.set_restorable(position.map(|it| it.run));
        if let Err(error) = is_whole.and_then(|_| self.delete_old(&entry, None)) {
            log::warn!("cannot delete old backups in {store}: {error}");
        }
        self.newest()?;
        if !corrupt.is_empty() {
            let corrupt = corrupt.join(", ");
            bail!("{name} has {extent}, but these are corrupt: {corrupt}; repair them, {REPAIR}");
        }
        let (size, took) = (
            HumanBytes(bytes),
            now.elapsed().unwrap_or_default().as_secs_f32(),
        );
        log::info!("backup {name} is in {store}: {size}, written in {took:.1} s");
        Ok(true)
    }

    /// Writes the databases and returns the corrupt ones.
    fn write(&self, files: &mut BackupDir, versions: Versions) -> Result<Vec<String>> {
        if !self.context.settings.compress {
            check_free_space(
                parent(files.path()),
                self.context.source.directory(),
                size(&versions),
                versions.len(),
            )?;
        }
        let mut corrupt = Vec::new();
        for (name, version) in versions {
            let (written, name) = (self.write_one(files, &name, &version), quoted(&name));
            let written = match written {
                Ok(written) => written,
                Err(error) => {
                    let page = error.downcast::<DamagedPage>()?;
                    files.add_damaged(&page)?;
                    corrupt.push(format!("{name} (left out, since {page})"));
                    continue;
                }
            };
            if let Some(warning) = written.warning {
                log::warn!("database {name} is usable, but SQLite's check reports: {warning}");
            }
            corrupt.extend(written.corruption.map(|why| format!("{name} ({why})")));
        }
        Ok(corrupt)
    }

    fn write_one(&self, files: &mut BackupDir, name: &[u8], version: &Version) -> Result<Written> {
        let (settings, scratch) = (&self.context.settings, &self.context.scratch);
        let content = Content::Live(name.to_vec(), version.clone());
        if files.manifest.packing.is_plain() {
            return files.write(&self.vfs, name, content, None, &Unobserved);
        }
        // SQLite can only check a plain file, which must not touch the store. The packed one may share its disk.
        check_free_space(
            scratch,
            self.context.source.directory(),
            2 * bytes(version),
            2,
        )?;
        let directory = StagingDir::create(&scratch.join(PLAIN))?;
        let plain = directory.path().join("database");
        let written = write_file(&self.vfs, content, &plain, None, &Unobserved)?;
        files.add(name, |to| {
            let packed = pack(&plain, to, settings.compress, &settings.recipients);
            packed.map_err(|error| at(to, &error).into())
        })?;
        Ok(written)
    }

    /// Deletes what interrupted backups have left, since the next one may need the space.
    fn delete_interrupted(&self, entries: &[Entry]) {
        let store = &self.context.store;
        for entry in entries.iter().filter(|it| it.state == State::Unfinished) {
            if matches!(Stored::unmarked(store, entry), Ok(None))
                && let Err(error) = store.delete_backup(entry)
            {
                log::warn!("cannot delete {} in {store}: {error}", entry.name());
            }
        }
    }
}

fn bytes(version: &Version) -> u64 {
    u64::from(version.page_count()) * PAGE_SIZE as u64
}

pub(super) fn size(versions: &Versions) -> u64 {
    versions.values().map(bytes).sum()
}
