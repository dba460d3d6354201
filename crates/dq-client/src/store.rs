//! Node stores, which remember the members of a cluster.
//!
//! There are three: in memory, go-dqlite's `cluster.yaml`, and the `node-store` file of C dqlite's server layer. Both
//! file formats stay readable by those libraries. Updates are atomic: write a temporary file, fsync it, and rename it.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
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

/// A [`NodeStore`] in go-dqlite's `cluster.yaml` format:
///
/// ```text
/// - Address: 127.0.0.1:9901
///   ID: 3297041220608546238
///   Role: 0
/// ```
///
/// Keys may appear in any order, and quoted strings and comments are allowed. Other YAML syntax is an error. A missing
/// file is treated as an empty list.
#[derive(Debug, Clone)]
pub struct YamlStore {
    path: PathBuf,
}

impl YamlStore {
    /// Creates a store backed by the file at `path`.
    pub fn new(path: impl Into<PathBuf>) -> YamlStore {
        YamlStore { path: path.into() }
    }
}

impl NodeStore for YamlStore {
    fn get(&self) -> Result<Vec<Member>> {
        read(&self.path, parse_yaml)
    }

    fn set(&self, members: &[Member]) -> Result<()> {
        let mut text = String::new();
        for member in members {
            text.push_str(&format!(
                "- Address: {}\n  ID: {}\n  Role: {}\n",
                yaml_scalar(&member.address),
                member.id,
                member.role.to_wire()
            ));
        }
        if members.is_empty() {
            text.push_str("[]\n");
        }
        replace(&self.path, &text)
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
        read(&self.path, parse_node_store)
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
        replace(&self.path, &text)
    }
}

/// Why a store's file cannot be parsed.
#[derive(Debug)]
enum ParseError {
    UnknownVersion(String),
    Truncated {
        address: String,
    },
    BadId(String),
    BadRole(String),
    YamlLine {
        number: usize,
        problem: &'static str,
        line: String,
    },
    MissingAddress {
        item: usize,
    },
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParseError::UnknownVersion(version) => write!(f, "unknown version {version:?}"),
            ParseError::Truncated { address } => write!(f, "the entry of {address:?} is truncated"),
            ParseError::BadId(id) => write!(f, "bad id {id:?}"),
            ParseError::BadRole(role) => write!(f, "bad role {role:?}"),
            ParseError::YamlLine {
                number,
                problem,
                line,
            } => write!(f, "line {number}: {problem}: {line:?}"),
            ParseError::MissingAddress { item } => write!(f, "item {item} has no Address"),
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

fn parse_yaml(text: &str) -> Result<Vec<Member>, ParseError> {
    let mut members: Vec<Member> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let error = |problem| ParseError::YamlLine {
            number: index + 1,
            problem,
            line: line.to_owned(),
        };
        let content = line.trim();
        if matches!(content, "" | "---" | "..." | "[]") || content.starts_with('#') {
            continue;
        }
        let content = match content.strip_prefix('-') {
            Some(rest) => {
                members.push(Member {
                    id: 0,
                    address: String::new(),
                    role: Role::Voter,
                });
                rest.trim_start()
            }
            None if line.starts_with([' ', '\t']) => content,
            None => return Err(error("not an item of a list")),
        };
        if content.is_empty() {
            continue;
        }
        let member = members
            .last_mut()
            .ok_or_else(|| error("not an item of a list"))?;
        let (key, value) = content.split_once(':').ok_or_else(|| error("no key"))?;
        let value = parse_scalar(value.trim()).ok_or_else(|| error("bad value"))?;
        match key {
            "Address" => member.address = value,
            "ID" => member.id = value.parse().map_err(|_| error("bad id"))?,
            "Role" => {
                let role = value.parse().ok().and_then(Role::from_wire);
                member.role = role.ok_or_else(|| error("bad role"))?;
            }
            // Keys of later versions are ignored.
            _ => {}
        }
    }
    match members.iter().position(|member| member.address.is_empty()) {
        Some(index) => Err(ParseError::MissingAddress { item: index + 1 }),
        None => Ok(members),
    }
}

/// Returns the text of a plain or quoted YAML scalar on one line.
fn parse_scalar(text: &str) -> Option<String> {
    if let Some(quoted) = text.strip_prefix('\'') {
        let (inner, rest) = quoted.rsplit_once('\'')?;
        return is_comment(rest).then(|| inner.replace("''", "'"));
    }
    if let Some(quoted) = text.strip_prefix('"') {
        let (inner, rest) = quoted.rsplit_once('"')?;
        // Addresses need no escapes, and a misread one could be the address of another host.
        return (is_comment(rest) && !inner.contains('\\')).then(|| inner.to_owned());
    }
    let plain = text.split(" #").next().unwrap_or_default().trim_end();
    Some(plain.to_owned())
}

fn is_comment(rest: &str) -> bool {
    let rest = rest.trim();
    rest.is_empty() || rest.starts_with('#')
}

/// Formats an address as YAML: quoted unless it consists of letters, digits, dots, colons and dashes
/// and begins with a letter or digit.
fn yaml_scalar(text: &str) -> String {
    let plain = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !text.ends_with(':')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".:-".contains(c))
        && text.contains(['.', ':']);
    if plain {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "''"))
    }
}

fn read(
    path: &Path,
    parse: impl FnOnce(&str) -> Result<Vec<Member>, ParseError>,
) -> Result<Vec<Member>> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Error::io(&path.display().to_string(), error)),
    };
    parse(&text).map_err(|what| Error::new(ErrorKind::Io, format!("{}: {what}", path.display())))
}

/// Replaces a file atomically. Several pools and processes may do so at once.
fn replace(path: &Path, text: &str) -> Result<()> {
    (Replacement::write(path, text.as_bytes(), 0o600).and_then(Replacement::commit))
        .map_err(|error| Error::io(&path.display().to_string(), error))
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
    fn yaml_from_go_dqlite_is_parsed() {
        let text = "- Address: 127.0.0.1:9901\n  ID: 3297041220608546238\n  Role: 0\n\
                    - Address: '@abstract'\n  ID: 2\n  Role: 1\n";
        assert_eq!(
            parse_yaml(text).unwrap(),
            [
                member(3_297_041_220_608_546_238, "127.0.0.1:9901", Role::Voter),
                member(2, "@abstract", Role::Standby),
            ]
        );
    }

    #[test]
    fn yaml_may_be_quoted_commented_and_reordered() {
        let text = "---\n# members\n-\n  Role: 2 # spare\n  Address: \"[::1]:9000\"\n  More: x\n";
        assert_eq!(
            parse_yaml(text).unwrap(),
            [member(0, "[::1]:9000", Role::Spare)]
        );
        assert_eq!(parse_yaml("[]\n").unwrap(), []);
        assert_eq!(parse_yaml("").unwrap(), []);
    }

    #[test]
    fn yaml_rejects_malformed_input() {
        for text in [
            "Address: x",
            "- ID: 1",
            "- Address: x\n  ID: one",
            "- Address: x\n  Role: 7",
            "- Address: 'x",
            "- Address: \"a\\x\"",
            "  Address: x",
            "- nothing",
        ] {
            assert!(parse_yaml(text).is_err(), "{text:?}");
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
        let stores: [Box<dyn NodeStore>; 3] = [
            Box::new(MemStore::default()),
            Box::new(YamlStore::new(dir.path().join("cluster.yaml"))),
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
        let path = dir.path().join("cluster.yaml");
        let one = member(1, "10.0.0.1:9000", Role::Voter);
        let lists = [vec![one.clone()], vec![one; 50]];
        YamlStore::new(&path).set(&lists[0]).unwrap();
        std::thread::scope(|scope| {
            for list in &lists {
                let store = YamlStore::new(&path);
                scope.spawn(move || (0..100).for_each(|_| store.set(list).unwrap()));
            }
            for _ in 0..1000 {
                let found = YamlStore::new(&path).get().unwrap();
                assert!(lists.contains(&found), "{} members", found.len());
            }
        });
    }

    #[test]
    fn read_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.yaml");
        fs::write(&path, "nonsense").unwrap();
        let error = YamlStore::new(&path).get().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Io);
        assert!(error.message().contains("cluster.yaml"), "{error}");
    }
}
