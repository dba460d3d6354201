//! Well-behaved peers, for tests that need a quorum.

use bytes::Bytes;
use dq_raft::log::generation::Generation;
use dq_raft::{
    AppendEntriesResult, Features, HeartbeatAck, Message, RequestVote, RequestVoteResult,
};
use dq_server::internals::node::codec;
use dq_wire::{Configuration, Role, Server, raft_rpc};

use super::Harness;

/// How a peer responds to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerResponse {
    /// It accepts, as a dq node.
    Yes,
    /// It accepts, as a C dqlite node.
    YesLikeC,
    /// It rejects.
    No,
    /// It does not respond.
    Nothing,
}

/// Returns voters whose addresses are their ids.
pub fn voters(ids: &[u64]) -> Configuration {
    let server = |id: &u64| Server {
        id: *id,
        address: id.to_string(),
        role: Role::Voter,
    };
    Configuration::from(ids.iter().map(server).collect::<Vec<_>>())
}

/// Returns the handshake of a peer connection.
pub fn hello(id: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    raft_rpc::encode_connect(&mut bytes, id, id.to_string().as_bytes());
    bytes
}

/// Encodes a message, excluding any snapshot data. The result is empty if peers would not accept the message.
pub fn encoded(message: &Message, data_size: u64) -> Vec<u8> {
    let chunks: Vec<Bytes> = codec::encode(message, data_size).unwrap_or_default();
    chunks.concat()
}

/// Returns a dq node's heartbeat acknowledgement.
pub(crate) fn echo(seq: u32, lease_ms: u32) -> HeartbeatAck {
    HeartbeatAck {
        seq,
        lease_ms,
        features: Features {
            pieces: true,
            deltas: true,
            ..Features::default()
        },
    }
}

impl Harness {
    /// Sends a message from a peer, connecting first if necessary.
    pub fn send_from_peer(&mut self, peer: u64, message: &Message) {
        let id = self.connection_of(peer).unwrap_or_else(|| {
            let id = self.connect_peer(peer);
            self.send(id, &hello(peer));
            id
        });
        self.send(id, &encoded(message, 0));
    }

    /// Responds to the oldest unanswered message. Returns false if there is none.
    pub fn respond_to_oldest(&mut self, response: PeerResponse) -> bool {
        let Some((peer, message)) = self.sent.pop_front() else {
            return false;
        };
        let yes = matches!(response, PeerResponse::Yes | PeerResponse::YesLikeC);
        let taken = |term, index, seq| {
            Message::AppendEntriesResult(AppendEntriesResult {
                term,
                rejected: if yes { 0 } else { index },
                last_index: if yes { index } else { index.saturating_sub(1) },
                echo: (response == PeerResponse::Yes).then(|| echo(seq, 1000)),
            })
        };
        let reply = match message {
            _ if response == PeerResponse::Nothing => return true,
            Message::AppendEntries(append) => taken(append.term, append.end(), append.stamp.seq),
            Message::InstallSnapshot { term, meta } => {
                self.snapshot_sent(peer, None);
                self.snapshot_sent(peer, Some(yes));
                taken(term, meta.index, 0)
            }
            Message::RequestVote(request) => Message::RequestVoteResult(RequestVoteResult {
                term: request.term,
                granted: yes && !self.is_from_earlier_generation(&request),
                pre_vote: (response != PeerResponse::YesLikeC).then_some(request.pre_vote),
                own_term: false,
            }),
            Message::AppendEntriesResult(_)
            | Message::RequestVoteResult(_)
            | Message::ReadLease(_)
            | Message::TimeoutNow { .. } => return true,
        };
        self.send_from_peer(peer, &reply);
        true
    }

    /// Returns whether a request claims a log that no voter with the node's own log would accept. That is how a candidate
    /// tests its voters.
    fn is_from_earlier_generation(&self, request: &RequestVote) -> bool {
        let (last_term, _) = self.machine.driver().log_end();
        Generation::of(request.last_term) < Generation::of(last_term)
    }
}
