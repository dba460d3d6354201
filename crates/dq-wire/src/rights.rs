//! Access rights, their textual form, and the RESTRICT request. This is a dq extension.
//!
//! A right is written as a URI, both in a certificate's subject alternative names and in RESTRICT:
//!
//! | URI | Grants |
//! |---|---|
//! | `dq:read:NAME` | reading the database |
//! | `dq:write:NAME` | reading and writing it |
//! | `dq:admin` | everything |
//!
//! `NAME` is percent-encoded, or `*` for all databases.

use std::collections::BTreeMap;
use std::fmt;

use crate::codec::{DecodeError, Reader, malformed_at, put_text, put_u64};
use crate::header::{Header, SCHEMA_DQ, begin_message, finish_message, request_type};

/// The failure code for a missing right: SQLITE_AUTH.
pub const NOT_AUTHORIZED: u64 = crate::codes::wire::AUTH;

/// The beginning of the failure message for a missing right. SQLite uses the same code for statements that no client
/// may run.
pub const REFUSAL_PREFIX: &str = "not authorized: missing ";

/// The URI scheme of rights, with its colon.
const SCHEME: &[u8] = b"dq:";

/// The first word of RESTRICT, which is a format of CLUSTER. It has no type of its own, because C dqlite 1.11 never
/// responds to an unknown type.
const FORMAT_RESTRICT: u64 = 116;

/// Something that a client may be allowed to do. Database names are literal: `*` is not special here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Right<'a> {
    /// Query and dump this database.
    Read(&'a [u8]),
    /// Change this database's rows and schema, and create it. Implies reading it.
    Write(&'a [u8]),
    /// Change the membership, delete and replace databases, and cancel other clients' statements. Implies all other
    /// rights.
    Admin,
}

impl Right<'_> {
    /// Returns the error message for a client that lacks this right.
    #[doc(hidden)]
    pub fn refusal(self) -> String {
        format!("{REFUSAL_PREFIX}{self}")
    }
}

impl fmt::Display for Right<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, name) = match self {
            Right::Read(name) => ("read", name),
            Right::Write(name) => ("write", name),
            Right::Admin => return f.write_str("admin access"),
        };
        // A request may contain a much longer name than any database has, and this text is logged.
        let name = String::from_utf8_lossy(&name[..name.len().min(512)]);
        write!(f, "{verb} access to database {name:?}")
    }
}

/// Each level includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Level {
    None,
    Read,
    Write,
    Admin,
}

/// A set of rights. Two sets are equal if they allow the same things.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rights {
    everywhere: Level,
    /// The databases with a higher level than `everywhere`.
    databases: BTreeMap<Vec<u8>, Level>,
}

/// A URI that does not state a right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MalformedRight(Vec<u8>);

impl fmt::Display for MalformedRight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "malformed right \"{}\": expected dq:read:NAME, dq:write:NAME or dq:admin, where NAME is * or a \
             percent-encoded database name",
            self.0.escape_ascii()
        )
    }
}

impl std::error::Error for MalformedRight {}

impl Rights {
    /// Returns the empty set.
    pub fn none() -> Rights {
        Rights {
            everywhere: Level::None,
            databases: BTreeMap::new(),
        }
    }

    /// Returns the set that allows everything.
    pub fn all() -> Rights {
        Rights::none().with(Right::Admin)
    }

    /// Adds a right.
    #[must_use]
    pub fn with(self, right: Right<'_>) -> Rights {
        match right {
            Right::Read(name) => self.raise(name, Level::Read),
            Right::Write(name) => self.raise(name, Level::Write),
            Right::Admin => self.raise_everywhere(Level::Admin),
        }
    }

    /// Adds the right to read every database.
    #[must_use]
    pub fn with_read_all(self) -> Rights {
        self.raise_everywhere(Level::Read)
    }

    /// Adds the right to write every database.
    #[must_use]
    pub fn with_write_all(self) -> Rights {
        self.raise_everywhere(Level::Write)
    }

    /// Adds the right that a URI states.
    ///
    /// # Errors
    /// The URI is not one of the forms in the [module documentation](self).
    #[doc(hidden)]
    pub fn with_uri(self, uri: &[u8]) -> Result<Rights, MalformedRight> {
        let malformed = || MalformedRight(uri.to_vec());
        if !Rights::is_uri(uri) {
            return Err(malformed());
        }
        let rest = &uri[SCHEME.len()..];
        let (level, name) = match (rest.strip_prefix(b"read:"), rest.strip_prefix(b"write:")) {
            (Some(name), _) => (Level::Read, name),
            (_, Some(name)) => (Level::Write, name),
            _ if rest == b"admin" => return Ok(self.with(Right::Admin)),
            _ => return Err(malformed()),
        };
        match name {
            b"*" => Ok(self.raise_everywhere(level)),
            _ => Ok(self.raise(&decode_name(name).ok_or_else(malformed)?, level)),
        }
    }

    /// Returns whether a URI is meant to state a right, even if it is malformed.
    #[doc(hidden)]
    pub fn is_uri(uri: &[u8]) -> bool {
        let scheme = uri.get(..SCHEME.len());
        scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(SCHEME))
    }

    /// Returns the URIs that state these rights.
    #[doc(hidden)]
    pub fn uris(&self) -> Vec<String> {
        let uri = |level, name: &str| match level {
            Level::None => None,
            Level::Read => Some(format!("dq:read:{name}")),
            Level::Write => Some(format!("dq:write:{name}")),
            Level::Admin => Some("dq:admin".to_owned()),
        };
        // No database has an empty name, and no URI can state one.
        let named = self.databases.iter().filter(|(name, _)| !name.is_empty());
        let named = named.filter_map(|(name, level)| uri(*level, &encode_name(name)));
        uri(self.everywhere, "*").into_iter().chain(named).collect()
    }

    /// Returns whether the set includes a right.
    pub fn allows(&self, right: Right<'_>) -> bool {
        let has = |name, level| self.everywhere >= level || self.level(name) >= level;
        match right {
            Right::Read(name) => has(name, Level::Read),
            Right::Write(name) => has(name, Level::Write),
            Right::Admin => self.is_all(),
        }
    }

    /// Returns the databases on which the set grants more than on all others.
    #[doc(hidden)]
    pub fn databases(&self) -> impl Iterator<Item = &[u8]> {
        self.databases.keys().map(Vec::as_slice)
    }

    /// Returns whether everything is allowed.
    #[doc(hidden)]
    pub fn is_all(&self) -> bool {
        self.everywhere == Level::Admin
    }

    /// Returns whether every database may be read.
    #[doc(hidden)]
    pub fn reads_all(&self) -> bool {
        self.everywhere >= Level::Read
    }

    /// Returns the rights that are in both sets.
    #[must_use]
    #[doc(hidden)]
    pub fn intersection(&self, other: &Rights) -> Rights {
        let both = Rights::none().raise_everywhere(self.everywhere.min(other.everywhere));
        let names = self.databases.keys().chain(other.databases.keys());
        names.fold(both, |both, name| {
            both.raise(name, self.level(name).min(other.level(name)))
        })
    }

    fn level(&self, name: &[u8]) -> Level {
        self.databases.get(name).copied().unwrap_or(self.everywhere)
    }

    fn raise(mut self, name: &[u8], level: Level) -> Rights {
        if level > self.level(name) {
            self.databases.insert(name.to_vec(), level);
        }
        self
    }

    fn raise_everywhere(mut self, level: Level) -> Rights {
        if level > self.everywhere {
            self.everywhere = level;
            self.databases.retain(|_, own| *own > level);
        }
        self
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.uris()[..] {
            [] => f.write_str("no rights"),
            uris => f.write_str(&uris.join(" ")),
        }
    }
}

/// Returns whether a byte of a database name is written as itself. These are RFC 3986's unreserved characters.
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

fn encode_name(name: &[u8]) -> String {
    let encode = |&byte: &u8| match byte {
        _ if is_unreserved(byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.iter().map(encode).collect()
}

/// Rejects reserved characters, so that `sales*` or `a,b` is an error and not the name of one unlikely database.
fn decode_name(mut text: &[u8]) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut name = Vec::new();
    loop {
        let (byte, rest) = match text {
            [] => return (!name.is_empty()).then_some(name),
            [b'%', high, low, rest @ ..] => ((digit(*high)? * 16 + digit(*low)?) as u8, rest),
            [byte, rest @ ..] if is_unreserved(*byte) => (*byte, rest),
            _ => return None,
        };
        name.push(byte);
        text = rest;
    }
}

/// A request that narrows its connection's rights to those that are also in `rights`. The response is EMPTY.
///
/// Like a [batch](crate::batch), it is not a variant of [`Request`](crate::Request).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restrict {
    /// The user on whose behalf the connection is used, for the node's log.
    pub name: String,
    /// The most that the connection may do from now on.
    pub rights: Rights,
}

impl Restrict {
    /// Maximum size of the request's body, in bytes. The node keeps the rights for as long as the connection is open.
    pub const BYTES_MAX: usize = 64 * 1024;

    /// Decodes a message, or returns `None` if it is another request.
    pub fn from_message(header: &Header, body: &[u8]) -> Option<Result<Restrict, DecodeError>> {
        let is_restrict = header.kind == request_type::CLUSTER
            && header.schema == SCHEMA_DQ
            && body.starts_with(&FORMAT_RESTRICT.to_le_bytes());
        is_restrict.then(|| Restrict::decode(body))
    }

    fn decode(body: &[u8]) -> Result<Restrict, DecodeError> {
        if body.len() > Restrict::BYTES_MAX {
            return Err(malformed_at("size of the rights", 0));
        }
        let mut reader = Reader::new(body);
        reader.u64()?;
        let name = String::from_utf8_lossy(reader.text()?).into_owned();
        let mut rights = Rights::none();
        for _ in 0..reader.u64()? {
            let offset = reader.offset();
            let added = rights.with_uri(reader.text()?);
            rights = added.map_err(|_| malformed_at("right", offset))?;
        }
        Ok(Restrict { name, rights })
    }

    /// Appends the whole message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        put_u64(out, FORMAT_RESTRICT);
        // A NUL would end the text early, and the rest of the name would be read as rights.
        put_text(out, self.name.replace('\0', "\u{fffd}").as_bytes());
        let uris = self.rights.uris();
        put_u64(out, uris.len() as u64);
        for uri in uris {
            put_text(out, uri.as_bytes());
        }
        finish_message(out, start, request_type::CLUSTER, SCHEMA_DQ);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&[u8]; 4] = [b"sales", b"*", b"a b/%\xff", b"Sales"];

    fn every_right() -> impl Iterator<Item = Right<'static>> {
        let names = NAMES.into_iter().chain([&b"other"[..]]);
        let named = names.flat_map(|name| [Right::Read(name), Right::Write(name)]);
        named.chain([Right::Admin])
    }

    fn any_rights() -> impl Strategy<Value = Rights> {
        let add = |rights: Rights, (kind, name): (u8, usize)| match kind {
            0 => rights.with(Right::Admin),
            1 => rights.with_write_all(),
            2 | 3 => rights.with_read_all(),
            4..10 => rights.with(Right::Write(NAMES[name])),
            _ => rights.with(Right::Read(NAMES[name])),
        };
        prop::collection::vec((0..16u8, 0..NAMES.len()), 0..5)
            .prop_map(move |steps| steps.into_iter().fold(Rights::none(), add))
    }

    #[test]
    fn uris_grant_what_they_state() {
        let allowed = |uri: &str| {
            let rights = Rights::none().with_uri(uri.as_bytes()).expect("valid");
            let allowed = every_right().filter(|right| rights.allows(*right));
            allowed.collect::<Vec<_>>()
        };
        assert_eq!(allowed("dq:read:sales"), [Right::Read(b"sales")]);
        assert_eq!(allowed("DQ:read:%2a"), [Right::Read(b"*")]);
        assert_eq!(
            allowed("dq:write:Sales"),
            [Right::Read(b"Sales"), Right::Write(b"Sales")]
        );
        assert_eq!(allowed("dq:read:*").len(), 5);
        assert_eq!(allowed("dq:write:*").len(), 10);
        assert_eq!(allowed("dq:admin").len(), 11);
    }

    #[test]
    fn malformed_uris_are_rejected() {
        let uris = "dq: dq:read dq:read: dq:READ:a dq:admin:a dq:read:a* dq:read:a,b dq:read:%2 \
                    dq:read:%zz dq:read:größe dq://read/a dq:delete:a other:read:a";
        for uri in uris.split(' ') {
            assert!(Rights::none().with_uri(uri.as_bytes()).is_err(), "{uri}");
        }
    }

    proptest! {
        #[test]
        fn intersection_allows_what_both_allow(a in any_rights(), b in any_rights()) {
            let both = a.intersection(&b);
            for right in every_right() {
                prop_assert_eq!(both.allows(right), a.allows(right) && b.allows(right));
            }
            let is_same = every_right().all(|right| a.allows(right) == b.allows(right));
            prop_assert_eq!(a == b, is_same);
        }

        #[test]
        fn restrict_round_trips(rights in any_rights()) {
            let mut out = Vec::new();
            Restrict { name: "a\0b".to_owned(), rights: rights.clone() }.encode(&mut out);
            let header = Header::decode(&out).expect("a header");
            let decoded = Restrict::from_message(&header, &out[Header::SIZE..]);
            let name = "a\u{fffd}b".to_owned();
            prop_assert_eq!(decoded, Some(Ok(Restrict { name, rights })));
        }
    }
}
