//! The inputs and outputs that pass between the state machine and the I/O layer.

use bytes::Bytes;
use dq_raft::log::identity::ClusterId;
use dq_raft::{LogEntry, LogRange, Persist, SnapshotMeta};
use dq_vfs::{PageNo, Version};
use dq_wire::request::FollowerState;

use super::databases::relocation::Relocation;
use super::leader::indexes::{IndexCheck, Progress};
use super::request::access::Access;
use super::request::read_confirmation::{NoReadIndex, ReadId};
use super::request::restore_only::BackupLocation;
use super::sessions::connection::{ConnId, Origin};
use super::{Polled, ReceivedSnapshot};
use crate::exec::{Finished, Job};
use crate::freshness::Wait;

/// Something that happened outside the node.
#[derive(Debug)]
pub enum Input<'a> {
    /// A connection was accepted. Ids are never reused.
    Accepted(ConnId, Origin),
    /// Like [`Input::Accepted`], for a connection that has presented a certificate.
    Authenticated(ConnId, Origin, Box<Access>),
    /// The certificate of a connection has been revoked.
    Revoked(ConnId),
    /// The host application has refused this client for this reason.
    Refusal(String, String),
    /// Bytes arrived on a connection.
    Bytes(ConnId, &'a [u8]),
    /// The other end of a connection has shut down its sending side.
    Eof(ConnId),
    /// A connection was closed.
    Closed(ConnId),
    /// Everything sent with `notify` on a connection has been written to the socket.
    Drained(ConnId),
    /// The time returned by [`Replica::deadline`](super::Replica::deadline) has been reached.
    Deadline,
    /// Everything up to the [`Output::Persist`] with this id is durable.
    Durable(u64),
    /// The disk has run out of space for the log (true), or has space again (false).
    DiskFull(bool),
    /// Although the disk is full, the log can take this many more bytes.
    DiskReserve(u64),
    /// The files in the data directory have been deleted.
    DirectoryEmptied,
    /// A job intended for the event loop is running, or will run, on its own thread. Other inputs may arrive before it
    /// finishes.
    Moved(ConnId),
    /// A job has finished.
    Finished(ConnId, Box<Finished>),
    /// The entries requested by [`Output::ReadLog`], or `None` if they could not be read.
    LogRead(LogRange, Option<Vec<LogEntry>>),
    /// The pages of this connection's [`Output::LoadPages`] are in memory.
    PagesLoaded(ConnId),
    /// A snapshot is on disk, or could not be written.
    SnapshotWritten(Box<SnapshotMeta>, bool),
    /// The snapshot that is being written is a checkpoint, and has stored these versions.
    PagesStored(Vec<Relocation>),
    /// The checkpoint at this index names damaged pages that no member has supplied. Each has its database and its hash.
    PagesDamaged(u64, Vec<(Bytes, PageNo, u64)>),
    /// This lease bound is durable, or `None` if [`Output::StoreLease`] failed.
    LeaseStored(Option<u64>),
    /// This many more bytes of an incoming snapshot have been stored.
    SnapshotStored(ConnId, usize),
    /// An incoming snapshot has been stored and loaded, or is unusable.
    SnapshotReceived(ConnId, Box<ReceivedSnapshot>),
    /// The members' responses to [`Output::Poll`].
    Polled(Vec<Polled>),
    /// The host application wants to read, and waits for [`Output::ReadReady`]. Its read ids start at
    /// [`PROGRAM_READS`](super::request::read_confirmation::PROGRAM_READS) and are never reused.
    /// Unless it waits for a confirmation, it may be reported twice, and always needs [`Input::ReadEnded`].
    Read(ReadId, Wait),
    /// A read by the host application has finished or given up.
    ReadEnded(ReadId),
    /// The host application has made linearizable reads since this was last reported.
    WantsLease,
    /// The leader's response to the [`Output::AskReadIndex`] in this slot.
    ReadIndex(usize, Result<u64, NoReadIndex>),
    /// If this node leads, transfer leadership so that it can be stopped. The reply is [`Output::Transferred`].
    Transfer,
    /// Like [`Input::Transfer`], but a voter also hands its vote to a standby.
    Depart,
    /// The result of the [`Output::AskHandover`] for this term: false if that leader has gone, so that the next one has
    /// to be asked.
    HandoverAnswered(u64, bool),
    /// An [`Output::CheckIndexes`] has got this far.
    IndexesChecked(Box<IndexCheck>, Progress),
    /// The backups have read their location, or are about to.
    BackupLocation(BackupLocation),
    /// Stop gracefully: reject new requests, complete those in flight, then emit [`Output::Stopped`].
    Stop,
    /// A new stream to this peer is open.
    PeerConnected(u64),
    /// The stream to this peer broke, or was closed.
    PeerLost(u64),
    /// An attempt to open a stream to this peer has failed.
    DialFailed(u64),
    /// The snapshot transfer to this peer is making progress.
    SnapshotProgress(u64),
    /// The snapshot transfer to this peer has ended. True if the whole snapshot was sent.
    SnapshotSent(u64, bool),
    /// The snapshot at this index cannot be read back intact.
    SnapshotUnreadable(u64),
    /// The segment of the log that ends with this entry cannot be read back intact.
    LogDamaged(u64),
    /// The loop iteration has delivered all its inputs: propose the batches they produced.
    TurnEnd,
}

/// Work for the I/O layer.
#[derive(Debug)]
pub enum Output {
    /// Send bytes on a connection. With `notify`, report when they and everything before them have been written.
    Send {
        /// The receiver.
        conn: ConnId,
        /// The bytes, in order.
        chunks: Vec<Bytes>,
        /// Reply with [`Input::Drained`].
        notify: bool,
    },
    /// Send what is queued, then close.
    Close(ConnId),
    /// Close immediately, discarding queued bytes.
    Cut(ConnId),
    /// Stop reading from the connection for now.
    Pause(ConnId),
    /// Read from the connection again.
    Resume(ConnId),
    /// This client holds a contended write lock, or waits for it. Until the next response, disconnect it if its
    /// machine is unreachable for this many seconds.
    ProbeClient(ConnId, u32),
    /// Run a job, either inline or on a worker as the job specifies.
    Execute(ConnId, Box<Job>),
    /// Make this durable.
    Persist(Persist),
    /// Read these log entries from disk, and reply with [`Input::LogRead`].
    ReadLog(LogRange),
    /// Bring these pages of a version into memory for a connection, and reply with [`Input::PagesLoaded`].
    LoadPages(ConnId, Version, Vec<PageNo>),
    /// Write a snapshot of these databases.
    Snapshot(Box<SnapshotMeta>, Vec<(Bytes, Version)>),
    /// Make this lease bound (in milliseconds) durable, and reply with [`Input::LeaseStored`].
    StoreLease(u64),
    /// Make the identity of this node's cluster durable, before any later [`Output::Persist`]. If there is no
    /// space for it, write the log anyway, and report [`Input::DiskFull`] until a retry succeeds.
    StoreCluster(ClusterId),
    /// The node at this address lists this one as a member, although this one knows no other members. Find out which of
    /// the two clusters should survive.
    Claimed(String),
    /// Open the stream to this peer again without the usual pause.
    Redial(u64),
    /// Send a Raft message to another node.
    SendPeer {
        /// The node's id.
        to: u64,
        /// The node's address.
        address: String,
        /// The message.
        message: dq_raft::Message,
    },
    /// A snapshot of this many bytes is arriving on a connection: store and load it.
    ReceiveSnapshot(ConnId, Box<SnapshotMeta>, u64),
    /// The next chunk of that snapshot.
    SnapshotData(ConnId, Bytes),
    /// A received snapshot is not needed: delete its temporary files.
    Discard(Box<SnapshotMeta>),
    /// Cancel the snapshot transfer to this peer.
    CancelSnapshot(u64),
    /// Ask these members for their metadata (DESCRIBE), leader (LEADER) and configuration (CLUSTER), and reply with
    /// [`Input::Polled`].
    Poll(Vec<(u64, String)>),
    /// Send HANDOVER to the leader of this term at this address, and reply with [`Input::HandoverAnswered`].
    AskHandover(String, u64),
    /// Check a database's indexes as a client of this node, and reply with [`Input::IndexesChecked`].
    CheckIndexes(Box<IndexCheck>),
    /// A database has reached this version. Responses that depend on it come after this output.
    Applied(Bytes, Version),
    /// The applied versions are recent enough for this read by the host application, or that could not be confirmed.
    ReadReady(ReadId, Result<(), NoReadIndex>),
    /// Request the read index from the leader at this address, and reply with one [`Input::ReadIndex`] for this slot.
    AskReadIndex(usize, String, Option<FollowerState>),
    /// A read by the host application pins too many old pages: interrupt it.
    EndRead(ReadId),
    /// The reply to [`Input::Transfer`]: true if this node no longer leads, false if the transfer failed.
    Transferred(bool),
    /// No request is in flight and further inputs are ignored: close the connections.
    Stopped,
    /// Stop the node for the given reason, because a file or the log cannot be trusted.
    Fatal(String),
}

/// The state of a node, for operators and tests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Status {
    /// This node leads and serves clients. A partitioned leader takes seconds to notice, so this can be true on two
    /// nodes at once. To run work on only one instance, claim it with a conditional `UPDATE` instead.
    pub leading: bool,
    /// Current term.
    pub term: u64,
    /// Id and address of the leader, if known.
    pub leader: Option<(u64, String)>,
    /// Why this node has no leader, once that is known.
    pub waits_because: Option<String>,
    /// Last index of the log.
    pub last_index: u64,
    /// Last index known to be committed.
    pub commit_index: u64,
    /// Last index applied here.
    pub applied_index: u64,
    /// The number of open connections.
    #[doc(hidden)]
    pub connections: usize,
    /// Bytes held for client requests and responses.
    #[doc(hidden)]
    pub client_memory: usize,
    /// An upper bound on the bytes of old pages that only readers keep alive.
    #[doc(hidden)]
    pub old_pages: u64,
    /// Bytes of partially received messages from other nodes.
    #[doc(hidden)]
    pub peer_memory: usize,
    /// Bytes of log entries cached in memory.
    #[doc(hidden)]
    pub log_memory: u64,
    /// Bytes of entries received from a leader that are not yet durable here.
    #[doc(hidden)]
    pub unstored: u64,
    /// Bytes that this node has written as leader but not yet applied.
    #[doc(hidden)]
    pub uncommitted_bytes: usize,
}
