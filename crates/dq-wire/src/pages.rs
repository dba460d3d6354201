//! Page requests, with which a client runs its own SQLite on a replicated database. Only dq nodes support them.
//!
//! The client opens the database with the VFS name [`VFS_PAGES`]. It pins a version and reads its pages. To write, it
//! takes the database's write lock and commits the pages that it changed.

use std::num::NonZeroU64;

use crate::codec::{DecodeError, Reader, put_u32, put_u64};
use crate::command::PAGE_SIZE;
use crate::header::{Header, begin_message, finish_message};
use crate::lease::{FENCES_MAX, Fence};
use crate::request::FollowerState;

/// The VFS name in [`Request::Open`](crate::Request::Open) that opens a session for page requests instead of SQL.
pub const VFS_PAGES: &[u8] = b"dq pages";

/// The database id in the response to such an OPEN. Other servers respond with 0. The client has to check it, because
/// C dqlite 1.11.1 never responds to a request that it does not know.
pub const PAGE_SESSION_ID: u32 = 113;

/// The flags of OPEN above this bit are equal and random for the two sessions of one SQLite connection, or else 0.
pub const PAIR_SHIFT: u32 = 32;

/// The most pages that one READ returns.
pub const READ_PAGES_MAX: u32 = 64;

/// A lock holder that sends nothing for this long loses the lock if another writer is waiting, in milliseconds.
pub const SILENCE_MS: u64 = 3000;

/// Stands for a log index that the client does not know. No node reaches it, so the request is linearizable.
pub const SEEN_UNKNOWN: u64 = u64::MAX;

/// In the word of a LOCK's commit id, the flag of [`LockMode::Complete`].
const COMPLETE: u64 = 1 << 48;

/// Message types.
pub mod message_type {
    /// [`PageRequest::Pin`](super::PageRequest::Pin).
    pub const PIN: u8 = 64;
    /// [`PageRequest::Read`](super::PageRequest::Read).
    pub const READ: u8 = 65;
    /// [`PageRequest::Lock`](super::PageRequest::Lock).
    pub const LOCK: u8 = 66;
    /// [`PageRequest::Write`](super::PageRequest::Write).
    pub const WRITE: u8 = 67;
    /// [`PageRequest::Commit`](super::PageRequest::Commit).
    pub const COMMIT: u8 = 68;
    /// [`PageRequest::Notify`](super::PageRequest::Notify).
    pub const NOTIFY: u8 = 69;
    /// The response, [`PageResponse`](super::PageResponse).
    pub const PAGES: u8 = 114;
}

/// Identifies a version of a database by its content, so it is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct VersionId {
    /// The fingerprint of all pages.
    pub fingerprint: u64,
    /// The size of the database in pages.
    pub page_count: u32,
}

/// Identifies a write transaction with 48 random bits. Its content could not, since two clients may send the same pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitId(NonZeroU64);

impl CommitId {
    /// Returns the id in the low 48 bits of a word, unless they are all zero.
    pub fn new(word: u64) -> Option<CommitId> {
        NonZeroU64::new(word & ((1 << 48) - 1)).map(CommitId)
    }

    /// Makes an id from a random word.
    pub fn from_random(word: u64) -> CommitId {
        CommitId::new(word).unwrap_or(CommitId(NonZeroU64::MIN))
    }

    /// Returns the id as a number.
    pub fn get(self) -> u64 {
        self.0.get()
    }
}

/// An entry of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// A page with its number.
pub type NumberedPage<'a> = (u32, &'a [u8; PAGE_SIZE]);

/// What a lock is granted with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    /// Nothing. The client has the pages from elsewhere.
    Plain,
    /// A pin, as by [`PageRequest::Pin`] with this cached version.
    Pin(Option<VersionId>),
    /// The same, for a client that has every page of this version. If few pages have changed or were added since, the
    /// response lists them all with their contents. It needs a commit id.
    Complete(VersionId),
    /// The client has already read this version. The request fails unless that is the latest and the lock is free.
    Upgrade(VersionId),
    /// The transaction was granted the lock on this version at this position, and has lost its connection.
    Resume(VersionId, LogPosition),
}

/// The result of a LOCK with a commit id. Only [`LockMode::Resume`] gets anything but a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockStatus {
    /// The session holds the lock. The transaction has not committed up to this position, and no earlier attempt will.
    Granted(LogPosition),
    /// The transaction has committed, and produced the version in the response.
    Committed,
    /// It has not committed, and another writer has.
    Overtaken,
    /// It has not committed, and a leader has taken its lock away.
    Evicted,
    /// The leader does not know what has happened since the grant.
    Unknown,
}

/// A message that gets no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notification {
    /// The client is alive.
    Keepalive = 1,
    /// Gives up the lock or the place in its queue.
    Unlock,
    /// Gives up the pin as well.
    Release,
}

/// A page request, borrowed from its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PageRequest<'a> {
    /// Pins the latest committed version.
    Pin {
        /// The version whose pages the client has cached.
        cached: Option<VersionId>,
        /// Makes it a local read: the node's own version will do once it has applied this log index.
        seen: Option<u64>,
    },
    /// Reads consecutive pages of the pinned version.
    Read {
        /// The number of the first page.
        first: u32,
        /// How many pages to read.
        count: u32,
    },
    /// Takes the write lock, or waits in its queue.
    Lock {
        /// What the lock is granted with.
        mode: LockMode,
        /// After this time in the queue the request fails with code 5, but the client keeps its place.
        wait_ms: u32,
        /// Lets the transaction resume on another connection.
        id: Option<CommitId>,
        /// A leader that has applied this log index grants the lock without being confirmed. It needs `id`, and does not
        /// apply to [`LockMode::Resume`].
        seen: Option<u64>,
        /// The state of the client's own node after the writer has arrived, which can confirm the leader without a
        /// heartbeat. It needs `seen`, and does not apply to [`LockMode::Plain`].
        follower: Option<FollowerState>,
    },
    /// Sends some pages of a large transaction ahead of its commit.
    Write {
        /// The pages, in ascending order.
        pages: Vec<NumberedPage<'a>>,
    },
    /// Commits a transaction, and gives up the lock unless there is a next one.
    Commit {
        /// The version that the transaction has read.
        base: VersionId,
        /// Whether to pin the new version.
        pins: bool,
        /// The new size of the database in pages.
        page_count: u32,
        /// The number of pages in the transaction, including those sent ahead.
        total: u32,
        /// Its last pages, in ascending order.
        pages: Vec<NumberedPage<'a>>,
        /// Keeps the lock for a transaction with this id.
        next: Option<CommitId>,
        /// The leases that it depends on. The previous release checks only the first.
        fences: Vec<Fence>,
    },
    /// A message that gets no response.
    Notify(Notification),
}

/// The response to every page request that succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageResponse<'a> {
    /// The version that was pinned, read, locked or committed.
    pub version: VersionId,
    /// After a pin, the pages of the cached version that have changed since. `None` if that is not known.
    pub outdated: Option<Vec<u32>>,
    /// Pages of the version.
    pub pages: Vec<NumberedPage<'a>>,
    /// The result of a LOCK with a commit id, or of a COMMIT that has kept the lock.
    pub status: Option<LockStatus>,
    /// With the grant of a LOCK, whether the leader has been confirmed since the request.
    pub is_confirmed: bool,
    /// A log index that includes the version, after a PIN with `seen` and the COMMIT of a LOCK with `seen`.
    pub applied: Option<u64>,
}

impl<'a> PageRequest<'a> {
    /// Decodes a message, or returns `None` if it is not a page request.
    pub fn from_message(
        header: &Header,
        body: &'a [u8],
    ) -> Option<Result<PageRequest<'a>, DecodeError>> {
        let is_page_request = (message_type::PIN..=message_type::NOTIFY).contains(&header.kind);
        (is_page_request && header.schema == 0)
            .then(|| PageRequest::decode(header.kind, &mut Reader::new(body)))
    }

    fn decode(kind: u8, r: &mut Reader<'a>) -> Result<PageRequest<'a>, DecodeError> {
        Ok(match kind {
            message_type::PIN => PageRequest::Pin {
                cached: read_version(r)?.0.if_set(),
                seen: read_optional(r)?,
            },
            message_type::READ => PageRequest::Read {
                first: r.u32()?,
                count: r.u32()?,
            },
            message_type::LOCK => {
                let (version, mode) = read_version(r)?;
                let mut mode = match mode {
                    0 => LockMode::Plain,
                    1 => LockMode::Pin(version.if_set()),
                    2 => LockMode::Upgrade(version),
                    _ => return Err(r.malformed("lock mode", 4)),
                };
                let wait_ms = u32::try_from(r.u64()?).unwrap_or(u32::MAX);
                let word = read_optional(r)?.unwrap_or(0);
                let id = CommitId::new(word);
                if let (LockMode::Pin(Some(cached)), Some(_), COMPLETE) =
                    (mode, id, word & COMPLETE)
                {
                    mode = LockMode::Complete(cached);
                }
                let mut seen = None;
                if mode == LockMode::Plain && id.is_some() && r.remaining() > 8 {
                    mode = LockMode::Resume(version, read_position(r)?);
                } else if id.is_some() {
                    seen = read_optional(r)?;
                }
                PageRequest::Lock {
                    mode,
                    wait_ms,
                    id,
                    seen,
                    follower: (seen.is_some() && !r.is_empty())
                        .then(|| FollowerState::decode(r))
                        .transpose()?,
                }
            }
            message_type::WRITE => PageRequest::Write {
                pages: read_pages(r)?,
            },
            message_type::COMMIT => {
                let (base, flags) = read_version(r)?;
                PageRequest::Commit {
                    base,
                    pins: flags & 1 != 0,
                    page_count: r.u32()?,
                    total: r.u32()?,
                    pages: read_pages(r)?,
                    next: (flags & 2 != 0).then(|| read_commit_id(r)).transpose()?,
                    fences: read_fences(r)?,
                }
            }
            _ => PageRequest::Notify(match r.u64()? {
                1 => Notification::Keepalive,
                2 => Notification::Unlock,
                3 => Notification::Release,
                _ => return Err(r.malformed("notification", 8)),
            }),
        })
    }

    /// Appends the message, header included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        let kind = match self {
            PageRequest::Pin { cached, seen } => {
                put_version(out, *cached, 0);
                if let Some(seen) = seen {
                    put_u64(out, *seen);
                }
                message_type::PIN
            }
            PageRequest::Read { first, count } => {
                put_u32(out, *first);
                put_u32(out, *count);
                message_type::READ
            }
            PageRequest::Lock {
                mode,
                wait_ms,
                id,
                seen,
                follower,
            } => {
                match *mode {
                    LockMode::Plain => put_version(out, None, 0),
                    LockMode::Pin(cached) => put_version(out, cached, 1),
                    LockMode::Complete(cached) => put_version(out, Some(cached), 1),
                    LockMode::Upgrade(base) => put_version(out, Some(base), 2),
                    LockMode::Resume(base, _) => put_version(out, Some(base), 0),
                }
                put_u64(out, u64::from(*wait_ms));
                if let Some(id) = id {
                    let is_complete = matches!(mode, LockMode::Complete(_));
                    put_u64(out, id.get() | if is_complete { COMPLETE } else { 0 });
                    if let LockMode::Resume(_, granted) = mode {
                        put_position(out, *granted);
                    } else if let Some(seen) = seen {
                        put_u64(out, *seen);
                        // In mode 0, further words mean that the transaction resumes.
                        if let Some(state) = follower.filter(|_| *mode != LockMode::Plain) {
                            for word in [state.id, state.term, state.commit_index] {
                                put_u64(out, word);
                            }
                        }
                    }
                }
                message_type::LOCK
            }
            PageRequest::Write { pages } => {
                put_pages(out, pages);
                message_type::WRITE
            }
            PageRequest::Commit {
                base,
                pins,
                page_count,
                total,
                pages,
                next,
                fences,
            } => {
                let flags = u32::from(*pins) | u32::from(next.is_some()) << 1;
                put_version(out, Some(*base), flags);
                put_u32(out, *page_count);
                put_u32(out, *total);
                put_pages(out, pages);
                if let Some(next) = next {
                    put_u64(out, next.get());
                }
                for fence in fences {
                    fence.encode(out);
                }
                message_type::COMMIT
            }
            PageRequest::Notify(notification) => {
                put_u64(out, *notification as u64);
                message_type::NOTIFY
            }
        };
        finish_message(out, start, kind, 0);
    }
}

impl<'a> PageResponse<'a> {
    /// Returns a response that only names a version.
    pub fn of(version: VersionId) -> PageResponse<'a> {
        PageResponse {
            version,
            outdated: None,
            pages: Vec::new(),
            status: None,
            is_confirmed: false,
            applied: None,
        }
    }

    /// Decodes the body of a response.
    ///
    /// # Errors
    /// The body is incomplete or malformed.
    pub fn decode(body: &'a [u8]) -> Result<PageResponse<'a>, DecodeError> {
        let r = &mut Reader::new(body);
        let (version, is_known) = read_version(r)?;
        let outdated = (0..r.count(8)?).map(|_| read_number(r));
        let outdated = outdated.collect::<Result<_, _>>()?;
        let (pages, status) = (read_pages(r)?, read_optional(r)?);
        let mut response = PageResponse {
            outdated: (is_known != 0).then_some(outdated),
            pages,
            applied: (status == Some(5)).then(|| r.u64()).transpose()?,
            status: match status {
                None | Some(5) => None,
                Some(0) => Some(LockStatus::Granted(read_position(r)?)),
                Some(1) => Some(LockStatus::Committed),
                Some(2) => Some(LockStatus::Overtaken),
                Some(3) => Some(LockStatus::Evicted),
                Some(_) => Some(LockStatus::Unknown),
            },
            ..PageResponse::of(version)
        };
        if status == Some(0) {
            response.is_confirmed = r.u64()? & 2 != 0;
        }
        Ok(response)
    }

    /// Appends the message, header included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        put_version(out, Some(self.version), self.outdated.is_some().into());
        let outdated = self.outdated.as_deref().unwrap_or_default();
        put_u64(out, outdated.len() as u64);
        for number in outdated {
            put_u64(out, u64::from(*number));
        }
        put_pages(out, &self.pages);
        match self.status {
            None => {
                if let Some(applied) = self.applied {
                    put_u64(out, 5);
                    put_u64(out, applied);
                }
            }
            Some(LockStatus::Granted(position)) => {
                put_u64(out, 0);
                put_position(out, position);
                // Without flag 1, a client of the previous release would not ask a COMMIT to keep the lock.
                put_u64(out, 1 | u64::from(self.is_confirmed) << 1);
            }
            Some(LockStatus::Committed) => put_u64(out, 1),
            Some(LockStatus::Overtaken) => put_u64(out, 2),
            Some(LockStatus::Evicted) => put_u64(out, 3),
            Some(LockStatus::Unknown) => put_u64(out, 4),
        }
        finish_message(out, start, message_type::PAGES, 0);
    }
}

impl VersionId {
    /// Every database has at least one page, so a size of 0 stands for no version.
    fn if_set(self) -> Option<VersionId> {
        (self.page_count > 0).then_some(self)
    }
}

/// Reads a version, and the field that shares its second word.
fn read_version(r: &mut Reader<'_>) -> Result<(VersionId, u32), DecodeError> {
    let version = VersionId {
        fingerprint: r.u64()?,
        page_count: r.u32()?,
    };
    Ok((version, r.u32()?))
}

fn put_version(out: &mut Vec<u8>, version: Option<VersionId>, field: u32) {
    put_u64(out, version.map_or(0, |version| version.fingerprint));
    put_u32(out, version.map_or(0, |version| version.page_count));
    put_u32(out, field);
}

/// Reads a word, unless the message ends here.
fn read_optional(r: &mut Reader<'_>) -> Result<Option<u64>, DecodeError> {
    (!r.is_empty()).then(|| r.u64()).transpose()
}

fn read_commit_id(r: &mut Reader<'_>) -> Result<CommitId, DecodeError> {
    CommitId::new(r.u64()?).ok_or_else(|| r.malformed("commit id", 8))
}

fn read_fences(r: &mut Reader<'_>) -> Result<Vec<Fence>, DecodeError> {
    let mut fences = Vec::new();
    while !r.is_empty() {
        if fences.len() == FENCES_MAX {
            return Err(r.malformed("number of fences", 0));
        }
        fences.push(Fence::decode(r)?);
    }
    Ok(fences)
}

pub(crate) fn read_position(r: &mut Reader<'_>) -> Result<LogPosition, DecodeError> {
    Ok(LogPosition {
        term: r.u64()?,
        index: r.u64()?,
    })
}

pub(crate) fn put_position(out: &mut Vec<u8>, position: LogPosition) {
    put_u64(out, position.term);
    put_u64(out, position.index);
}

fn read_number(r: &mut Reader<'_>) -> Result<u32, DecodeError> {
    let number = r.u64()?;
    u32::try_from(number).map_err(|_| r.malformed("page number", 8))
}

fn read_pages<'a>(r: &mut Reader<'a>) -> Result<Vec<NumberedPage<'a>>, DecodeError> {
    let pages = (0..r.count(8 + PAGE_SIZE)?).map(|_| {
        let number = read_number(r)?;
        let page = r.bytes(PAGE_SIZE)?.try_into();
        Ok((number, page.expect("it has the size that was asked for")))
    });
    pages.collect()
}

fn put_pages(out: &mut Vec<u8>, pages: &[NumberedPage<'_>]) {
    out.reserve(8 + pages.len() * (8 + PAGE_SIZE));
    put_u64(out, pages.len() as u64);
    for (number, page) in pages {
        put_u64(out, u64::from(*number));
        out.extend_from_slice(*page);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: VersionId = VersionId {
        fingerprint: 0x00ab_cdef_0123_4567,
        page_count: 9,
    };

    fn split(message: &[u8]) -> (Header, &[u8]) {
        let header = Header::decode(message).expect("it has a header");
        assert_eq!(header.body_size() as usize, message.len() - Header::SIZE);
        (header, &message[Header::SIZE..])
    }

    #[test]
    fn requests_round_trip_and_truncations_fail() {
        let pages = vec![(1, &[1; PAGE_SIZE]), (7, &[7; PAGE_SIZE])];
        let lock = |mode| PageRequest::Lock {
            mode,
            wait_ms: 25,
            id: None,
            seen: None,
            follower: None,
        };
        let cached = Some(VERSION);
        for request in [
            PageRequest::Pin {
                cached: None,
                seen: None,
            },
            PageRequest::Pin { cached, seen: None },
            PageRequest::Read { first: 3, count: 8 },
            lock(LockMode::Plain),
            lock(LockMode::Pin(None)),
            lock(LockMode::Pin(cached)),
            lock(LockMode::Upgrade(VERSION)),
            PageRequest::Commit {
                base: VERSION,
                pins: true,
                page_count: 10,
                total: 4,
                pages: pages.clone(),
                next: CommitId::new(5),
                fences: Vec::new(),
            },
            PageRequest::Write { pages },
            PageRequest::Notify(Notification::Keepalive),
            PageRequest::Notify(Notification::Unlock),
            PageRequest::Notify(Notification::Release),
        ] {
            let mut message = Vec::new();
            request.encode(&mut message);
            let (header, body) = split(&message);
            assert_eq!(PageRequest::from_message(&header, body), Some(Ok(request)));
            for end in 0..body.len() {
                let cut = PageRequest::from_message(&header, &body[..end]);
                assert!(matches!(cut, Some(Err(_))));
            }
        }
    }

    #[test]
    fn responses_round_trip() {
        let position = LogPosition { term: 2, index: 7 };
        for (outdated, status) in [
            (None, None),
            (Some(Vec::new()), None),
            (Some(vec![1, 5]), Some(LockStatus::Granted(position))),
            (None, Some(LockStatus::Committed)),
            (None, Some(LockStatus::Overtaken)),
            (None, Some(LockStatus::Evicted)),
            (None, Some(LockStatus::Unknown)),
        ] {
            let response = PageResponse {
                version: VERSION,
                outdated,
                pages: vec![(5, &[5; PAGE_SIZE])],
                status,
                is_confirmed: matches!(status, Some(LockStatus::Granted(_))),
                applied: None,
            };
            let mut message = Vec::new();
            response.encode(&mut message);
            assert_eq!(PageResponse::decode(split(&message).1), Ok(response));
        }
    }
}
