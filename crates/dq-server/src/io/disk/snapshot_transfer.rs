//! Snapshot transfer between nodes: sending a snapshot to a lagging peer, and receiving one from the leader.
//!
//! Each transfer has its own thread and stream. The receiver stores the data and loads the databases in a single pass.

use std::collections::HashMap;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use crossbeam_channel::{Sender, unbounded};
use dq_raft::disk::Disk;
use dq_raft::{Compression, FsDisk, SnapshotMeta, SnapshotWriter, discard_snapshot};
use dq_vfs::Vfs;

use super::snapshot;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::databases::database;
use crate::node::databases::replay::Databases;
use crate::node::sessions::connection::ConnId;

/// Stores incoming snapshots.
#[derive(Debug)]
pub struct Receiver {
    disk: FsDisk,
    compression: Compression,
    vfs: Arc<Vfs>,
    mailbox: Mailbox,
    arriving: HashMap<ConnId, Sender<Bytes>>,
}

impl Receiver {
    /// Returns a receiver that writes snapshots to `disk` under temporary names.
    pub fn new(
        disk: FsDisk,
        compression: Compression,
        vfs: Arc<Vfs>,
        mailbox: Mailbox,
    ) -> Receiver {
        Receiver {
            disk,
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
        let store = move || {
            let stored = |size| mailbox.report(Input::SnapshotStored(conn, size));
            let writer = SnapshotWriter::create(disk, meta, size, compression);
            let received = writer
                .map_err(|error| error.to_string())
                .and_then(|writer| receive(writer, size, &vfs, chunks.iter(), stored));
            mailbox.send(Mail::SnapshotReceived(conn, Box::new(received)));
        };
        match threads::spawn(&format!("dq-receive-{conn}"), &self.mailbox, store) {
            Ok(_) => {
                self.arriving.insert(conn, sender);
            }
            Err(error) => {
                let failed = Box::new(Err(format!("cannot start a thread: {error}")));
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
    writer: SnapshotWriter<D>,
    size: u64,
    vfs: &Arc<Vfs>,
    chunks: impl Iterator<Item = Bytes>,
    stored: impl FnMut(usize),
) -> Result<(SnapshotMeta, Databases), String> {
    let mut stream = Stream {
        chunks,
        current: Bytes::new(),
        left: size,
        stored,
        writer,
    };
    match snapshot::read_snapshot(&mut stream) {
        Ok(databases) => {
            database::log_damages(&databases, vfs);
            let meta = stream.writer.finish().map_err(|error| error.to_string())?;
            Ok((meta, databases))
        }
        Err(error) => {
            stream.writer.abort();
            Err(error.to_string())
        }
    }
}

/// A reader over the incoming chunks that writes each one to disk before returning its bytes.
struct Stream<D: Disk, I, F> {
    chunks: I,
    current: Bytes,
    left: u64,
    stored: F,
    writer: SnapshotWriter<D>,
}

impl<D: Disk, I: Iterator<Item = Bytes>, F: FnMut(usize)> Read for Stream<D, I, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            if self.left == 0 {
                return Ok(0);
            }
            self.current = self.chunks.next().ok_or(io::ErrorKind::UnexpectedEof)?;
            self.left = self.left.saturating_sub(self.current.len() as u64);
            self.writer.write(&self.current).map_err(io::Error::other)?;
            (self.stored)(self.current.len());
        }
        let size = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..size]);
        Ok(size)
    }
}
