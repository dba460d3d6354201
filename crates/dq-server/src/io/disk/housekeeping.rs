//! The periodic work on the data directory. It waits for the disk, so it runs on a thread of its own.

use std::sync::Arc;

use dq_raft::FsDisk;

use super::checkpoint::Checkpoints;
use super::erasure_marker::ErasureMarker;
use super::file_scrubber::FileScrubber;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::host::Host;
use crate::node::Input;

/// Frees the slots that no checkpoint needs, looks for files that have been deleted or damaged, and ends with a host report.
pub(super) fn run(
    checkpoints: &Checkpoints<FsDisk>,
    (erasure, is_erasing): (&ErasureMarker, bool),
    scrubber: &Arc<FileScrubber>,
    host: &Host,
    mailbox: &Mailbox,
) {
    // First, so that the report counts the freed space.
    checkpoints.tidy();
    if host.is_emptied() {
        mailbox.report(Input::DirectoryEmptied);
    } else {
        erasure.set(is_erasing);
        if let Some(index) = checkpoints.lost() {
            mailbox.report(Input::SnapshotUnreadable(index));
        }
        scrubber.poll();
    }
    mailbox.send(Mail::Host(host.report().into()));
}
