//! Contents that are made while they are sent, so that their size does not matter.

use std::io::{self, BufWriter, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Bytes that are sent at once.
const CHUNK: usize = 64 << 10;

/// Chunks that wait for the client.
const WAITING_MAX: usize = 4;

/// A content that another thread writes.
#[derive(Debug)]
pub(super) struct Stream(Receiver<io::Result<Bytes>>);

/// The way to a [`Stream`]. It blocks while the client does not read.
#[derive(Debug)]
pub(super) struct StreamWriter(Sender<io::Result<Bytes>>);

impl Stream {
    /// Returns a stream, and the place for its content.
    pub(super) fn new() -> (StreamWriter, Stream) {
        let (sender, receiver) = channel(WAITING_MAX);
        (StreamWriter(sender), Stream(receiver))
    }
}

impl StreamWriter {
    /// Sends a part when the client has read those before.
    ///
    /// # Errors
    /// The client has gone.
    pub(super) async fn send(&self, part: Bytes) -> Result<(), &'static str> {
        let sent = self.0.send(Ok(part)).await;
        sent.map_err(|_| "the client has gone")
    }

    /// Returns when the client has gone.
    pub(super) async fn closed(&self) {
        self.0.closed().await;
    }

    /// Writes the whole content. If that fails, the client's connection ends in the middle, so that the client does not
    /// take a part for the whole.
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
