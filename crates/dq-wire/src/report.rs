//! A node's status report: a protobuf message, so that releases can add fields.
//!
//! A field never changes its number or meaning, and the number of a removed field is never reused. Decoding skips
//! unknown fields and gives absent ones their defaults, so any two releases understand each other.

use prost::Message;

use crate::codec::{DecodeError, malformed_at};

/// Maximum size of a report that is decoded, in bytes. Enough for tens of thousands of members.
const BYTES_MAX: usize = 1 << 20;

/// A node's status report.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct NodeReport {
    /// The node's machine and process. Absent immediately after startup.
    #[prost(message, optional, tag = "1")]
    pub host: Option<HostReport>,
    /// Why the node has no leader, once that is known.
    #[prost(string, optional, tag = "2")]
    pub no_leader_because: Option<String>,
    /// The other members, as a leader sees them.
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<MemberReport>,
    /// The number of voters that a leader maintains; absent if clients assign the roles.
    #[prost(uint64, optional, tag = "4")]
    pub voters_wanted: Option<u64>,
    /// Client requests since the node started.
    #[prost(message, optional, tag = "5")]
    pub requests: Option<RequestReport>,
    /// How many of the initial nodes have yet to join the cluster that this node bootstrapped.
    #[prost(uint64, tag = "6")]
    pub members_awaited: u64,
    /// The node's own id.
    #[prost(uint64, optional, tag = "7")]
    pub id: Option<u64>,
    /// The address that the node advertises.
    #[prost(string, optional, tag = "8")]
    pub address: Option<String>,
    /// The id of the leader that the node follows, or 0. Unlike the response to LEADER, it is also set on a standby.
    #[prost(uint64, optional, tag = "9")]
    pub follows: Option<u64>,
    /// The term of the last entry in the node's log.
    #[prost(uint64, optional, tag = "10")]
    pub last_term: Option<u64>,
    /// The node enforces the rights in client certificates. Always true: `status` of the previous release warns otherwise.
    #[prost(bool, tag = "11")]
    pub checks_rights: bool,
    /// The node is configured to write page deltas when it leads.
    #[prost(bool, tag = "12")]
    pub page_deltas: bool,
    /// Why a leader that is configured to write page deltas is writing whole pages.
    #[prost(string, optional, tag = "13")]
    pub no_deltas_because: Option<String>,
    /// The node's log may contain page deltas.
    #[prost(bool, tag = "14")]
    pub log_has_deltas: bool,
    /// The number of standbys that a leader maintains; absent like `voters_wanted`.
    #[prost(uint64, optional, tag = "15")]
    pub standbys_wanted: Option<u64>,
    /// The clients that have kept other writers from a write lock for at least 10 s; only from a leader.
    #[prost(message, repeated, tag = "16")]
    pub blockers: Vec<BlockerReport>,
    /// The node's newest snapshot is a checkpoint.
    #[prost(bool, tag = "17")]
    pub has_checkpoint: bool,
    /// The node would bootstrap a cluster of its own if it lost its directory.
    #[prost(bool, tag = "18")]
    pub bootstraps_alone: bool,
    /// The read mode that the node was started with: `quorum`, `lease` or `leader`.
    #[prost(string, optional, tag = "19")]
    pub read_mode: Option<String>,
    /// The node has found that its clock had stopped, and uses no lease.
    #[prost(bool, tag = "20")]
    pub has_clock_stopped: bool,
    /// The ids of the members that are capped at standby, as far as the node knows. It is certain about itself.
    #[prost(uint64, repeated, tag = "21")]
    pub capped: Vec<u64>,
}

/// A client that blocks other writers. Its database is left out, because reports are passed on to users who may not see it.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct BlockerReport {
    /// The id of its connection in the list of statements.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Its address, as in that list.
    #[prost(string, tag = "2")]
    pub client: String,
    /// Milliseconds since it first kept another writer from the lock.
    #[prost(uint64, tag = "3")]
    pub ms: u64,
}

/// Latency histograms of client requests. The buckets end at 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000
/// and 5000 ms, followed by one for anything slower.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct RequestReport {
    /// EXEC and EXEC_SQL.
    #[prost(uint64, repeated, tag = "1")]
    pub writes: Vec<u64>,
    /// QUERY and QUERY_SQL.
    #[prost(uint64, repeated, tag = "2")]
    pub reads: Vec<u64>,
}

/// A node's machine and process.
// Tag 9 is reserved, because the previous release still sends it.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct HostReport {
    /// The commit that the binary was built from; empty if unknown.
    #[prost(string, tag = "1")]
    pub commit: String,
    /// Bytes free in the file system of the data directory.
    #[prost(uint64, optional, tag = "2")]
    pub disk_free: Option<u64>,
    /// Size of that file system in bytes.
    #[prost(uint64, optional, tag = "3")]
    pub disk_size: Option<u64>,
    /// The file with the certificate that expires first.
    #[prost(string, optional, tag = "4")]
    pub certificate: Option<String>,
    /// Its expiry, in seconds since 1970.
    #[prost(uint64, optional, tag = "5")]
    pub certificate_expires: Option<u64>,
    /// The time of the cluster's last successful backup known to this node, in seconds since 1970.
    #[prost(uint64, optional, tag = "6")]
    pub last_backup: Option<u64>,
    /// The error from this node's last backup attempt; absent if it succeeded.
    #[prost(string, optional, tag = "7")]
    pub backup_failure: Option<String>,
    /// The newest time that this node's continuous backup can restore, in seconds since 1970.
    #[prost(uint64, optional, tag = "8")]
    pub restorable_until: Option<u64>,
    /// How this node makes backups while it leads.
    #[prost(message, optional, tag = "10")]
    pub backup_settings: Option<BackupSettings>,
    /// The number of stored pages that are known to be damaged, and have not been repaired.
    #[prost(uint64, tag = "11")]
    pub damaged_pages: u64,
    /// The start of the last gap after which this node has resumed a continuous backup, in seconds since 1970.
    #[prost(uint64, optional, tag = "12")]
    pub backup_gap_from: Option<u64>,
    /// Its end.
    #[prost(uint64, optional, tag = "13")]
    pub backup_gap_to: Option<u64>,
    /// The number of open connections without TLS; only from a node that has credentials and still accepts those.
    #[prost(uint64, optional, tag = "14")]
    pub plain_connections: Option<u64>,
    /// Why the node cannot use its changed secret or certificates, so that it still accepts the old ones.
    #[prost(string, optional, tag = "15")]
    pub reload_failure: Option<String>,
    /// Whether its secrets have failed to reload for 30 s.
    #[prost(bool, tag = "16")]
    pub is_reload_overdue: bool,
    /// Whether it therefore admits clients only with the first secret.
    #[prost(bool, tag = "17")]
    pub is_closed_to_old_secrets: bool,
    /// Whether its password file for HTTP is invalid.
    #[prost(bool, tag = "18")]
    pub has_invalid_passwords: bool,
}

/// The backup options of a node. All have their default values if it makes no backups.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct BackupSettings {
    /// Milliseconds between two full backups.
    #[prost(uint64, tag = "1")]
    pub every_ms: u64,
    /// The number of full backups to keep.
    #[prost(uint32, tag = "2")]
    pub keep: u32,
    /// Milliseconds between two backups of the changes; 0 if there are only full backups.
    #[prost(uint64, tag = "3")]
    pub changes_every_ms: u64,
    /// Whether full backups are compressed.
    #[prost(bool, tag = "4")]
    pub compress: bool,
    /// The public keys that backups are encrypted to, sorted.
    #[prost(string, repeated, tag = "5")]
    pub recipients: Vec<String>,
    /// The random id in the store; absent if the node cannot read it.
    #[prost(string, optional, tag = "6")]
    pub store: Option<String>,
}

impl BackupSettings {
    /// Returns whether the node makes backups at all.
    pub fn is_on(&self) -> bool {
        self.keep > 0
    }
}

/// A member, as the leader sees it.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct MemberReport {
    /// The member's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The index of the last entry that it has acknowledged.
    #[prost(uint64, tag = "2")]
    pub acknowledged_index: u64,
    /// Milliseconds since its last message; absent if it is not silent.
    #[prost(uint64, optional, tag = "3")]
    pub silent_ms: Option<u64>,
    /// Whether the member takes seconds to acknowledge committed entries, or does not acknowledge them at all.
    #[prost(bool, tag = "4")]
    pub is_behind: bool,
    /// Whether a member that is behind is receiving a snapshot, or reducing its lag.
    #[prost(bool, tag = "5")]
    pub is_catching_up: bool,
}

impl NodeReport {
    /// Decodes a report.
    ///
    /// # Errors
    /// The bytes are not a protobuf message, a field has the wrong type, or the report is implausibly large.
    pub fn read(bytes: &[u8]) -> Result<NodeReport, DecodeError> {
        let malformed = malformed_at("report", 0);
        match bytes.len() {
            ..=BYTES_MAX => NodeReport::decode(bytes).map_err(|_| malformed),
            _ => Err(malformed),
        }
    }

    /// Encodes the report.
    pub fn write(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(no_leader_because: String) -> NodeReport {
        NodeReport {
            no_leader_because: Some(no_leader_because),
            ..NodeReport::default()
        }
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let report = report("no majority".to_owned());
        let mut bytes = report.write();
        // Field 1000 with the number 7, and field 1001 with three bytes.
        bytes.extend([0xc0, 0x3e, 7, 0xca, 0x3e, 3, 1, 2, 3]);
        assert_eq!(NodeReport::read(&bytes), Ok(report));
        assert_eq!(NodeReport::read(&[]), Ok(NodeReport::default()));
    }

    #[test]
    fn invalid_reports_are_rejected() {
        // A truncated string, invalid UTF-8, a number in place of a string, and finally an oversized report.
        for bytes in [&[0x12, 9, b'a'][..], &[0x12, 1, 0xff], &[0x10, 1]] {
            assert!(NodeReport::read(bytes).is_err(), "{bytes:?}");
        }
        let large = report("x".repeat(BYTES_MAX)).write();
        assert!(NodeReport::read(&large).is_err());
    }
}
