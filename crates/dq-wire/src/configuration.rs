//! The cluster configuration: the members, their addresses and their roles.
//!
//! It is the payload of a CHANGE entry (always the whole configuration, never a delta), and part of InstallSnapshot and
//! of a snapshot's `.meta` file:
//!
//! ```text
//! u8  1            version
//! u64 count
//! per server: u64 id, address, NUL, u8 role       nothing is aligned
//! zeros up to a word
//! ```
//!
//! **Roles have two numberings.** Raft's, used here, is standby 0, voter 1, spare 2. The client protocol's is voter 0,
//! standby 1, spare 2. Mixing them up would demote every voter, so [`Role`] has two explicit pairs of conversions and
//! no others.
//!
//! C dqlite leaves garbage in the final padding. We ignore it when reading and write zeros, so encoded configurations
//! must never be compared byte for byte.

use std::collections::BTreeSet;
use std::fmt;

use crate::codec::{DecodeError, Reader, WORD, put_u8, put_u64, put_zeros};

/// The role of a member. The client protocol and Raft number the roles differently, so each has explicit conversions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Replicates the log, votes and counts towards the quorum.
    Voter,
    /// Replicates the log, but does not count towards the quorum.
    Standby,
    /// Neither replicates the log nor votes.
    Spare,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Voter => "voter",
            Role::Standby => "standby",
            Role::Spare => "spare",
        })
    }
}

impl Role {
    /// Returns the role for a code of the client protocol.
    #[doc(hidden)]
    pub fn from_wire(code: u64) -> Option<Role> {
        match code {
            0 => Some(Role::Voter),
            1 => Some(Role::Standby),
            2 => Some(Role::Spare),
            _ => None,
        }
    }

    /// Returns the role's code in the client protocol.
    #[doc(hidden)]
    pub fn to_wire(self) -> u64 {
        match self {
            Role::Voter => 0,
            Role::Standby => 1,
            Role::Spare => 2,
        }
    }

    /// Returns the role for a code in Raft's numbering.
    #[doc(hidden)]
    pub fn from_raft(code: u8) -> Option<Role> {
        match code {
            0 => Some(Role::Standby),
            1 => Some(Role::Voter),
            2 => Some(Role::Spare),
            _ => None,
        }
    }

    /// Returns the role's code in Raft's numbering.
    #[doc(hidden)]
    pub fn to_raft(self) -> u8 {
        match self {
            Role::Standby => 0,
            Role::Voter => 1,
            Role::Spare => 2,
        }
    }
}

/// One member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Its id, never 0.
    pub id: u64,
    /// The address exactly as configured. It is opaque to the protocol and contains no NUL.
    pub address: String,
    /// Its role.
    pub role: Role,
}

/// The members of a cluster, in the order in which they were added.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Configuration {
    /// The members; ids and addresses are unique.
    pub servers: Vec<Server>,
    /// The ids of the members that are capped at standby, as a leader last saw them. C dqlite and dq 0.11 ignore and drop these.
    pub capped: BTreeSet<u64>,
}

impl From<Vec<Server>> for Configuration {
    fn from(servers: Vec<Server>) -> Configuration {
        Configuration {
            servers,
            capped: BTreeSet::new(),
        }
    }
}

impl Configuration {
    const VERSION: u8 = 1;
    /// The word after the padding, if the ids of capped members follow.
    const CAPPED: &[u8] = b"dq-caps\0";
    /// An ID, the NUL of an empty address, and a role.
    const SERVER_SIZE_MIN: usize = 8 + 1 + 1;

    /// Decodes a configuration, ignoring any bytes after the last server that are no list of capped members.
    ///
    /// # Errors
    /// It is truncated, or has an unknown version or role, an ID of 0, an address that is not UTF-8, or two servers
    /// with the same ID or address.
    pub fn decode(bytes: &[u8]) -> Result<Configuration, DecodeError> {
        let mut r = Reader::new(bytes);
        if r.u8()? != Configuration::VERSION {
            return Err(r.malformed("configuration version", 1));
        }
        let count = r.u64()?;
        let capacity = (r.remaining() / Configuration::SERVER_SIZE_MIN) as u64;
        if count > capacity {
            let more = (count - capacity).saturating_mul(Configuration::SERVER_SIZE_MIN as u64);
            // Part of the next server may already be present.
            let more = usize::try_from(more).unwrap_or(usize::MAX);
            let begun = r.remaining() % Configuration::SERVER_SIZE_MIN;
            return Err(DecodeError::Incomplete { more: more - begun });
        }
        let mut servers = Vec::with_capacity(count as usize);
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for _ in 0..count {
            let id = r.u64()?;
            if id == 0 || !ids.insert(id) {
                return Err(r.malformed("server id", WORD));
            }
            let address = unaligned_text(&mut r)?;
            let back = address.len() + 1;
            let address =
                str::from_utf8(address).map_err(|_| r.malformed("server address", back))?;
            if !addresses.insert(address) {
                return Err(r.malformed("server address", back));
            }
            let role = Role::from_raft(r.u8()?).ok_or(r.malformed("server role", 1))?;
            servers.push(Server {
                id,
                address: address.to_owned(),
                role,
            });
        }
        let rest = bytes.get(r.offset().next_multiple_of(WORD)..);
        let list = rest.and_then(|it| it.strip_prefix(Configuration::CAPPED));
        let (words, _) = list.unwrap_or_default().as_chunks();
        let capped = words.iter().map(|word| u64::from_le_bytes(*word));
        let capped = capped.filter(|id| ids.contains(id)).collect();
        Ok(Configuration { servers, capped })
    }

    /// Appends the configuration, as a whole number of words.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        put_u8(out, Configuration::VERSION);
        put_u64(out, self.servers.len() as u64);
        for server in &self.servers {
            put_u64(out, server.id);
            out.extend_from_slice(server.address.as_bytes());
            put_u8(out, 0);
            put_u8(out, server.role.to_raft());
        }
        let size = out.len() - start;
        put_zeros(out, size.next_multiple_of(WORD) - size);
        if !self.capped.is_empty() {
            out.extend_from_slice(Configuration::CAPPED);
            self.capped.iter().for_each(|id| put_u64(out, *id));
        }
    }

    /// Returns the member with the given id.
    pub fn server(&self, id: u64) -> Option<&Server> {
        self.servers.iter().find(|server| server.id == id)
    }

    /// Describes a node for use in messages: its ID, and its address if it is a member.
    pub fn name(&self, id: u64) -> String {
        match self.server(id) {
            Some(server) => format!("node {id} at {}", server.address),
            None => format!("node {id}"),
        }
    }
}

/// Reads a NUL-terminated string that has no padding.
fn unaligned_text<'a>(r: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let end = r.rest().iter().position(|&b| b == 0);
    let len = end.ok_or(DecodeError::Incomplete { more: 1 })?;
    let text = r.bytes(len + 1)?;
    Ok(&text[..len])
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::codec::tests::{is_incomplete, malformed_field};
    use proptest::prelude::*;

    /// Returns configurations with unique ids and addresses.
    pub(crate) fn any_configuration() -> impl Strategy<Value = Configuration> {
        let role = prop_oneof![Just(Role::Voter), Just(Role::Standby), Just(Role::Spare)];
        let server = (1u64.., "[a-z0-9.:@é]{0,20}", role);
        proptest::collection::vec(server, 0..6).prop_map(|servers| {
            let mut configuration = Configuration::default();
            for (id, address, role) in servers {
                let clashes = |s: &Server| s.id == id || s.address == address;
                if !configuration.servers.iter().any(clashes) {
                    configuration.servers.push(Server { id, address, role });
                }
            }
            configuration
        })
    }

    fn encoded(servers: &[(u64, &str, Role)]) -> Vec<u8> {
        let servers: Vec<_> = servers
            .iter()
            .map(|&(id, address, role)| Server {
                id,
                address: address.to_owned(),
                role,
            })
            .collect();
        let mut out = Vec::new();
        Configuration::from(servers).encode(&mut out);
        out
    }

    #[test]
    fn role_numberings_differ_and_round_trip() {
        let codes = |role: Role| (role.to_wire(), role.to_raft());
        assert_eq!(codes(Role::Voter), (0, 1));
        assert_eq!(codes(Role::Standby), (1, 0));
        assert_eq!(codes(Role::Spare), (2, 2));
        for role in [Role::Voter, Role::Standby, Role::Spare] {
            assert_eq!(Role::from_wire(role.to_wire()), Some(role));
            assert_eq!(Role::from_raft(role.to_raft()), Some(role));
        }
        assert_eq!(Role::from_wire(3), None);
        assert_eq!(Role::from_raft(3), None);
    }

    #[test]
    fn capped_members_follow_what_c_dqlite_reads() {
        let plain = encoded(&[(1, "a", Role::Voter), (2, "b", Role::Standby)]);
        let (mut configuration, mut bytes) = (Configuration::decode(&plain).unwrap(), Vec::new());
        configuration.capped.insert(2);
        configuration.encode(&mut bytes);
        assert_eq!(
            bytes,
            [&plain[..], b"dq-caps\0", &2u64.to_le_bytes()].concat()
        );
        assert_eq!(Configuration::decode(&bytes), Ok(configuration));
    }

    #[test]
    fn padding_garbage_is_ignored() {
        let mut bytes = encoded(&[(1, "1", Role::Voter)]);
        assert_eq!(bytes.len(), 24);
        let clean = Configuration::decode(&bytes);
        bytes[20..].fill(0xaa);
        assert!(clean.is_ok());
        assert_eq!(Configuration::decode(&bytes), clean);
    }

    #[test]
    fn invalid_servers_are_malformed() {
        let malformed = |bytes: &[u8]| malformed_field(Configuration::decode(bytes));
        let twice = encoded(&[(1, "a", Role::Voter), (1, "b", Role::Spare)]);
        assert_eq!(malformed(&twice), "server id");
        let twice = encoded(&[(1, "a", Role::Voter), (2, "a", Role::Spare)]);
        assert_eq!(malformed(&twice), "server address");
        assert_eq!(malformed(&encoded(&[(0, "a", Role::Voter)])), "server id");
        let mut bytes = encoded(&[(1, "a", Role::Voter)]);
        bytes[17] = 0xff;
        assert_eq!(malformed(&bytes), "server address");
        bytes[17] = b'a';
        bytes[19] = 3;
        assert_eq!(malformed(&bytes), "server role");
        bytes[0] = 2;
        assert_eq!(malformed(&bytes), "configuration version");
    }

    #[test]
    fn oversized_count_is_rejected_before_allocating() {
        let mut bytes = encoded(&[(1, "a", Role::Voter)]);
        bytes[1..9].fill(0xff);
        assert!(is_incomplete(Configuration::decode(&bytes)));
    }

    proptest! {
        #[test]
        fn configuration_round_trips(configuration in any_configuration()) {
            let mut out = Vec::new();
            configuration.encode(&mut out);
            prop_assert_eq!(out.len() % WORD, 0);
            prop_assert_eq!(Configuration::decode(&out), Ok(configuration.clone()));
            let used = 9 + configuration
                .servers
                .iter()
                .map(|s| 8 + s.address.len() + 2)
                .sum::<usize>();
            for len in 0..used {
                prop_assert!(Configuration::decode(&out[..len]).is_err());
            }
        }
    }
}
