//! Host health information: free disk space, certificate expiry, damaged pages and backups.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use dq_os::disk::Space;
use dq_os::lock;
use dq_tls::{Expiry, TlsConfig};
use dq_wire::disk::names::LOCK_FILE;
use dq_wire::{BackupSettings, HostReport};

use crate::io::net::tls::PlainToken;
use crate::metrics::{BackupMetrics, unix_seconds};

const METADATA: [&str; 2] = ["metadata1", "metadata2"];

/// The sources of the host report.
#[derive(Debug)]
pub(crate) struct Host {
    /// The data directory.
    pub dir: PathBuf,
    tls: Option<TlsConfig>,
    pub plain: PlainToken,
    backups: Mutex<Backups>,
    /// The number of stored pages that are known to be damaged, and of those that have been repaired.
    pub damaged_pages: AtomicU64,
    pub repaired_pages: AtomicU64,
    /// How often a snapshot or a segment of the log was found to be damaged.
    pub damaged_files: AtomicU64,
    pub has_invalid_passwords: AtomicBool,
}

/// The state of the backups that the host application takes, if any.
#[derive(Debug, Default)]
pub(crate) struct Backups {
    pub metrics: Option<BackupMetrics>,
    /// The error of the last backup, if it failed.
    pub failure: Option<String>,
    pub settings: BackupSettings,
}

impl Host {
    /// Returns the host of a node with this directory and these certificates.
    pub(crate) fn new(dir: PathBuf, tls: Option<TlsConfig>) -> Host {
        Host {
            // The application may change its working directory.
            dir: std::path::absolute(&dir).unwrap_or(dir),
            tls,
            plain: PlainToken::default(),
            backups: Mutex::default(),
            damaged_pages: AtomicU64::new(0),
            repaired_pages: AtomicU64::new(0),
            damaged_files: AtomicU64::new(0),
            has_invalid_passwords: AtomicBool::new(false),
        }
    }

    /// Returns when the certificates in each file expire.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.tls.as_ref().map_or(Vec::new(), TlsConfig::expiries)
    }

    /// Locks the state of the backups.
    pub(crate) fn backups(&self) -> MutexGuard<'_, Backups> {
        lock(&self.backups)
    }

    /// Returns the size and free space of the directory's file system, in bytes.
    pub(crate) fn disk(&self) -> Option<(u64, u64)> {
        Space::at(&self.dir).ok().map(|it| (it.size, it.free))
    }

    /// Returns whether the directory has been emptied or removed. Writes to open files still succeed then.
    pub(crate) fn is_emptied(&self) -> bool {
        let is_gone = |name: &str| matches!(self.dir.join(name).try_exists(), Ok(false));
        // An election writes the metadata files anew.
        let has_only_metadata = || {
            std::fs::read_dir(&self.dir).is_ok_and(|entries| {
                (entries.flatten()).all(|it| METADATA.iter().any(|name| it.file_name() == *name))
            })
        };
        is_gone(LOCK_FILE) && (METADATA.into_iter().all(is_gone) || has_only_metadata())
    }

    /// Builds the current report. Do not call this on the event loop, because the disk may be slow.
    pub(crate) fn report(&self) -> HostReport {
        let mut report = HostReport::default();
        report.commit = option_env!("DQ_COMMIT").unwrap_or_default().to_owned();
        if let Some((size, free)) = self.disk() {
            (report.disk_size, report.disk_free) = (Some(size), Some(free));
        }
        if let Some(first) = self.expiries().into_iter().min_by_key(|expiry| expiry.at) {
            report.certificate = Some(first.file.display().to_string());
            report.certificate_expires = Some(unix_seconds(first.at));
        }
        if let Some(tls) = &self.tls {
            report.reload_failure = tls.reload_failure();
            report.is_reload_overdue = tls.is_reload_overdue();
            report.is_closed_to_old_secrets = tls.is_closed_to_old_secrets();
        }
        report.has_invalid_passwords = self.has_invalid_passwords.load(Ordering::Relaxed);
        let allows_plain = self.tls.as_ref().is_some_and(TlsConfig::allows_plain);
        report.plain_connections = allows_plain.then(|| Arc::strong_count(&self.plain) as u64 - 1);
        report.damaged_pages = self.damaged_pages.load(Ordering::Relaxed);
        let backups = self.backups();
        report.last_backup = backups.metrics.and_then(|m| m.last_good).map(unix_seconds);
        let restorable = backups.metrics.and_then(|m| m.restorable_until);
        report.restorable_until = restorable.map(unix_seconds);
        let gap = backups.metrics.and_then(|m| m.last_gap);
        report.backup_gap_from = gap.map(|(from, _)| unix_seconds(from));
        report.backup_gap_to = gap.map(|(_, to)| unix_seconds(to));
        report.backup_failure = backups.failure.clone();
        report.backup_settings = Some(backups.settings.clone());
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_stays_emptied_after_an_election() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path().to_owned(), None);
        std::fs::write(dir.path().join("metadata1"), "").unwrap();
        assert!(host.is_emptied());
        std::fs::write(dir.path().join("open-1"), "").unwrap();
        assert!(!host.is_emptied(), "only the lock file is missing");
    }
}
