//! Streaming response bodies, with backpressure.

use std::io::{self, BufWriter, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Bytes per chunk.
const CHUNK: usize = 64 << 10;

/// Chunks buffered for the client.
const WAITING_MAX: usize = 4;

/// A body that another thread writes.
#[derive(Debug)]
pub(super) struct Stream(Receiver<io::Result<Bytes>>);

/// The writing end of a [`Stream`]. It blocks while the client is not reading.
#[derive(Debug)]
pub(super) struct StreamWriter(Sender<io::Result<Bytes>>);

impl Stream {
    /// Returns both ends of a new stream.
    pub(super) fn new() -> (StreamWriter, Stream) {
        let (sender, receiver) = channel(WAITING_MAX);
        (StreamWriter(sender), Stream(receiver))
    }
}

impl StreamWriter {
    /// Sends a chunk, waiting for the client to read earlier ones.
    ///
    /// # Errors
    /// The client has disconnected.
    pub(super) async fn send(&self, part: Bytes) -> Result<(), &'static str> {
        let sent = self.0.send(Ok(part)).await;
        sent.map_err(|_| "the client has disconnected")
    }

    /// Resolves when the client has disconnected.
    pub(super) async fn closed(&self) {
        self.0.closed().await;
    }

    /// Writes the whole body. On failure the connection is aborted, so that the client cannot mistake a part for the
    /// whole.
    pub(super) fn fill(self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) {
        let failed = self.0.clone();
        let mut out = BufWriter::with_capacity(CHUNK, self);
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            log::warn!("HTTP response aborted: {error}");
            // The client may be gone.
            let _ = failed.blocking_send(Err(io::Error::other(error.to_string())));
        }
    }
}

impl Write for StreamWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK)];
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(part)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Body for Stream {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let next = self.0.poll_recv(context);
        next.map(|part| part.map(|part| part.map(Frame::data)))
    }
}
