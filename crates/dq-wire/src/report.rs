//! What a node reports about itself: a protobuf message, in which releases can add fields.
//!
//! A field keeps its number and its meaning for good, and the number of a removed one is never used again. Decoding skips
//! unknown fields, and absent ones have their defaults. So any two releases understand each other.

use prost::Message;

use crate::codec::{DecodeError, malformed_at};

/// Largest report that is read, bytes: that of some ten thousand members.
const BYTES_MAX: usize = 1 << 20;

/// The report of a node.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct NodeReport {
    /// The machine and the process around the node; absent right after the start.
    #[prost(message, optional, tag = "1")]
    pub host: Option<HostReport>,
    /// The reason why the node has no leader, once known.
    #[prost(string, optional, tag = "2")]
    pub no_leader_because: Option<String>,
    /// The other members, as a leader sees them.
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<MemberReport>,
    /// The number of voters that a leader maintains; absent if clients assign the roles.
    #[prost(uint64, optional, tag = "4")]
    pub voters_wanted: Option<u64>,
    /// Requests of clients since the node's start.
    #[prost(message, optional, tag = "5")]
    pub requests: Option<RequestReport>,
    /// The number of first nodes that have not joined yet the cluster which this node has begun.
    #[prost(uint64, tag = "6")]
    pub members_awaited: u64,
    /// The node's own id; absent from earlier releases, like the next two.
    #[prost(uint64, optional, tag = "7")]
    pub id: Option<u64>,
    /// The address that the node advertises.
    #[prost(string, optional, tag = "8")]
    pub address: Option<String>,
    /// The id of the leader that the node follows, or 0. Unlike the response to LEADER, it is also set on a standby.
    #[prost(uint64, optional, tag = "9")]
    pub follows: Option<u64>,
    /// The term of the last entry in the node's log; absent from earlier releases.
    #[prost(uint64, optional, tag = "10")]
    pub last_term: Option<u64>,
}

/// Numbers of requests by duration: those up to 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000 and 5000 ms, and
/// longer ones.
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

/// The machine and the process of a node.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct HostReport {
    /// The commit that the program was built from; empty if unknown.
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
    /// The last good backup of the cluster that the node knows, in seconds since 1970.
    #[prost(uint64, optional, tag = "6")]
    pub last_backup: Option<u64>,
    /// The error of the last backup that the node has tried; absent if it succeeded.
    #[prost(string, optional, tag = "7")]
    pub backup_failure: Option<String>,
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
    /// It takes seconds to acknowledge committed entries, or does not.
    #[prost(bool, tag = "4")]
    pub is_behind: bool,
}

impl NodeReport {
    /// Reads a report.
    ///
    /// # Errors
    /// It is no protobuf message, a field has another type, or it is larger than any node's.
    pub fn read(bytes: &[u8]) -> Result<NodeReport, DecodeError> {
        let malformed = malformed_at("report", 0);
        match bytes.len() {
            ..=BYTES_MAX => NodeReport::decode(bytes).map_err(|_| malformed),
            _ => Err(malformed),
        }
    }

    /// Returns the bytes of the report.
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
    fn fields_of_later_releases_are_skipped() {
        let report = report("no majority".to_owned());
        let mut bytes = report.write();
        // Field 1000 with the number 7, and field 1001 with three bytes.
        bytes.extend([0xc0, 0x3e, 7, 0xca, 0x3e, 3, 1, 2, 3]);
        assert_eq!(NodeReport::read(&bytes), Ok(report));
        assert_eq!(NodeReport::read(&[]), Ok(NodeReport::default()));
    }

    #[test]
    fn other_bytes_are_refused() {
        // A text that ends too early, one that is no UTF-8, a number in the place of a text, and nothing but size.
        for bytes in [&[0x12, 9, b'a'][..], &[0x12, 1, 0xff], &[0x10, 1]] {
            assert!(NodeReport::read(bytes).is_err(), "{bytes:?}");
        }
        let large = report("x".repeat(BYTES_MAX)).write();
        assert!(NodeReport::read(&large).is_err());
    }
}
