//! Messages from readers to the event loop.

use std::sync::Arc;

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::Sender;

use super::invalidation::{Bell, WatchId, Watched};
use super::registry::ConfirmationSender;
use super::shared::{Database, ReaderPin};
use crate::freshness::Wait;
use crate::node::request::read_confirmation::ReadId;

/// A reader's report or request.
#[derive(Debug)]
pub(crate) enum ReaderMail {
    /// The host application is opening a reader on this database.
    Reader(Bytes, Sender<Arc<Database>>),
    /// The host application needs the node's standing.
    Activate,
    /// Reply with the databases that may have idle connections.
    Databases(Sender<Vec<Arc<Database>>>),
    /// Wake this when the database changes.
    Changes(Bytes, Arc<AtomicWaker>),
    /// The host application has run a watched query.
    Watch(Box<Watched>),
    /// A watch is waiting for confirmation that the local data is current.
    Confirm(WatchId, Bell),
    /// A watch of this database has ended.
    WatchEnded(Bytes, WatchId),
    /// A reader has opened a connection.
    ReaderPin(Arc<ReaderPin>),
    /// A read is waiting for the applied versions to be recent enough.
    Read(ReadId, Wait, ConfirmationSender),
    /// A read has given up waiting, or a read of an old version has finished.
    ReadEnded(ReadId),
}
