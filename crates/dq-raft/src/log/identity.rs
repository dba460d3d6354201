//! Which node and which cluster a data directory belongs to.
//!
//! C dqlite's files do not record the owner. A configuration lists ids without saying which one is local, and may not
//! list a node that was removed or is still joining. So dq writes the node id to a file of its own, which C dqlite
//! ignores, and refuses to start under a different id: two nodes that share a log would vote and acknowledge on each
//! other's behalf. Operators do copy a directory on purpose after
//! [`force_configuration`](super::data_dir::DataDir::force_configuration), which therefore removes the file.
//!
//! Without the file, a start is refused only if the directory clearly belongs to another node: no configuration
//! mentions this id, yet the directory has voted or another server has this address.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};

use dq_wire::Configuration;

use super::generation;
use crate::disk::{self, Disk, DiskError};
use crate::membership::voters;
use crate::types::{EntryKind, Recovered};

/// The file that holds the node id, in decimal.
pub const IDENTITY_FILE: &str = "dq-node";

/// Returns the recorded node id, or `None` if the file is missing or damaged. That is not an error, because the file
/// only guards against operator mistakes.
///
/// # Errors
/// Any disk error.
pub fn read<D: Disk>(disk: &D) -> Result<Option<u64>, DiskError> {
    match disk.read(IDENTITY_FILE, 64) {
        Ok(bytes) => Ok(std::str::from_utf8(&bytes)
            .ok()
            .and_then(|text| text.trim().parse().ok())),
        Err(error) if error.is_not_found() || error.is_damage() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Durably records the node id.
///
/// # Errors
/// Any disk error.
pub fn write<D: Disk>(disk: &D, id: u64) -> Result<(), DiskError> {
    disk::replace(disk, IDENTITY_FILE, format!("{id}\n").as_bytes())
}

/// The file that holds the cluster id. It is written twice, in hexadecimal, so that corruption is not mistaken for a
/// different cluster.
pub const CLUSTER_FILE: &str = "dq-cluster";

/// Distinguishes a cluster from others whose members have the same ids and addresses. The first node picks it at
/// random. C dqlite ignores it, so clusters bootstrapped by C dqlite have none.
///
/// A forced recovery assigns a new id, because the members it leaves out may still be running. The new id keeps the
/// lineage and increments the recovery counter, so those members can tell that theirs is stale. The recovery mark tells
/// the same to members that had not yet learned any id.
///
/// ```text
/// | 16 bits: "dq" | 48 bits: lineage, 0 if there was no id before the recovery |
/// | 16 bits: recovery counter, random at first | 16 bits: recovery mark, or else random |
/// | 32 random bits |
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClusterId(pub [u64; 2]);

/// The mark in an id that a recovery produced: "rc".
const RECOVERED: u64 = 0x7263;

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.0[0], self.0[1])
    }
}

impl ClusterId {
    /// Builds an id from two random words.
    pub fn new([high, low]: [u64; 2]) -> ClusterId {
        let is_marked = low >> 32 & 0xffff == RECOVERED;
        ClusterId([0x6471 << 48 | high >> 16, low ^ u64::from(is_marked) << 32])
    }

    /// Returns the term in which a new cluster with this id starts. It selects a random [generation].
    pub fn first_term(self) -> u64 {
        generation::skip_ahead(0, self.0[0] ^ self.0[1])
    }

    /// Returns the id that a cluster gets from a recovery, given its `former` id and some random bits.
    pub fn after_recovery(former: Option<ClusterId>, random: u64) -> ClusterId {
        let [lineage, count] = former.map_or([0x6471 << 48, 0], |former| former.0);
        let count = (count >> 48).wrapping_add(1) << 48;
        ClusterId([
            lineage,
            count | RECOVERED << 32 | random >> 16 & 0xffff_ffff,
        ])
    }

    /// Returns whether this id descends from `former` through one or more recoveries.
    pub fn succeeds(self, former: ClusterId) -> bool {
        dq_wire::header::identity_succeeds(self.0, former.0)
    }

    /// Returns whether this id and `other` may come from the same cluster, through any number of recoveries.
    pub fn may_be_related(self, other: ClusterId) -> bool {
        self.0[0] == other.0[0] || self.is_first_after_recovery() || other.is_first_after_recovery()
    }

    /// Returns whether a recovery produced this id.
    pub fn is_after_recovery(self) -> bool {
        self.is_first_after_recovery() || self.0[1] >> 32 & 0xffff == RECOVERED
    }

    /// Returns whether a recovery produced this id for a cluster that had none.
    pub fn is_first_after_recovery(self) -> bool {
        self.0[0] == 0x6471 << 48
    }

    /// Parses the content of the id file. Returns `None` if it is corrupt.
    pub fn decode(content: &[u8]) -> Option<ClusterId> {
        let (text, again) = std::str::from_utf8(content).ok()?.trim().split_once(' ')?;
        let (high, low) = text.split_at_checked(16).filter(|_| text == again)?;
        let parse_half = |text| u64::from_str_radix(text, 16).ok();
        Some(ClusterId([parse_half(high)?, parse_half(low)?]))
    }

    /// Returns the content of the id file.
    pub fn encode(self) -> String {
        format!("{self} {self}\n")
    }

    /// Returns the directory's cluster id, or `None` if the file is missing or corrupt.
    ///
    /// # Errors
    /// Any disk error.
    pub fn read<D: Disk>(disk: &D) -> Result<Option<ClusterId>, DiskError> {
        match disk.read(CLUSTER_FILE, 128) {
            Ok(bytes) => Ok(ClusterId::decode(&bytes)),
            Err(error) if error.is_not_found() || error.is_too_large() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably records the cluster id.
    ///
    /// # Errors
    /// Any disk error.
    pub fn write<D: Disk>(self, disk: &D) -> Result<(), DiskError> {
        disk::replace(disk, CLUSTER_FILE, self.encode().as_bytes())
    }
}

/// Returns the configurations in a log and its snapshot, newest first.
fn configurations(recovered: &Recovered) -> impl Iterator<Item = Configuration> {
    let in_log = (recovered.entries.iter().rev())
        .filter(|entry| entry.kind == EntryKind::Change)
        .filter_map(|entry| Configuration::decode(&entry.payload.to_bytes()).ok());
    let in_snapshot = recovered.snapshot.iter();
    in_log.chain(in_snapshot.map(|snapshot| snapshot.configuration.clone()))
}

/// Returns the newest configuration in a directory.
pub fn configuration(recovered: &Recovered) -> Option<Configuration> {
    configurations(recovered).next()
}

/// Returns the addresses in all configurations of a log and its snapshot.
pub(super) fn all_addresses(recovered: &Recovered) -> BTreeSet<String> {
    let servers = configurations(recovered).flat_map(|members| members.servers);
    servers.map(|server| server.address).collect()
}

/// Detects that node `id` has moved: the configuration lists it at a different address, and there are other voters.
/// Returns whether it has.
///
/// The directory could also be a copy whose original is still running or has acknowledged more entries since. The node
/// is therefore treated as having [lost its log](crate::log::lost) until a leader tells it where the log ends.
pub fn note_move(recovered: &mut Recovered, id: u64, address: &str) -> bool {
    let Some(configuration) = configuration(recovered) else {
        return false;
    };
    let has_others = voters(&configuration).any(|voter| voter != id);
    let us = configuration.server(id);
    let has_moved = has_others && us.is_some_and(|server| server.address != address);
    if has_moved {
        recovered.lost_log.get_or_insert_default();
    }
    has_moved
}

/// Returns why node `id` at `address` must not start in a directory whose recorded owner is `recorded`, or `None` if it
/// may.
pub fn objection(
    recorded: Option<u64>,
    id: u64,
    address: &str,
    recovered: &Recovered,
) -> Option<String> {
    let configuration = configuration(recovered)?;
    let has = |configuration: &Configuration| configuration.servers.iter().any(|s| s.id == id);
    if recorded == Some(id) || recorded.is_none() && has(&configuration) {
        return None;
    }
    let whose = match recorded {
        Some(other) => format!("this is the directory of node {other}"),
        None => {
            let named = recovered.entries.iter().any(|entry| {
                entry.kind == EntryKind::Change
                    && Configuration::decode(&entry.payload.to_bytes()).is_ok_and(|c| has(&c))
            });
            let same_address = |s: &&dq_wire::Server| s.address == address;
            let neighbour = configuration.servers.iter().find(same_address);
            let voted = recovered.vote != 0 && recovered.vote != id;
            match (named, neighbour, voted) {
                (false, Some(other), _) => format!(
                    "this is the directory of another node: no configuration in it has node {id}, \
                     and {address} is node {}",
                    other.id
                ),
                (false, None, true) => format!(
                    "this is the directory of another node: it has voted, and no configuration in \
                     it has node {id}"
                ),
                _ => return None,
            }
        }
    };
    let mut members = String::new();
    for server in &configuration.servers {
        // Writing to a `String` cannot fail.
        let _ = write!(members, ", node {} at {}", server.id, server.address);
    }
    Some(format!(
        "{IDENTITY_FILE}: {whose}{members}: start that one here, or give node {id} a directory of its \
         own; if it does belong to node {id}, write {id} into {IDENTITY_FILE}"
    ))
}

#[cfg(test)]
mod tests {
    use dq_wire::Role;

    use super::*;
    use crate::testing::sim_disk::SimDisk;
    use crate::testing::testutil::{members, snapshot};
    use crate::types::LogEntry;

    fn change(index: u64, servers: &[(u64, &str)]) -> LogEntry {
        let voters = servers.iter().map(|&(id, at)| (id, at, Role::Voter));
        LogEntry::change(index, 1, &members(&voters.collect::<Vec<_>>()))
    }

    fn of(vote: u64, entries: Vec<LogEntry>) -> Recovered {
        Recovered {
            term: 3,
            vote,
            entries,
            ..Recovered::default()
        }
    }

    #[test]
    fn moved_node_counts_as_lost_log() {
        let moved = |servers: &[(u64, &str)], address| {
            let mut recovered = of(0, vec![change(1, servers)]);
            let moved = note_move(&mut recovered, 1, address);
            assert_eq!(recovered.lost_log, moved.then_some((0, 0)));
            moved
        };
        assert!(moved(&[(1, "a"), (2, "b")], "c"));
        assert!(!moved(&[(1, "a"), (2, "b")], "a"));
        // A sole voter can change its address freely.
        assert!(!moved(&[(1, "a")], "c"));
        assert!(!moved(&[(2, "b"), (3, "c")], "a"), "it is no member");
        let mut known = of(0, vec![change(1, &[(1, "a"), (2, "b")])]);
        known.lost_log = Some((3, 9));
        assert!(note_move(&mut known, 1, "c"));
        assert_eq!(known.lost_log, Some((3, 9)));
    }

    #[test]
    fn node_id_round_trips() {
        let disk = SimDisk::new();
        assert_eq!(read(&disk), Ok(None));
        write(&disk, 7).unwrap();
        assert_eq!(read(&disk), Ok(Some(7)));
        write(&disk, u64::MAX).unwrap();
        assert_eq!(read(&disk), Ok(Some(u64::MAX)));
        let names: Vec<String> = disk.files().into_keys().collect();
        assert_eq!(names, [IDENTITY_FILE]);
    }

    #[test]
    fn cluster_id_round_trips() {
        let disk = SimDisk::new();
        assert_eq!(ClusterId::read(&disk), Ok(None));
        let id = ClusterId([1, u64::MAX]);
        id.write(&disk).unwrap();
        assert_eq!(ClusterId::read(&disk), Ok(Some(id)));
        for corrupt in [
            "",
            "x",
            "0123456789abcdef",
            "0123456789abcdef0123456789abcdef",
            "0123456789abcdef0123456789abcdef 0123456789abcdef0123456789abcdee",
            "+123456789abcdef0123456789abcdefg +123456789abcdef0123456789abcdefg",
        ] {
            let disk = SimDisk::with_files([(CLUSTER_FILE, corrupt.as_bytes().to_vec())]);
            assert_eq!(ClusterId::read(&disk), Ok(None), "{corrupt}");
        }
    }

    #[test]
    fn cluster_id_after_recovery_succeeds_the_former() {
        let first = ClusterId::new([7 << 16, u64::MAX]);
        let second = ClusterId::after_recovery(Some(first), 1 << 20);
        let third = ClusterId::after_recovery(Some(second), 2 << 20);
        for (later, earlier) in [(second, first), (third, second), (third, first)] {
            assert!(later.succeeds(earlier) && !earlier.succeeds(later));
        }
        // Two recoveries from the same directory produce two clusters, and neither supersedes the other.
        let other = ClusterId::after_recovery(Some(first), 3 << 20);
        assert!(other != second && !other.succeeds(second) && !second.succeeds(other));
        assert!(!first.succeeds(first));
        assert!(!ClusterId::new([8 << 16, 0]).succeeds(first));
        let named = ClusterId::after_recovery(None, 5);
        assert!(named.is_first_after_recovery() && !second.is_first_after_recovery());
        assert!(named.is_after_recovery() && second.is_after_recovery());
        let drawn_alike = ClusterId::new([7 << 16, second.0[1]]);
        assert!(!first.is_after_recovery() && !drawn_alike.is_after_recovery());
    }

    #[test]
    fn owner_check_rejects_foreign_directory() {
        let alone = of(1, vec![change(1, &[(1, "a")])]);
        let text = objection(Some(1), 5, "b", &alone).expect("an objection");
        for part in [
            "dq-node",
            "node 1 at a",
            "node 5 a directory",
            "write 5 into",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        // Without the file, its vote or the address reveals the owner.
        assert!(objection(None, 5, "b", &alone).is_some());
        let follower = of(0, vec![change(1, &[(1, "a")])]);
        assert!(objection(None, 5, "a", &follower).is_some());
        assert_eq!(objection(Some(1), 1, "elsewhere", &alone), None);
    }

    #[test]
    fn owner_check_accepts_removed_or_joining_node() {
        let removed = of(
            1,
            vec![change(1, &[(1, "a"), (5, "b")]), change(2, &[(1, "a")])],
        );
        assert_eq!(objection(None, 5, "b", &removed), None);
        // Another server has its address now, and the log no longer names it.
        let gone = of(1, vec![change(9, &[(1, "a"), (6, "b")])]);
        assert_eq!(objection(Some(5), 5, "b", &gone), None);
        // Only a snapshot from before it was added has arrived.
        let joining = Recovered {
            snapshot: Some(snapshot(9, 2, &members(&[(1, "a", Role::Voter)]))),
            ..of(0, Vec::new())
        };
        assert_eq!(objection(None, 5, "b", &joining), None);
        assert_eq!(objection(Some(5), 5, "b", &joining), None);
        assert_eq!(objection(Some(4), 5, "b", &of(0, Vec::new())), None);
    }

    #[test]
    fn owner_check_accepts_copy_after_recovery() {
        let forced = of(
            1,
            vec![change(1, &[(1, "a")]), change(2, &[(1, "a"), (2, "b")])],
        );
        assert_eq!(objection(None, 2, "b", &forced), None);
        assert!(
            objection(Some(1), 2, "b", &forced).is_some(),
            "a member's directory under another member's id"
        );
    }
}
