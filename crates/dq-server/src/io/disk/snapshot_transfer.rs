//! Snapshot transfer between nodes: sending a snapshot to a lagging peer, and receiving one from the leader.
//!
//! Each transfer has its own thread and stream. The receiver stores the data and loads the databases in a single pass.
//! A checkpoint travels as an ordinary snapshot, and each side decides for itself how it stores one.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, Cursor, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use crossbeam_channel::{Sender, unbounded};
use dq_raft::disk::Disk;
use dq_raft::{Compression, FsDisk, Message, SnapshotMeta, SnapshotWriter, discard_snapshot};
use dq_vfs::{DamagedPage, Vfs};

use super::checkpoint::Checkpoints;
use super::snapshot;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::dial::Connector;
use crate::io::sys::threads;
use crate::node::raft::codec;
use crate::node::sessions::connection::ConnId;
use crate::node::{IncomingSnapshotError, Input, ReceivedSnapshot, databases};

/// The chunk size for sending a snapshot.
const CHUNK_BYTES: usize = 256 * 1024;

/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The transfer fails if the peer accepts no data for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Stores incoming snapshots.
#[derive(Debug)]
pub struct Receiver {
    disk: FsDisk,
    checkpoints: Arc<Checkpoints<FsDisk>>,
    compression: Compression,
    vfs: Arc<Vfs>,
    mailbox: Mailbox,
    arriving: HashMap<ConnId, Sender<Bytes>>,
}

impl Receiver {
    /// Returns a receiver that writes snapshots to `disk` under temporary names.
    pub fn new(
        disk: FsDisk,
        checkpoints: Arc<Checkpoints<FsDisk>>,
        compression: Compression,
        vfs: Arc<Vfs>,
        mailbox: Mailbox,
    ) -> Receiver {
        Receiver {
            disk,
            checkpoints,
            compression,
            vfs,
            mailbox,
            arriving: HashMap::new(),
        }
    }

    /// Starts receiving a snapshot of `size` bytes.
    pub fn begin(&mut self, conn: ConnId, meta: SnapshotMeta, size: u64) {
        let (sender, chunks) = unbounded();
        let (disk, compression) = (self.disk.clone(), self.compression);
        let (vfs, mailbox) = (self.vfs.clone(), self.mailbox.clone());
        let checkpoints = Arc::clone(&self.checkpoints);
        let store = move || {
            let stored = |size| mailbox.report(Input::SnapshotStored(conn, size));
            let received = match checkpoints.begin(size).transpose() {
                Some(begun) => {
                    let mut stream = Stream::new(chunks.iter(), size, |chunk| {
                        stored(chunk.len());
                        Ok(())
                    });
                    (begun.and_then(|begun| begun.receive(meta, &mut stream)))
                        .inspect(|(_, databases)| databases::log_damages(databases, &vfs))
                        .map_err(IncomingSnapshotError::Load)
                }
                None => SnapshotWriter::create(disk, meta, size, compression)
                    .map_err(IncomingSnapshotError::Store)
                    .and_then(|writer| receive(writer, size, &vfs, chunks.iter(), stored)),
            };
            if let Some(error) = checkpoints.failed_sync() {
                mailbox.send(Mail::DiskFailed(error.clone()));
            }
            mailbox.send(Mail::SnapshotReceived(conn, Box::new(received)));
        };
        match threads::spawn(&format!("dq-receive-{conn}"), &self.mailbox, store) {
            Ok(_) => {
                self.arriving.insert(conn, sender);
            }
            Err(error) => {
                let failed = Box::new(Err(IncomingSnapshotError::Spawn(error)));
                self.mailbox.send(Mail::SnapshotReceived(conn, failed));
            }
        }
    }

    /// Queues a chunk of data. The node bounds the queue by pausing the connection.
    pub fn data(&self, conn: ConnId, bytes: Bytes) {
        if let Some(chunks) = self.arriving.get(&conn) {
            // If the thread has exited, it has already reported why.
            let _ = chunks.send(bytes);
        }
    }

    /// Records that no more data will arrive on a connection.
    pub fn ended(&mut self, conn: ConnId) {
        self.arriving.remove(&conn);
    }

    /// Removes the temporary files of a snapshot that Raft does not need.
    pub fn discard(&self, meta: &SnapshotMeta) {
        discard_snapshot(&self.disk, meta);
    }
}

/// Stores a snapshot of `size` bytes and loads its databases in the same pass. `stored` is called with the size of each
/// chunk written. `chunks` ends early if the connection closes.
///
/// # Errors
/// Why the snapshot is unusable. Its files are removed.
pub fn receive<D: Disk>(
    mut writer: SnapshotWriter<D>,
    size: u64,
    vfs: &Arc<Vfs>,
    chunks: impl Iterator<Item = Bytes>,
    mut stored: impl FnMut(usize),
) -> ReceivedSnapshot {
    let loaded = snapshot::read_snapshot(&mut Stream::new(chunks, size, |chunk| {
        writer.write(chunk).map_err(io::Error::other)?;
        stored(chunk.len());
        Ok(())
    }));
    match loaded {
        Ok(databases) => {
            databases::log_damages(&databases, vfs);
            let meta = writer.finish().map_err(IncomingSnapshotError::Store)?;
            Ok((meta, databases))
        }
        Err(error) => {
            writer.abort();
            Err(IncomingSnapshotError::Load(error))
        }
    }
}

/// A reader over the incoming chunks that passes each one to `take` before returning its bytes.
struct Stream<I, F> {
    chunks: I,
    current: Bytes,
    left: u64,
    take: F,
}

impl<I, F: FnMut(&[u8]) -> io::Result<()>> Stream<I, F> {
    fn new(chunks: I, size: u64, take: F) -> Stream<I, F> {
        Stream {
            chunks,
            current: Bytes::new(),
            left: size,
            take,
        }
    }
}

impl<I: Iterator<Item = Bytes>, F: FnMut(&[u8]) -> io::Result<()>> Read for Stream<I, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            if self.left == 0 {
                return Ok(0);
            }
            self.current = self.chunks.next().ok_or(io::ErrorKind::UnexpectedEof)?;
            self.left = self.left.saturating_sub(self.current.len() as u64);
            (self.take)(&self.current)?;
        }
        let size = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..size]);
        Ok(size)
    }
}

/// A reader over the parts of an [image](snapshot::image), with what is left of the current one.
struct Concatenated<'a, I>(I, Cursor<Cow<'a, [u8]>>);

impl<'a, I: Iterator<Item = Result<Cow<'a, [u8]>, DamagedPage>>> Read for Concatenated<'a, I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = self.1.read(buffer)?;
        while filled < buffer.len()
            && let Some(part) = self.0.next()
        {
            self.1 = Cursor::new(part?);
            filled += self.1.read(&mut buffer[filled..])?;
        }
        Ok(filled)
    }
}

/// The largest snapshot that C dqlite accepts in releases after 1.18.6. It closes the connection on a larger one.
const C_SNAPSHOT_BYTES_MAX: u64 = 500 << 20;

/// Adds a hint about C dqlite's size limit to the error, if that may be the cause.
fn add_size_hint(error: io::Error, size: u64) -> io::Error {
    let is_closed = matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    );
    if !is_closed || size <= C_SNAPSHOT_BYTES_MAX {
        return error;
    }
    let why =
        "C dqlite 1.18.7 and later accept 500 MiB at most, so replace such a node with a dq node";
    io::Error::new(error.kind(), format!("{error}; {why}"))
}

/// An outgoing snapshot transfer.
pub(super) struct OutgoingSnapshot<'a> {
    pub(super) to: u64,
    pub(super) mailbox: &'a Mailbox,
    pub(super) cancelled: &'a AtomicBool,
    pub(super) reported: Instant,
    /// Set if the snapshot cannot be read from the disk.
    pub(super) unreadable: bool,
}

impl OutgoingSnapshot<'_> {
    pub(super) fn send(
        &mut self,
        (disk, checkpoints): (&FsDisk, &Checkpoints<FsDisk>),
        connector: &Connector,
        address: &str,
        term: u64,
        meta: SnapshotMeta,
    ) -> io::Result<()> {
        let checkpoint = checkpoints.get(&meta);
        let (size, mut reader): (u64, Box<dyn Read>) = match &checkpoint {
            Some(checkpoint) => {
                let parts = snapshot::image(&checkpoint.databases);
                let reader = Concatenated(parts, Cursor::default());
                (
                    snapshot::image_size(&checkpoint.databases),
                    Box::new(reader),
                )
            }
            None => {
                let opened = snapshot::open_to_send(disk, &meta);
                // If the file is gone, a newer snapshot has replaced it, and reporting it as unreadable is harmless.
                self.unreadable = opened.is_err();
                let reader = opened.map_err(io::Error::other)?;
                (reader.size(), Box::new(reader))
            }
        };
        let head = codec::encode(&Message::InstallSnapshot { term, meta }, size)
            .ok_or_else(|| io::Error::other("larger than peers accept"))?;
        log::info!("sending a snapshot of {size} bytes to node {}", self.to);
        let mut stream = connector.open_peer_stream(self.to, address)?;
        stream.limit(PROGRESS_INTERVAL, STALL_TIMEOUT)?;
        for chunk in head {
            stream.write_all(&chunk)?;
        }
        let mut stream_is_open = true;
        let handed_on = snapshot::hand_on_snapshot(&mut reader, CHUNK_BYTES, |chunk| {
            let written = stream.write_all(chunk).and_then(|()| self.progress());
            stream_is_open = written.is_ok();
            written
        });
        // A new checkpoint would name the same damaged page.
        self.unreadable = checkpoint.is_none() && stream_is_open && handed_on.is_err();
        handed_on.map_err(|error| add_size_hint(error, size))?;
        let mut chunk = [0; 256];
        // The peer reads all the data before it sees our shutdown. A dq node closes its side once it has verified and
        // stored the snapshot, whereas C dqlite does so immediately.
        stream.finish()?;
        loop {
            match stream.read(&mut chunk) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if is_timeout(&error) => {}
                // The peer's next Raft response will show whether it received everything.
                Err(_) => return Ok(()),
            }
            self.progress()?;
        }
    }

    /// Checks for cancellation and periodically reports progress.
    fn progress(&mut self) -> io::Result<()> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the transfer was cancelled"));
        }
        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            self.reported = Instant::now();
            self.mailbox.report(Input::SnapshotProgress(self.to));
        }
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_dqlite_limit_is_named_only_for_large_snapshots() {
        let message = |kind: io::ErrorKind, size| add_size_hint(kind.into(), size).to_string();
        let large = C_SNAPSHOT_BYTES_MAX + 1;
        assert!(message(io::ErrorKind::BrokenPipe, large).contains("500 MiB"));
        assert!(!message(io::ErrorKind::BrokenPipe, large - 1).contains("MiB"));
        assert!(!message(io::ErrorKind::TimedOut, large).contains("MiB"));
    }
}
