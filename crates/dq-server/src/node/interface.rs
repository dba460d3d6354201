//! All that passes between the node and its host.

use bytes::Bytes;
use dq_raft::log::identity::ClusterId;
use dq_raft::{LogEntry, LogRange, Persist, SnapshotMeta};
use dq_vfs::Version;

use super::reads::{NoReadIndex, ReadId};
use super::session::{ConnId, Origin};
use super::{Polled, replay};
use crate::exec::{Finished, Job};

/// Something that happened outside the node.
#[derive(Debug)]
pub enum Input<'a> {
    /// A connection was accepted; ids are never used twice.
    Accepted(ConnId, Origin),
    /// A connection's bytes arrived.
    Bytes(ConnId, &'a [u8]),
    /// The other side of a connection sends no more.
    Eof(ConnId),
    /// A connection is gone.
    Closed(ConnId),
    /// All bytes sent with `notify` on a connection have left.
    Drained(ConnId),
    /// The time named by [`Node::deadline`](super::Node::deadline) has come.
    Deadline,
    /// Everything up to the [`Output::Persist`] with this id is durable.
    Durable(u64),
    /// The disk has no space for more of the log, or has space again.
    DiskFull(bool),
    /// A job that was meant for the event loop runs on a thread of its own, or will: other inputs come before its
    /// end.
    Moved(ConnId),
    /// A job has run.
    Finished(ConnId, Box<Finished>),
    /// The entries that [`Output::ReadLog`] asked for, or `None` if they cannot be read.
    LogRead(LogRange, Option<Vec<LogEntry>>),
    /// A snapshot is on disk, or could not be written.
    SnapshotWritten(Box<SnapshotMeta>, bool),
    /// This bound on leases is durable; `None` if [`Output::StoreLease`] has failed.
    LeaseStored(Option<u64>),
    /// This many bytes of an arriving snapshot are stored.
    SnapshotStored(ConnId, usize),
    /// A snapshot is stored and read, or cannot be used.
    SnapshotReceived(
        ConnId,
        Box<Result<(SnapshotMeta, replay::Databases), String>>,
    ),
    /// The members' answers to [`Output::Poll`].
    Polled(Vec<Polled>),
    /// The program wants to read, and waits for [`Output::ReadReady`]. The ids of its reads are from
    /// [`PROGRAM_READS`](super::reads::PROGRAM_READS) on, and never used twice.
    Read(ReadId),
    /// A read of the program has ended, or no longer waits.
    ReadEnded(ReadId),
    /// The leader's answer to [`Output::AskReadIndex`].
    ReadIndex(Result<u64, NoReadIndex>),
    /// Transfer leadership, if this node leads, so that it can be stopped: the reply is [`Output::Transferred`].
    Transfer,
    /// Stop: no request begins any more, those at work end and are answered, then comes [`Output::Stopped`].
    Stop,
    /// A new stream to this peer is open.
    PeerConnected(u64),
    /// The stream to this peer broke, or was closed.
    PeerLost(u64),
    /// An attempt to open a stream to this peer has failed.
    DialFailed(u64),
    /// Sending a snapshot to this peer makes progress.
    SnapshotProgress(u64),
    /// Sending a snapshot to this peer has ended; true if all of it was sent.
    SnapshotSent(u64, bool),
    /// The snapshot at this index could not be read back intact from the disk, to be sent.
    SnapshotUnreadable(u64),
    /// All inputs of one turn of the loop have been given: propose the batches that they made.
    TurnEnd,
}

/// Work for the shell around the node.
#[derive(Debug)]
pub enum Output {
    /// Send these pieces. With `notify`, report when they and all before them have left.
    Send {
        /// The receiver.
        conn: ConnId,
        /// The bytes, in order.
        pieces: Vec<Bytes>,
        /// Answer with [`Input::Drained`].
        notify: bool,
    },
    /// Send what is queued, then close.
    Close(ConnId),
    /// Close at once; queued bytes are lost.
    Cut(ConnId),
    /// Stop reading from the connection for now.
    Pause(ConnId),
    /// Read from the connection again.
    Resume(ConnId),
    /// Run a job: inline or on a worker, as it says.
    Execute(ConnId, Box<Job>),
    /// Make this durable.
    Persist(Persist),
    /// Read these entries of the log back, and answer with [`Input::LogRead`].
    ReadLog(LogRange),
    /// Write a snapshot of these databases.
    Snapshot(Box<SnapshotMeta>, Vec<(Bytes, Version)>),
    /// Make this bound on leases durable, in ms, and answer with [`Input::LeaseStored`].
    StoreLease(u64),
    /// Make the identity of this node's cluster durable.
    StoreCluster(ClusterId),
    /// The node at this address takes this one for a member of its cluster, although this one has no other member: find
    /// out which cluster is to go on.
    Claimed(String),
    /// Open the stream to this peer again without the usual pause.
    Redial(u64),
    /// Send a raft message to another node.
    SendPeer {
        /// The node's id.
        to: u64,
        /// The node's address.
        address: String,
        /// The message.
        message: dq_raft::Message,
    },
    /// A snapshot of this many bytes arrives on a connection: store and read it.
    ReceiveSnapshot(ConnId, Box<SnapshotMeta>, u64),
    /// Data of that snapshot.
    SnapshotData(ConnId, Bytes),
    /// A snapshot that arrived from a leader is not needed: its temporary files can go.
    Discard(Box<SnapshotMeta>),
    /// The leader no longer waits for the snapshot that is sent to this peer.
    CancelSnapshot(u64),
    /// Ask these members for their metadata (DESCRIBE), the leader (LEADER) and the configuration (CLUSTER), and
    /// answer with [`Input::Polled`].
    Poll(Vec<(u64, String)>),
    /// A database is at this version now. Answers that depend on it come later.
    Applied(Bytes, Version),
    /// The applied versions are new enough for this read of the program, or that cannot be found out.
    ReadReady(ReadId, Result<(), NoReadIndex>),
    /// Ask the leader, at this address, for its read index, and answer with [`Input::ReadIndex`].
    AskReadIndex(String),
    /// A read of the program keeps too many old pages: interrupt it.
    EndRead(ReadId),
    /// The answer to [`Input::Transfer`]: this node no longer leads, or could not transfer leadership.
    Transferred(bool),
    /// No request is at work, and no input has an effect any more: close the connections.
    Stopped,
    /// Stop the node: a file or the log cannot be trusted. The text gives the reason.
    Fatal(String),
}

/// The state of a node, for operators and tests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// This node leads and serves clients.
    pub leading: bool,
    /// Current term.
    pub term: u64,
    /// Id and address of the leader, if known.
    pub leader: Option<(u64, String)>,
    /// The reason why this node has no leader, once known.
    pub waits_because: Option<String>,
    /// Last index of the log.
    pub last_index: u64,
    /// Last index known to be committed.
    pub commit_index: u64,
    /// Last index applied here.
    pub applied_index: u64,
    /// Connections.
    pub connections: usize,
    /// Bytes of clients' requests and answers.
    pub client_memory: usize,
    /// Upper bound of the bytes of pages that are kept for readers only.
    pub old_pages: u64,
    /// Bytes of messages from other nodes that have not arrived completely.
    pub peer_memory: usize,
    /// Bytes of the log's entries in memory.
    pub log_memory: u64,
    /// Bytes of entries from a leader that are not durable here.
    pub unstored: u64,
    /// Bytes that this node has executed as leader and not applied.
    pub uncommitted_bytes: usize,
    /// The earlier name of `uncommitted_bytes`.
    #[deprecated(note = "renamed to uncommitted_bytes")]
    pub executed_ahead: usize,
}
