//! The client behind a connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// A client, as far as it decides which connection is closed for others, and which request is served next.
#[derive(Debug)]
pub(super) struct Client {
    address: IpAddr,
    /// A request has arrived completely, and is not answered.
    is_waiting: AtomicBool,
    /// Shared by what keeps the connection beyond that.
    kept: Arc<()>,
    stopping: watch::Receiver<bool>,
}

impl Client {
    /// `stopping` is set when the server stops.
    pub(super) fn new(peer: SocketAddr, stopping: watch::Receiver<bool>) -> Client {
        Client {
            address: peer.ip().to_canonical(),
            is_waiting: AtomicBool::new(false),
            kept: Arc::default(),
            stopping,
        }
    }

    /// Returns when the server stops, for answers without an end.
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.clone();
        async move {
            // An error means that it has stopped.
            let _ = stopping.wait_for(|is_stopping| *is_stopping).await;
        }
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns whether the connection has a request that is being answered. One that is still being sent does not count:
    /// clients could keep others out with it.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed) || Arc::strong_count(&self.kept) > 1
    }

    /// Lets the connection count as one with a request, until the returned value is dropped: for long answers.
    pub(super) fn keep(&self) -> Arc<()> {
        self.kept.clone()
    }

    /// Notes that a request has arrived completely.
    pub(super) fn has_asked(&self) {
        self.is_waiting.store(true, Ordering::Relaxed);
    }

    /// Notes that the request is answered, when the returned value is dropped.
    pub(super) fn serve(&self) -> Served<'_> {
        Served(self)
    }
}

/// The time in which a request is served.
pub(super) struct Served<'c>(&'c Client);

impl Drop for Served<'_> {
    fn drop(&mut self) {
        self.0.is_waiting.store(false, Ordering::Relaxed);
    }
}
