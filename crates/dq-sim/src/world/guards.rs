//! The index check and the backup location, which a node's gate waits for.

use dq_server::internals::BackupLocation;
use dq_server::internals::node::{IndexCheck, Progress};
use dq_wire::sqlite_header::IndexedBy;

use super::*;

impl World {
    /// Reports the location to a node that has started, well before its clients would go on without it.
    pub(super) fn read_backup_location(&mut self, node: usize) {
        if self.plan.has_foreign_location {
            let location =
                BackupLocation::Foreign("this new cluster takes only a restore".to_owned());
            let later = self.rng.below(2 * SECOND);
            self.mail_after(later, node, Mail::Input(Input::BackupLocation(location)));
        }
    }

    /// Lets a check take a while. It leaves the header to the next client that changes it.
    pub(super) fn check_indexes(&mut self, node: usize, check: Box<IndexCheck>) {
        *self.sites.entry("index-checks".to_owned()).or_default() += 1;
        let later = self.rng.between(10, 50) * MS;
        self.mail_after(
            later,
            node,
            Mail::Input(Input::IndexesChecked(check, Progress::Done)),
        );
    }

    /// Checks that no job writes to another SQLite's indexes before this leader has finished a check.
    pub(super) fn check_job(&mut self, node: usize, process: &Process, job: &Job) {
        let is_foreign = match IndexedBy::of(job.rights.head.sqlite_version()) {
            IndexedBy::Node(version) => version != process.sqlite_version,
            other => other == IndexedBy::CDqlite,
        };
        if is_foreign
            && job.rights.has_write_lock
            && !job.rights.head.holds_nothing()
            && process.checked_in != process.machine.driver().term()
        {
            self.fail_at(
                node,
                "writes before it has checked another SQLite's indexes",
            );
        }
    }
}
