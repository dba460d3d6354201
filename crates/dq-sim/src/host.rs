//! A single-threaded storage layer for a node, used by the simulator and the fuzzers. It runs the same code as the
//! server's I/O threads: [`storage`] and [`snapshot_transfer`].
//!
//! [`Host::execute`] handles the storage side of each node output. The caller remains responsible for connections,
//! and decides when writes happen and are reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::log::writer::WriterOptions;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{
    Compression, DataDir, DiskError, LogReader, LogWriter, RecoverOptions, SnapshotMeta,
    SnapshotWriter,
};
use dq_server::internals::node::{IncomingSnapshotError, Input, Output};
use dq_server::internals::snapshot_transfer;
pub use dq_server::internals::storage::DiskWork;
use dq_server::internals::storage::{self, Log};
use dq_vfs::{Version, Vfs};

/// Returns recovery options with this segment size.
pub fn recover_options(segment_size: u64) -> RecoverOptions {
    RecoverOptions {
        writer: WriterOptions {
            segment_size,
            prepared_count: 2,
        },
        ..RecoverOptions::default()
    }
}

/// What the caller still has to do for an output.
pub enum Left {
    /// Work for [`Host::write`], in order.
    Write(DiskWork),
    /// Results of completed work, to feed to the node in order.
    Report(Vec<Input<'static>>),
    /// An output for a connection, a worker or the application. Pass [`Output::Snapshot`] to [`Host::write_snapshot`],
    /// and [`Output::StoreLease`] to [`storage::store_lease`].
    Output(Output),
}

/// A snapshot that is being received.
struct Arriving {
    meta: SnapshotMeta,
    /// Its size in bytes.
    size: u64,
    /// The data so far.
    chunks: Vec<Bytes>,
}

/// The storage of a running node.
pub struct Host {
    pub log: Log<SimDisk>,
    reader: LogReader<SimDisk>,
    /// Keeps the directory locked.
    dir: DataDir<SimDisk>,
    vfs: Arc<Vfs>,
    compression: Compression,
    /// Snapshots being received, by connection.
    arriving: BTreeMap<u64, Arriving>,
}

impl Host {
    pub fn new(
        dir: DataDir<SimDisk>,
        writer: LogWriter<SimDisk>,
        vfs: Arc<Vfs>,
        compression: Compression,
    ) -> Host {
        Host {
            log: Log::new(writer),
            reader: LogReader::new(dir.disk().clone()),
            dir,
            vfs,
            compression,
            arriving: BTreeMap::new(),
        }
    }

    pub fn disk(&self) -> &SimDisk {
        self.dir.disk()
    }

    pub fn execute(&mut self, output: Output) -> Left {
        let mut inputs = Vec::new();
        match output {
            Output::Persist(persist) => return Left::Write(DiskWork::Persist(persist)),
            Output::ReadLog(range) => inputs.push(storage::read_log(&mut self.reader, range)),
            Output::LoadPages(conn, version, numbers) => {
                version.load(numbers);
                inputs.push(Input::PagesLoaded(conn));
            }
            Output::StoreCluster(id) => return Left::Write(DiskWork::StoreCluster(id)),
            Output::ReceiveSnapshot(conn, meta, size) => {
                let (meta, chunks) = (*meta, Vec::new());
                self.arriving.insert(conn, Arriving { meta, size, chunks });
                inputs.extend(self.store_if_whole(conn));
            }
            Output::SnapshotData(conn, bytes) => {
                if let Some(arriving) = self.arriving.get_mut(&conn) {
                    inputs.push(Input::SnapshotStored(conn, bytes.len()));
                    arriving.chunks.push(bytes);
                    inputs.extend(self.store_if_whole(conn));
                }
            }
            Output::Discard(meta) => dq_raft::discard_snapshot(self.disk(), &meta),
            // Snapshots are sent whole here.
            Output::CancelSnapshot(_) => {}
            // Probes are left to the kernel.
            Output::ProbeClient(..) => {}
            Output::Close(conn) | Output::Cut(conn) => {
                self.closed(conn);
                return Left::Output(output);
            }
            _ => return Left::Output(output),
        }
        Left::Report(inputs)
    }

    /// Forgets a connection that has ended.
    pub fn closed(&mut self, conn: u64) {
        self.arriving.remove(&conn);
    }

    /// Performs a batch of disk work, and returns the inputs that report its completion.
    pub fn write(&mut self, work: Vec<DiskWork>) -> Result<Vec<Input<'static>>, DiskError> {
        let mut inputs = Vec::new();
        self.log.write(work, |input| inputs.push(input))?;
        Ok(inputs)
    }

    /// Writes a snapshot under temporary names. Returns the work that publishes it, or the input that reports the
    /// failure.
    pub fn write_snapshot(
        &self,
        meta: Box<SnapshotMeta>,
        databases: Vec<(Bytes, Version)>,
    ) -> Result<DiskWork, Input<'static>> {
        storage::write_snapshot(
            self.disk(),
            meta,
            databases,
            self.compression,
            &Default::default(),
        )
    }

    /// Stores and checks a snapshot, if all of it has arrived.
    fn store_if_whole(&mut self, conn: u64) -> Option<Input<'static>> {
        let Arriving { size, chunks, .. } = self.arriving.get(&conn)?;
        if (chunks.iter().map(Bytes::len).sum::<usize>() as u64) < *size {
            return None;
        }
        let Arriving { meta, size, chunks } = self.arriving.remove(&conn)?;
        let received = SnapshotWriter::create(self.disk().clone(), meta, size, self.compression)
            .map_err(IncomingSnapshotError::Store)
            .and_then(|writer| {
                snapshot_transfer::receive(writer, size, &self.vfs, chunks.into_iter(), |_| ())
            });
        Some(Input::SnapshotReceived(conn, Box::new(received)))
    }
}
