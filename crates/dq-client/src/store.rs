//! Node stores, which remember the members of a cluster.
//!
//! One is in memory, and the other is the `node-store` file of C dqlite's server layer, which that library can still read.

use std::fmt;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use dq_os::file::Replacement;
use dq_os::lock;
use dq_wire::Role;

use crate::error::{Error, ErrorKind, Result};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node ID, or 0 if unknown.
    pub id: u64,
    /// The address in the cluster configuration.
    pub address: String,
    /// The role as of the last update.
    pub role: Role,
}

/// Storage for the list of cluster members, which the client uses to find the leader and refreshes periodically.
pub trait NodeStore: Send + Sync {
    /// Returns the members as of the last update.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn get(&self) -> Result<Vec<Member>>;

    /// Replaces the list of members.
    ///
    /// # Errors
    /// Fails if the store cannot be written, in which case it keeps the old list.
    fn set(&self, members: &[Member]) -> Result<()>;
}

/// An in-memory [`NodeStore`].
#[derive(Debug, Default)]
pub struct MemStore {
    members: Mutex<Vec<Member>>,
}

impl MemStore {
    /// Creates a store with these addresses.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> MemStore {
        let members = addresses
            .into_iter()
            .map(|address| Member {
                id: 0,
                address: address.into(),
                role: Role::Voter,
            })
            .collect();
        MemStore {
            members: Mutex::new(members),
        }
    }
}

impl NodeStore for MemStore {
    fn get(&self) -> Result<Vec<Member>> {
        Ok(lock(&self.members).clone())
    }

    fn set(&self, members: &[Member]) -> Result<()> {
        *lock(&self.members) = members.to_vec();
        Ok(())
    }
}

/// A [`NodeStore`] in the `node-store` format of C dqlite's server layer:
///
/// ```text
/// v1
/// 127.0.0.1:9901
/// 3297041220608546238
/// voter
/// ```
///
/// Each member takes three lines. A missing or empty file is treated as an empty list.
#[derive(Debug, Clone)]
pub struct FileStore {
    path: PathBuf,
}

impl FileStore {
    /// Creates a store backed by the file at `path`.
    pub fn new(path: impl Into<PathBuf>) -> FileStore {
        FileStore { path: path.into() }
    }
}

impl NodeStore for FileStore {
    fn get(&self) -> Result<Vec<Member>> {
        let name = self.path.display().to_string();
        let text = match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| Error::io(&name, error))?,
        };
        parse_node_store(&text).map_err(|what| Error::new(ErrorKind::Io, format!("{name}: {what}")))
    }

    fn set(&self, members: &[Member]) -> Result<()> {
        let mut text = String::from("v1\n");
        for member in members {
            if member.address.contains('\n') {
                let message = "an address contains a line break";
                return Err(Error::new(ErrorKind::Type, message));
            }
            let Member { id, address, role } = member;
            text.push_str(&format!("{address}\n{id}\n{role}\n"));
        }
        (Replacement::write(&self.path, text.as_bytes(), 0o600).and_then(Replacement::commit))
            .map_err(|error| Error::io(&self.path.display().to_string(), error))
    }
}

/// Why a store's file cannot be parsed.
#[derive(Debug)]
enum ParseError {
    UnknownVersion(String),
    Truncated { address: String },
    BadId(String),
    BadRole(String),
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParseError::UnknownVersion(version) => write!(f, "unknown version {version:?}"),
            ParseError::Truncated { address } => write!(f, "the entry of {address:?} is truncated"),
            ParseError::BadId(id) => write!(f, "bad id {id:?}"),
            ParseError::BadRole(role) => write!(f, "bad role {role:?}"),
        }
    }
}

fn parse_node_store(text: &str) -> Result<Vec<Member>, ParseError> {
    let mut lines = text.lines();
    match lines.next() {
        None => return Ok(Vec::new()),
        Some("v1") => {}
        Some(version) => return Err(ParseError::UnknownVersion(version.to_owned())),
    }
    let mut members = Vec::new();
    while let Some(address) = lines.next() {
        let (Some(id), Some(role)) = (lines.next(), lines.next()) else {
            return Err(ParseError::Truncated {
                address: address.to_owned(),
            });
        };
        let id = id.parse().map_err(|_| ParseError::BadId(id.to_owned()))?;
        let role = [Role::Voter, Role::Standby, Role::Spare]
            .into_iter()
            .find(|known| known.to_string() == role)
            .ok_or_else(|| ParseError::BadRole(role.to_owned()))?;
        members.push(Member {
            id,
            address: address.to_owned(),
            role,
        });
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, address: &str, role: Role) -> Member {
        Member {
            id,
            address: address.to_owned(),
            role,
        }
    }

    #[test]
    fn node_store_rejects_malformed_input() {
        assert_eq!(parse_node_store("").unwrap(), []);
        assert_eq!(parse_node_store("v1\n").unwrap(), []);
        for text in [
            "v2\n",
            "v1\na:1\n1\n",
            "v1\na:1\nx\nvoter\n",
            "v1\na:1\n1\nking\n",
        ] {
            assert!(parse_node_store(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn stores_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let stores: [Box<dyn NodeStore>; 2] = [
            Box::new(MemStore::default()),
            Box::new(FileStore::new(dir.path().join("node-store"))),
        ];
        let members = [
            member(u64::MAX, "10.0.0.1:9000", Role::Voter),
            member(2, "[fe80::1]:9000", Role::Standby),
            member(3, "@it's", Role::Spare),
            member(4, "123", Role::Voter),
            member(5, "db-1.example:9000", Role::Voter),
        ];
        for store in stores {
            assert_eq!(store.get().unwrap(), []);
            store.set(&members).unwrap();
            assert_eq!(store.get().unwrap(), members);
            store.set(&members[..1]).unwrap();
            assert_eq!(store.get().unwrap(), members[..1]);
            store.set(&[]).unwrap();
            assert_eq!(store.get().unwrap(), []);
        }
    }

    #[test]
    fn store_file_allows_concurrent_writers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-store");
        let one = member(1, "10.0.0.1:9000", Role::Voter);
        let lists = [vec![one.clone()], vec![one; 50]];
        FileStore::new(&path).set(&lists[0]).unwrap();
        std::thread::scope(|scope| {
            for list in &lists {
                let store = FileStore::new(&path);
                scope.spawn(move || (0..100).for_each(|_| store.set(list).unwrap()));
            }
            for _ in 0..1000 {
                let found = FileStore::new(&path).get().unwrap();
                assert!(lists.contains(&found), "{} members", found.len());
            }
        });
    }

    #[test]
    fn read_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-store");
        fs::write(&path, "nonsense").unwrap();
        let error = FileStore::new(&path).get().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Io);
        assert!(error.message().contains("node-store"), "{error}");
    }
}
