//! Per-connection state of an HTTP client.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use dq_os::lock;
use dq_tls::Peer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::auth::Access;
use super::quota::Permit;
use super::response::Failure;

pub(super) const STOPPING: &str = "the node is stopping";

/// What the server needs to know about a client to choose which connection to evict, and to enforce its rights and
/// limits.
pub(super) struct Client {
    address: IpAddr,
    /// Its certificate, if it has presented one.
    peer: OnceLock<Peer>,
    /// The last request that was admitted, whose response may still be streaming.
    last_access: Mutex<Option<Arc<Access>>>,
    /// A request has arrived completely and has no response yet.
    is_waiting: AtomicBool,
    /// Cloned by responses, which keep the connection busy after their handler returns.
    kept: Arc<()>,
    /// Set once the connection counts as a watch stream.
    stream: Mutex<Option<Permit>>,
    stopping: watch::Receiver<Option<Instant>>,
}

impl Client {
    /// `stopping` is set to the end of the grace period when the server stops.
    pub(super) fn new(peer: SocketAddr, stopping: watch::Receiver<Option<Instant>>) -> Client {
        Client {
            address: peer.ip().to_canonical(),
            peer: OnceLock::new(),
            last_access: Mutex::default(),
            is_waiting: AtomicBool::new(false),
            kept: Arc::default(),
            stream: Mutex::default(),
            stopping,
        }
    }

    /// Resolves when the server stops, for endless responses.
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.clone();
        async move {
            // An error also means that it has stopped.
            let _ = stopping.wait_for(Option::is_some).await;
        }
    }

    /// Awaits `future`.
    ///
    /// # Errors
    /// The server is stopping, and its grace period has ended first.
    pub(super) async fn until_stopped<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let stopped = async {
            self.stopping().await;
            let end = *self.stopping.borrow();
            sleep_until(end.unwrap_or_else(Instant::now)).await;
        };
        tokio::select! {
            biased;
            output = future => Ok(output),
            () = stopped => Err(Failure::unavailable(STOPPING)),
        }
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    /// Records the certificate of the handshake.
    pub(super) fn presented(&self, peer: Peer) {
        self.peer.get_or_init(|| peer);
    }

    pub(super) fn peer(&self) -> Option<&Peer> {
        self.peer.get()
    }

    pub(super) fn admitted(&self, access: Arc<Access>) {
        *lock(&self.last_access) = Some(access);
    }

    pub(super) fn last_access(&self) -> Option<Arc<Access>> {
        lock(&self.last_access).clone()
    }

    /// Returns whether a request is in flight. One that is still being sent does not count, or slow clients could lock
    /// others out.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed) || Arc::strong_count(&self.kept) > 1
    }

    /// Awaits `future`. Meanwhile the connection may be evicted like an idle one.
    pub(super) async fn idle_during<T>(&self, future: impl Future<Output = T>) -> T {
        let was_waiting = self.is_waiting.swap(false, Ordering::Relaxed);
        let output = future.await;
        self.is_waiting.store(was_waiting, Ordering::Relaxed);
        output
    }

    /// Marks the connection as busy until the returned guard is dropped.
    pub(super) fn keep(&self) -> Arc<()> {
        self.kept.clone()
    }

    /// Counts the connection against the stream limit. It is never evicted, and closes after this response.
    pub(super) fn begin_stream(&self, permit: Permit) {
        *lock(&self.stream) = Some(permit);
    }

    pub(super) fn is_stream(&self) -> bool {
        lock(&self.stream).is_some()
    }

    /// Records that the connection has closed.
    pub(super) fn closed(&self) {
        *lock(&self.stream) = None;
    }

    /// Records that a request has arrived completely.
    pub(super) fn request_received(&self) {
        self.is_waiting.store(true, Ordering::Relaxed);
    }

    /// Returns a guard that marks the request as finished when it is dropped.
    pub(super) fn serve(&self) -> Served<'_> {
        Served(self)
    }
}

/// A guard for a request that is being served.
pub(super) struct Served<'c>(&'c Client);

impl Drop for Served<'_> {
    fn drop(&mut self) {
        self.0.is_waiting.store(false, Ordering::Relaxed);
    }
}
