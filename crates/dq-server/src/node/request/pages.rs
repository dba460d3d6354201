//! Page requests, from clients that run their own SQLite on a replicated database.
//!
//! ```text
//!   PIN ────▶ read index ─────────────────────────────────────────────────▶ version
//!   LOCK ───▶ queue ─▶ lock held ─▶ head is committed ─▶ leader confirmed ─▶ version
//!   COMMIT ─▶ checks ─▶ new head, lock released ─▶ committed ──────────────▶ version
//! ```
//!
//! A COMMIT can also keep the lock, and its response is then the grant for the client's next transaction.
//!
//! The node cannot hold back the rows and errors that such a client computes. Unlike a session that runs SQL, it
//! therefore only ever sees committed versions, and its writes are not pipelined. A transaction that loses its
//! connection continues as described in [`resume`](super::resume).

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use dq_raft::{ReadRequest, ReadState};
use dq_vfs::{DamagedPage, PAGE_SIZE, PENDING_BYTE_PAGE, Page, PageNo, Version, WriteSet};
use dq_wire::Header;
use dq_wire::codes::wire::{BUSY_SNAPSHOT, CORRUPT, IOERR};
use dq_wire::pages::{
    CommitId, LockMode, LockStatus, LogPosition, Notification, NumberedPage, PageRequest,
    PageResponse, READ_PAGES_MAX, VersionId,
};
use dq_wire::request::FollowerState;
use dq_wire::sqlite_header;

use super::access::required_for_pages;
use super::read_confirmation::{READ_TIMEOUT_MS, SESSION_READS};
use super::resume::is_named_lock;
use super::{Request, State};
use crate::error::{BUSY, FULL, INTERRUPTED, NOT_LEADER, READ_ONLY, Refusal, SNAPSHOT_TOO_OLD};
use crate::freshness::{Need, Verdict};
use crate::node::databases::change_log::{canonical, version_id};
use crate::node::gate::{Attempt, Reason, Verdict::Refuse};
use crate::node::sessions::activity::CANCELLED_BY_OPERATOR;
use crate::node::sessions::connection::Conn;
use crate::node::{Output, Replica, ruled_out};

/// A pin includes the contents of the changed pages if there are at most this many.
const INLINE_PAGES_MAX: usize = 32;

/// The same for [`LockMode::Complete`], where they save a round trip during which all other writers would wait. It covers
/// a full group of commits from each of two other processes.
const COMPLETE_PAGES_MAX: usize = 512;

/// How long a request waits for the repair of a page, in milliseconds. Meanwhile a client cannot be heard, and must not
/// lose its lock for that.
pub(super) const REPAIR_WAIT_MS: u64 = 2500;
const _: () = assert!(REPAIR_WAIT_MS < dq_wire::pages::SILENCE_MS);

/// How often it looks at the page again.
pub(super) const REPAIR_POLL_MS: u64 = 5;

/// The client has lost the lock, or never had it.
const NOT_LOCKED: Refusal = Refusal {
    code: NOT_LEADER.code,
    message: "the transaction does not hold the write lock",
};

/// SQLITE_CANTOPEN, because the leader has no read index.
pub(crate) const LEADER_UNSUPPORTED: Refusal = Refusal {
    code: 14,
    message: "the leader runs C dqlite, which cannot serve pages: transfer the leadership to a dq node",
};

/// The state of a session that was opened for page requests.
#[derive(Debug, Default)]
pub struct PageSession {
    /// The version that READ is served from.
    pub(crate) pin: Option<Version>,
    /// The pages of the next commit that have arrived so far.
    written: Vec<(PageNo, Page)>,
    /// What confirms the leader for the next grant, from the LOCK until then.
    ticket: Option<ReadRequest>,
    /// The id of the transaction, from the grant of the lock until its release.
    id: Option<CommitId>,
    /// The id of the transaction for which the commit in flight keeps the lock.
    next_id: Option<CommitId>,
    /// The commit in flight moves the pin to its version.
    pins_commit: bool,
    /// An operator has taken the last pin away.
    is_cancelled: bool,
    /// The last LOCK was that of a client with local reads.
    is_local_writer: bool,
    /// The version that the commit in flight produces, if its response has to name a log index.
    indexed_commit: Option<VersionId>,
}

/// What a LOCK asks for.
#[derive(Debug, Clone, Copy)]
pub struct PageLock {
    pub(super) mode: LockMode,
    pub(super) id: Option<CommitId>,
    seen: Option<u64>,
    follower: Option<FollowerState>,
}

/// What a page request is waiting for.
#[derive(Debug, Clone, Copy)]
pub enum PageWait {
    /// PIN is waiting until all acknowledged writes are applied here.
    Index {
        cached: Option<VersionId>,
        /// When it times out, in milliseconds.
        until: u64,
        is_ready: bool,
        is_local: bool,
    },
    /// LOCK is waiting for the lock, and then for the head to commit.
    Lock {
        lock: PageLock,
        /// When it fails if it is still in the queue, in milliseconds.
        until: u64,
    },
    /// READ is waiting for its pages to be loaded or repaired.
    Read {
        first: u32,
        count: u32,
        /// When it stops waiting for a repair, in milliseconds. `None` while the pages are being loaded.
        until: Option<u64>,
    },
}

/// Why a client's pages were rejected.
#[derive(Debug, PartialEq, Eq)]
enum BadPages {
    Order,
    Count { stated: u32, sent: usize },
    Base,
    Size,
    Header,
}

impl fmt::Display for BadPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the commit was rejected: ")?;
        match self {
            BadPages::Order => f.write_str("its page numbers do not ascend from 1"),
            BadPages::Count { stated, sent } => write!(f, "it has {sent} of its {stated} pages"),
            BadPages::Base => f.write_str("it is not based on the latest version"),
            BadPages::Size => f.write_str("its pages do not match the size of the database"),
            BadPages::Header => {
                f.write_str("page 1 is not that of a database in WAL mode with 4096-byte pages")
            }
        }
    }
}

/// Checks that pages in ascending order turn `base` into a database of `page_count` pages on every node.
fn check_pages(base: &Version, pages: &[(PageNo, Page)], page_count: u32) -> Result<(), BadPages> {
    let (Some((first, page_one)), Some((last, _))) = (pages.first(), pages.last()) else {
        return Err(BadPages::Size);
    };
    if *first == PageNo(1) {
        let header = page_one.bytes();
        // A size of 0 would delete the database.
        if !sqlite_header::has_prefix(header) || header[sqlite_header::PAGE_COUNT..][..4] == [0; 4]
        {
            return Err(BadPages::Header);
        }
    } else if base.page_count() == 1 {
        // Nodes may disagree on the only page of a database.
        return Err(BadPages::Header);
    }
    // Every new page must be sent. Otherwise a small request could make the database, and each snapshot, 16 TiB large.
    let added = base.page_count().saturating_add(1)..=page_count;
    let is_added = |no: PageNo| added.contains(&no.0) && no != PENDING_BYTE_PAGE;
    let sent = pages.iter().filter(|(no, _)| is_added(*no)).count();
    let needed = page_count.saturating_sub(base.page_count()) as usize
        - usize::from(added.contains(&PENDING_BYTE_PAGE.0));
    if sent != needed || last.0 > page_count || !base.check_size(pages, page_count) {
        return Err(BadPages::Size);
    }
    Ok(())
}

fn encode(response: &PageResponse<'_>) -> Vec<Bytes> {
    let mut bytes = Vec::new();
    response.encode(&mut bytes);
    vec![bytes.into()]
}

fn numbers_to_read(first: u32, count: u32) -> Range<u32> {
    first..first.saturating_add(count.min(READ_PAGES_MAX))
}

fn pages_of<'a>(
    name: &[u8],
    version: &'a Version,
    numbers: impl Iterator<Item = u32> + Clone,
) -> Result<Vec<NumberedPage<'a>>, DamagedPage> {
    version.prefetch(numbers.clone().map(PageNo));
    let page = |number| {
        Ok(version
            .try_read(name, PageNo(number))?
            .map(|it| (number, it.bytes())))
    };
    // All are read before the first error is returned, so that they are repaired together.
    let pages = Vec::from_iter(numbers.map(page).filter_map(Result::transpose));
    pages.into_iter().collect()
}

/// Adds the pages by which a database has grown to a list of outdated ones, unless they are too many to send.
fn add_new_pages(outdated: &mut Vec<u32>, before: u32, after: u32) {
    if after.saturating_sub(before) as usize <= COMPLETE_PAGES_MAX {
        outdated.retain(|number| *number <= before);
        outdated.extend((before..after).map(|index| index + 1));
    }
}

impl Conn {
    /// Returns the state of the session, if it was opened for page requests.
    pub(crate) fn pages(&mut self) -> Option<&mut PageSession> {
        self.session.as_mut()?.pages.as_deref_mut()
    }

    /// Returns whether a LOCK is waiting, and the client has followed it with a notification that gives up its place.
    pub(super) fn withdraws_lock_request(&self) -> bool {
        if !matches!(self.state(), Some(State::Pages(PageWait::Lock { .. }))) {
            return false;
        }
        let notification = |message: &[u8]| {
            let header = Header::decode(message).ok()?;
            match PageRequest::from_message(&header, &message[Header::SIZE..])? {
                Ok(PageRequest::Notify(what)) => Some(what),
                _ => None,
            }
        };
        let mut next = self.buffer.chunks(Header::SIZE + 8).map_while(notification);
        next.any(|what| matches!(what, Notification::Unlock | Notification::Release))
    }

    /// Returns whether the last message of the client, which is still to be handled, gives up its pin. A member that asks
    /// for pages says in this way that it does not want to wait for a repair.
    fn is_about_to_release(&self) -> bool {
        let mut release = Vec::new();
        PageRequest::Notify(Notification::Release).encode(&mut release);
        self.buffer.ends_with(&release)
    }

    /// Returns the id of the page transaction that has been granted the write lock on this connection.
    pub(super) fn commit_id(&self) -> Option<CommitId> {
        self.session.as_ref()?.pages.as_ref()?.id
    }
}

impl Replica {
    /// Handles a page request.
    pub(crate) fn page_request(&mut self, conn: &mut Conn, request: PageRequest<'_>) {
        let session = conn.session.as_ref().filter(|it| it.pages.is_some());
        let name = session.map(|session| session.database.clone());
        let right = (name.as_ref()).and_then(|name| required_for_pages(&request, name));
        if right.is_some_and(|right| !self.require(conn, right)) {
            return;
        }
        if let Some(session) = conn.pages() {
            session.indexed_commit = None;
        }
        let begins = matches!(request, PageRequest::Pin { .. } | PageRequest::Lock { .. });
        match (request, name) {
            (PageRequest::Notify(what), Some(name)) => self.notified(conn, &name, what),
            (PageRequest::Notify(_), None) => {}
            _ if self.leadership.is_stopping()
                && (begins || !self.is_in_page_transaction(conn)) =>
            {
                self.refuse_with(conn, &NOT_LEADER)
            }
            // The end of a leadership closes its sessions.
            (_, None) if conn.session.is_none() => self.refuse_with(conn, &NOT_LEADER),
            (_, None) => self.refuse(conn, 12, "the database was not opened for page requests"),
            (PageRequest::Pin { cached, seen }, Some(_)) => self.begin_pin(conn, cached, seen),
            (PageRequest::Read { first, count }, Some(name)) => {
                self.begin_read(conn, &name, (first, count));
            }
            (
                PageRequest::Lock {
                    mode,
                    wait_ms,
                    id,
                    seen,
                    follower,
                },
                Some(name),
            ) => {
                self.begin_lock(
                    conn,
                    &name,
                    PageLock {
                        mode,
                        id,
                        seen,
                        follower,
                    },
                    wait_ms,
                );
            }
            (PageRequest::Write { pages }, Some(name)) => {
                if let Some(head) = self.add_pages(conn, &name, &pages) {
                    let response = encode(&PageResponse::of(version_id(&head)));
                    self.send(conn, response, false);
                }
            }
            (
                PageRequest::Commit {
                    base,
                    pins,
                    page_count,
                    total,
                    pages,
                    next,
                    fences,
                },
                Some(name),
            ) => {
                if let Some(session) = conn.pages() {
                    (session.pins_commit, session.next_id) = (pins, next);
                }
                if let Some(session) = &mut conn.session {
                    session.fence.set(fences);
                }
                if let Some(head) = self.add_pages(conn, &name, &pages) {
                    self.commit_pages(conn, &name, &head, (base, page_count, total));
                }
            }
        }
    }

    /// Returns whether a connection is a page session with a pin or the write lock.
    pub(crate) fn is_in_page_transaction(&self, conn: &Conn) -> bool {
        conn.session.as_ref().is_some_and(|session| {
            session.pages.as_ref().is_some_and(|pages| {
                pages.pin.is_some() || self.leadership.holds_write_lock(conn.id, &session.database)
            })
        })
    }

    /// Ends a page session's transaction for an operator. A reader keeps its connection, or it would just pin again.
    pub(crate) fn cancel_page_transaction(&mut self, conn: &mut Conn) {
        let head = self.leadership.head_of(conn);
        if head.is_some_and(|head| head.lock.is_held_by(conn.id)) {
            return self.evict(conn);
        }
        if let Some(session) = conn.pages() {
            (session.pin, session.is_cancelled) = (None, true);
        }
        self.databases.pins.unpin(conn.id);
    }

    fn notified(&mut self, conn: &mut Conn, name: &Bytes, notification: Notification) {
        match notification {
            Notification::Keepalive => {
                if let Some(head) = self.leadership.head(name) {
                    head.lock.heard_from(self.now, conn.id);
                }
            }
            Notification::Unlock => self.give_up_lock(conn, name),
            Notification::Release => {
                self.give_up_lock(conn, name);
                if let Some(session) = conn.pages() {
                    session.pin = None;
                }
                self.databases.pins.unpin(conn.id);
            }
        }
    }

    /// Like [`Replica::give_up_lock`], when the client has not asked for it.
    fn unlock_pages(&mut self, conn: &mut Conn, name: &Bytes) {
        self.reserve_named_lock(conn, name);
        self.give_up_lock(conn, name);
    }

    /// Gives up a page session's lock or its place in the queue, and drops the pages that it has sent.
    fn give_up_lock(&mut self, conn: &mut Conn, name: &Bytes) {
        if let Some(session) = conn.pages() {
            (session.written, session.id, session.ticket) = (Vec::new(), None, None);
        }
        if let Some(head) = self.leadership.head(name) {
            head.lock.leave(conn.id);
        }
        self.release_write_lock(conn, name, false);
    }

    fn begin_pin(&mut self, conn: &mut Conn, cached: Option<VersionId>, seen: Option<u64>) {
        let verdict = self.admit_session(conn, seen.map_or(Need::Latest, Need::Seen));
        if verdict == Verdict::Elsewhere {
            return self.refuse_with(conn, self.referral());
        }
        let (until, is_ready) = (self.now + READ_TIMEOUT_MS, verdict == Verdict::Now);
        let wait = PageWait::Index {
            cached,
            until,
            is_ready,
            is_local: seen.is_some(),
        };
        conn.request = Some(Request::new(State::Pages(wait), 0));
        if let Verdict::After(wait) = verdict {
            self.hold_session_read(conn, wait, until);
        }
    }

    /// Pins the committed version, and adds to its response what brings a cache of `cached` up to date.
    fn pin(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        (cached, is_complete): (Option<VersionId>, bool),
        response: PageResponse<'_>,
    ) -> Vec<Bytes> {
        let version = canonical(self.committed(name));
        let mut response: PageResponse<'_> = response;
        let log = self.databases.by_name.get_mut(name).map(|database| {
            database.has_page_clients = true;
            &database.changes
        });
        response.outdated = match (cached, log) {
            (Some(cached), _) if cached == response.version => Some(Vec::new()),
            (Some(cached), Some(log)) => {
                let changed = log.since(cached);
                changed.map(|pages| pages.into_iter().map(|no| no.0).collect())
            }
            _ => None,
        };
        if let (Some(cached), Some(outdated)) = (cached, &mut response.outdated) {
            if is_complete {
                add_new_pages(outdated, cached.page_count, version.page_count());
            }
            let most = if is_complete {
                COMPLETE_PAGES_MAX
            } else {
                INLINE_PAGES_MAX
            };
            if outdated.len() <= most {
                // If one is damaged, the client has to READ them.
                response.pages =
                    pages_of(name, &version, outdated.iter().copied()).unwrap_or_default();
            }
        }
        let response = encode(&response);
        self.set_pin(conn, name, version);
        response
    }

    fn set_pin(&mut self, conn: &mut Conn, name: &Bytes, version: Version) {
        if let Some(database) = self.databases.by_name.get_mut(name) {
            database.changes.set_bookmark(conn.id, version_id(&version));
        }
        self.databases.pins.pin(conn.id, name, version.clone());
        if let Some(session) = conn.pages() {
            (session.pin, session.is_cancelled) = (Some(version), false);
        }
    }

    /// Responds to a READ, or has its pages loaded first.
    fn begin_read(&mut self, conn: &mut Conn, name: &[u8], (first, count): (u32, u32)) {
        let numbers = numbers_to_read(first, count).map(PageNo);
        let pin = conn.pages().and_then(|session| session.pin.as_ref());
        let Some(version) = pin.filter(|it| it.is_any_on_disk(numbers.clone())).cloned() else {
            return self.read_pages(conn, name, (first, count), self.now + REPAIR_WAIT_MS);
        };
        let load = Output::LoadPages(conn.id, version, numbers.collect());
        self.out.push_back(load);
        let wait = PageWait::Read {
            first,
            count,
            until: None,
        };
        conn.request = Some(Request::new(State::Pages(wait), 0));
    }

    /// Continues the READ or the dump that was waiting for the disk. Neither looks again whether its pages are in memory,
    /// so it makes progress even if the kernel evicts them at once.
    pub(crate) fn pages_loaded(&mut self, conn: &mut Conn) {
        match conn.state() {
            Some(&State::Pages(PageWait::Read {
                first,
                count,
                until: None,
            })) => self.resume_read(conn, (first, count), self.now + REPAIR_WAIT_MS),
            _ => self.dump_is_loaded(conn),
        }
    }

    fn resume_read(&mut self, conn: &mut Conn, pages: (u32, u32), until: u64) {
        let Some(name) = conn.session.as_ref().map(|it| it.database.clone()) else {
            return ruled_out("a page request ends with its session");
        };
        conn.request = None;
        self.read_pages(conn, &name, pages, until);
        if conn.request.is_none() {
            self.sessions.wake_for_next(conn);
        }
    }

    /// Responds to a READ, or makes it wait for the repair of a page until this time.
    fn read_pages(&mut self, conn: &mut Conn, name: &[u8], (first, count): (u32, u32), until: u64) {
        if conn.pages().is_some_and(|session| session.is_cancelled) {
            return self.refuse(conn, SNAPSHOT_TOO_OLD.code, CANCELLED_BY_OPERATOR);
        }
        let Some(version) = conn.pages().and_then(|session| session.pin.clone()) else {
            return self.refuse_with(conn, &SNAPSHOT_TOO_OLD);
        };
        let mut response = PageResponse::of(version_id(&version));
        let may_wait = self.now < until && !conn.is_about_to_release();
        match pages_of(name, &version, numbers_to_read(first, count)) {
            Ok(pages) => {
                response.pages = pages;
                self.send(conn, encode(&response), false);
            }
            Err(page) if may_wait && page.is_being_repaired => {
                let wait = PageWait::Read {
                    first,
                    count,
                    until: Some(until),
                };
                conn.request = Some(Request::new(State::Pages(wait), 0));
                self.sessions
                    .schedule_check(conn, self.now + REPAIR_POLL_MS);
            }
            Err(page) => self.refuse(conn, IOERR, &page.to_string()),
        }
    }

    fn begin_lock(&mut self, conn: &mut Conn, name: &Bytes, lock: PageLock, wait_ms: u32) {
        if conn.is_read_only() {
            return self.refuse_with(conn, &READ_ONLY);
        }
        let verdict = self.ask_gate(conn, Attempt::Lock);
        // The outcome of an earlier commit needs no lock.
        if verdict != Refuse(Reason::Handover)
            && let Some(response) = self.final_response(name, lock)
        {
            self.unlock_pages(conn, name);
            let mut request = Request::new(State::Running, 0);
            request.ticket = self.raft.driver.read_request(self.now);
            conn.request = Some(request);
            return hold(conn, 0, encode(&response));
        }
        if let Refuse(reason) = verdict {
            return self.reject_for(conn, name, reason);
        }
        let Some(leader) = &mut self.leadership.leader else {
            return self.refuse_with(conn, &NOT_LEADER);
        };
        let Some(head) = leader.heads.get_mut(name) else {
            return self.refuse_with(conn, &NOT_LEADER);
        };
        let is_upgrade = matches!(lock.mode, LockMode::Upgrade(_));
        if is_upgrade && lock.mode != LockMode::Upgrade(version_id(&head.version)) {
            return self.reject_write(conn, name, BUSY_SNAPSHOT, BUSY.message);
        }
        // A reserved lock may turn out to be free, so nobody is told that it is busy.
        let reserved_until = head.lock.reserved_until;
        let until = (self.now + u64::from(wait_ms)).max(reserved_until.unwrap_or(0));
        if !head.lock.take_or_queue_page_client(self.now, conn.id) {
            if is_upgrade && reserved_until.is_none() {
                return self.reject_write(conn, name, BUSY.code, BUSY.message);
            }
            leader.contended.insert(name.clone());
            self.sessions.schedule_check(conn, until);
            if let LockMode::Resume(..) = lock.mode {
                self.reclaim_lock(conn, name, lock.id);
            }
        }
        let mut request = Request::new(State::Pages(PageWait::Lock { lock, until }), 0);
        let ticket = self.lock_ticket(conn, lock);
        // The client may return what it reads without ever committing. For an upgrade, its pin was confirmed. A client
        // with local reads accepts old data, and learns from its commit or asks later whether this leader was replaced.
        let applied = self.databases.applied;
        if lock.seen.map_or(!is_upgrade, |seen| seen > applied) {
            request.ticket = ticket;
        }
        conn.request = Some(request);
        if conn.withdraws_lock_request() {
            self.sessions.schedule_check(conn, self.now);
        }
    }

    /// Returns the state that the writers in this node's process send with a LOCK.
    pub(crate) fn follower_state(&self) -> Option<FollowerState> {
        self.raft.driver.follower_state()
    }

    /// Returns what confirms the leader for a LOCK, and keeps it for the grant.
    fn lock_ticket(&self, conn: &mut Conn, lock: PageLock) -> Option<ReadRequest> {
        let mut ticket = self.raft.driver.read_request(self.now)?;
        ticket.follower = lock.follower;
        let kept = &mut conn.pages()?.ticket;
        // In the other modes, a client may keep its place for a transaction that begins later.
        if !matches!(lock.mode, LockMode::Complete(_)) {
            *kept = None;
        }
        Some(*kept.get_or_insert(ticket))
    }

    /// Advances a page request. Returns whether it has a response to send.
    pub(crate) fn advance_page_request(&mut self, conn: &mut Conn, wait: PageWait) -> bool {
        let Some(name) = conn.session.as_ref().map(|it| it.database.clone()) else {
            return ruled_out("a page request ends with its session");
        };
        let response = match wait {
            PageWait::Read { .. } => return false,
            PageWait::Index { is_ready, .. } if !is_ready => return false,
            PageWait::Index {
                cached, is_local, ..
            } => {
                if is_local {
                    self.leadership.reads.forget(SESSION_READS + conn.id);
                }
                let response = PageResponse {
                    applied: is_local.then_some(self.databases.applied),
                    ..PageResponse::of(version_id(&self.committed(&name)))
                };
                self.pin(conn, &name, (cached, false), response)
            }
            PageWait::Lock { .. } if !self.is_lock_usable(conn, &name) => return false,
            PageWait::Lock { lock, .. } => {
                // An upgrade that has waited for a reservation may have been overtaken.
                if let LockMode::Upgrade(base) = lock.mode
                    && base != version_id(&self.committed(&name))
                {
                    self.unlock_pages(conn, &name);
                    self.finish_failed(conn, BUSY_SNAPSHOT, BUSY.message);
                    return false;
                }
                self.grant(conn, &name, lock)
            }
        };
        hold(conn, 0, response);
        true
    }

    /// Returns the response for a session that has got the lock on a committed head.
    fn grant(&mut self, conn: &mut Conn, name: &Bytes, lock: PageLock) -> Vec<Bytes> {
        if let Some(response) = self.final_response(name, lock) {
            self.unlock_pages(conn, name);
            return encode(&response);
        }
        if let Some(session) = conn.pages() {
            (session.id, session.is_local_writer) = (lock.id, lock.seen.is_some());
        }
        let version = version_id(&self.committed(name));
        let mut response = (lock.id).map_or(PageResponse::of(version), |_| self.granted(version));
        let is_held_back = conn.request.as_ref().is_some_and(|it| it.ticket.is_some());
        let ticket = conn.pages().and_then(|session| session.ticket.take());
        let state = ticket.map(|ticket| self.raft.driver.read_state(&ticket));
        response.is_confirmed = is_held_back || state == Some(ReadState::Confirmed);
        match lock.mode {
            LockMode::Pin(cached) => self.pin(conn, name, (cached, false), response),
            LockMode::Complete(cached) => self.pin(conn, name, (Some(cached), true), response),
            _ => encode(&response),
        }
    }

    /// Returns the response that grants the lock to a transaction with an id.
    fn granted(&self, version: VersionId) -> PageResponse<'static> {
        let position = LogPosition {
            term: self.raft.driver.term(),
            index: self.databases.applied,
        };
        PageResponse {
            status: Some(LockStatus::Granted(position)),
            ..PageResponse::of(version)
        }
    }

    /// Returns whether a session holds the lock and may start its transaction. If it has to wait, it will be woken.
    fn is_lock_usable(&mut self, conn: &Conn, name: &Bytes) -> bool {
        if !self.leadership.holds_write_lock(conn.id, name) {
            return false;
        }
        if self.leadership.is_backpressured(&self.settings) && !is_named_lock(name) {
            self.leadership.record_backpressure(name.clone());
            return false;
        }
        let committed = self.committed(name).number();
        let Some(head) = self.leadership.head(name) else {
            return ruled_out("a write lock that is held has a head");
        };
        let is_committed = head.version.number() <= committed;
        if is_committed {
            // The client can only respond once it has the grant.
            head.lock.heard_from(self.now, conn.id);
        } else {
            head.awaiting.insert((head.version.number(), conn.id));
        }
        is_committed
    }

    /// Fails a waiting page request if it has timed out or is no longer wanted.
    pub(crate) fn check_page_request(&mut self, conn: &mut Conn, wait: PageWait) {
        let Some(name) = conn.session.as_ref().map(|it| it.database.clone()) else {
            return ruled_out("a page request ends with its session");
        };
        let is_cancelled = conn.request.as_ref().is_some_and(|it| it.is_cancelled);
        if is_cancelled || conn.eof || conn.gone {
            self.unlock_pages(conn, &name);
            return self.finish_failed(conn, INTERRUPTED, CANCELLED_BY_OPERATOR);
        }
        match wait {
            PageWait::Read {
                first,
                count,
                until,
            } => {
                if let Some(until) = until {
                    self.resume_read(conn, (first, count), until);
                }
            }
            PageWait::Index { until, .. } | PageWait::Lock { until, .. }
                if until > self.now && !conn.withdraws_lock_request() =>
            {
                self.sessions.schedule_check(conn, until);
            }
            PageWait::Index { .. } => self.read_is_refused(conn),
            PageWait::Lock { .. } if self.leadership.holds_write_lock(conn.id, &name) => {}
            PageWait::Lock { lock, .. } if matches!(lock.mode, LockMode::Upgrade(_)) => {
                self.unlock_pages(conn, &name);
                self.finish_refused(conn, &BUSY);
            }
            PageWait::Lock { .. } => {
                // This is not a failure to count. The client keeps its place in the queue.
                let (code, message) = (BUSY.code, BUSY.message.as_bytes());
                self.finish(conn, &dq_wire::Response::Failure { code, message });
            }
        }
    }

    /// Fails a request of a writer, and ends its transaction.
    fn reject_write(&mut self, conn: &mut Conn, name: &Bytes, code: u64, message: &str) {
        self.unlock_pages(conn, name);
        self.refuse(conn, code, message);
    }

    fn reject_for(&mut self, conn: &mut Conn, name: &Bytes, reason: Reason) {
        let (code, message) = self.explain(reason);
        self.reject_write(conn, name, code, &message);
    }

    fn reject_pages(&mut self, conn: &mut Conn, name: &Bytes, why: &BadPages) {
        self.reject_write(conn, name, CORRUPT, &why.to_string());
    }

    /// Adds pages to the lock holder's transaction and returns the head, or fails the request.
    fn add_pages(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        pages: &[NumberedPage<'_>],
    ) -> Option<Version> {
        let head = self.leadership.head(name);
        let Some(head) = head.filter(|head| head.lock.is_held_by(conn.id)) else {
            self.reject_write(conn, name, NOT_LOCKED.code, NOT_LOCKED.message);
            return None;
        };
        head.lock.heard_from(self.now, conn.id);
        let head = head.version.clone();
        let written = &mut conn.pages()?.written;
        let (before, after) = (written.len(), written.len() + pages.len());
        if !self.databases.vfs.has_space_to_grow(before, after) {
            self.reject_write(conn, name, FULL.code, &self.raft.no_space_message());
            return None;
        }
        if after * PAGE_SIZE > self.transaction_limit() {
            let message = self.too_large_message();
            self.reject_write(conn, name, FULL.code, &String::from_utf8_lossy(&message));
            return None;
        }
        for (number, page) in pages {
            if *number <= written.last().map_or(0, |(last, _)| last.0) {
                self.reject_pages(conn, name, &BadPages::Order);
                return None;
            }
            written.push((PageNo(*number), Page::copy_from(*page)));
        }
        Some(head)
    }

    fn commit_pages(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        head: &Version,
        (base, page_count, total): (VersionId, u32, u32),
    ) {
        let pages = conn.pages().map(|it| std::mem::take(&mut it.written));
        let pages = pages.unwrap_or_default();
        let checked = if pages.len() != total as usize {
            let (stated, sent) = (total, pages.len());
            Err(BadPages::Count { stated, sent })
        } else if base != version_id(head) {
            Err(BadPages::Base)
        } else {
            check_pages(head, &pages, page_count)
        };
        if let Err(why) = checked {
            return self.reject_pages(conn, name, &why);
        }
        let shrinks = page_count < head.page_count();
        if let Refuse(reason) = self.ask_gate(conn, Attempt::Commit { shrinks }) {
            return self.reject_for(conn, name, reason);
        }
        if let Some(head) = self.leadership.head(name) {
            head.lock.charge_waiters(self.now);
        }
        conn.request = Some(Request::new(State::Running, 0));
        let write_set = WriteSet {
            base: head.number(),
            page_count,
            pages,
            delete_database: false,
        };
        if let Some(write_set) = self.take_large_pages(conn, write_set) {
            self.publish_pages(conn, name, &write_set);
        }
    }

    /// Publishes a checked commit that fits into one log entry.
    pub(crate) fn publish_pages(&mut self, conn: &mut Conn, name: &Bytes, write_set: &WriteSet) {
        let pages = write_set.pages.len();
        if let Refuse(reason) = self.ask_gate(conn, Attempt::Publish { pages }) {
            let (code, message) = self.explain(reason);
            return self.abort_page_commit(conn, name, code, &message);
        }
        let number = self.databases.next_version();
        let head = self.leadership.head(name);
        let head = head.filter(|head| head.lock.is_held_by(conn.id));
        let published = head.and_then(|head| {
            head.largest = head.largest.max(write_set.pages.len() * PAGE_SIZE);
            head.publish(write_set, number).ok()
        });
        let Some(version) = published else {
            return self.abort_page_commit(conn, name, NOT_LOCKED.code, NOT_LOCKED.message);
        };
        self.leadership
            .record_published(conn, name, pages, number, false);
        self.pages_published(conn, name, &version);
    }

    /// Passes the lock on unless the client keeps it, and responds to a commit once its version is committed.
    pub(crate) fn pages_published(&mut self, conn: &mut Conn, name: &Bytes, version: &Version) {
        if let Some(id) = conn.pages().and_then(|session| session.id.take())
            && let Some(head) = self.leadership.head(name)
        {
            head.identify_last(id);
        }
        // The session cannot read before its response, and is closed if the version is discarded.
        if conn.pages().is_some_and(|session| session.pins_commit) {
            self.set_pin(conn, name, version.clone());
        }
        if let Some(session) = conn.pages() {
            session.id = session.next_id.take();
            let has_index = session.is_local_writer || session.id.is_some();
            session.indexed_commit = has_index.then(|| version_id(version));
        }
        if conn.commit_id().is_none() {
            self.release_write_lock(conn, name, false);
        }
        let response = encode(&PageResponse::of(version_id(version)));
        hold(conn, version.number(), response);
        self.sessions.wake(conn);
    }

    /// Returns the response to an applied commit that keeps the lock, or whose client has local reads. It replaces the
    /// held one, which was encoded before the commit had a log index.
    pub(super) fn indexed_commit_response(&mut self, conn: &mut Conn) -> Option<Vec<Bytes>> {
        let version = conn.pages()?.indexed_commit.take()?;
        let head = self.leadership.head_of(conn);
        if let Some(head) = head.filter(|head| head.lock.is_held_by(conn.id)) {
            // From here on the lock depends on the client again, which may go silent.
            head.lock.grant_to_page_client(self.now, self.now);
            return Some(encode(&self.granted(version)));
        }
        Some(encode(&PageResponse {
            applied: Some(self.databases.applied),
            ..PageResponse::of(version)
        }))
    }

    /// Fails a commit that is in flight, but has not been published.
    pub(crate) fn abort_page_commit(
        &mut self,
        conn: &mut Conn,
        name: &Bytes,
        code: u64,
        message: &str,
    ) {
        self.unlock_pages(conn, name);
        self.finish_failed(conn, code, message);
    }
}

/// Holds a response back until `version` is committed and, if the request needs it, the leader is confirmed.
fn hold(conn: &mut Conn, version: u64, response: Vec<Bytes>) {
    if let Some(request) = &mut conn.request {
        request.state = State::AwaitingCommit {
            version,
            response,
            then: None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a first page that states this size, after `edit` has changed it.
    fn page_one(size: u32, edit: impl Fn(&mut [u8])) -> (PageNo, Page) {
        let mut bytes = *Version::empty(0)
            .page(PageNo(1))
            .expect("it has one")
            .bytes();
        bytes[28..32].copy_from_slice(&size.to_be_bytes());
        edit(&mut bytes);
        (PageNo(1), Page::copy_from(&bytes))
    }

    fn page(number: u32) -> (PageNo, Page) {
        (PageNo(number), Page::copy_from(&[7]))
    }

    #[test]
    fn page_check_rejects_what_sqlite_never_writes() {
        let sized = |size| page_one(size, |_| ());
        let empty = Version::empty(1);
        let base = empty.successor(2, &[sized(3), page(2), page(3)], 3);
        assert_eq!(check_pages(&base, &[page(2)], 3), Ok(()));
        assert_eq!(check_pages(&base, &[sized(2)], 2), Ok(()));
        assert_eq!(check_pages(&base, &[sized(5), page(4), page(5)], 5), Ok(()));
        for (pages, size, why) in [
            (vec![], 3, BadPages::Size),
            (vec![page(4)], 3, BadPages::Size),
            (vec![page(4)], 4, BadPages::Size),
            (vec![sized(2)], 3, BadPages::Size),
            (vec![sized(5), page(5)], 5, BadPages::Size),
            (
                vec![sized(u32::MAX), page(u32::MAX)],
                u32::MAX,
                BadPages::Size,
            ),
            (vec![sized(0)], 1, BadPages::Header),
            (vec![page_one(3, |it| it[16] = 0x20)], 3, BadPages::Header),
            (vec![page_one(3, |it| it[18] = 1)], 3, BadPages::Header),
            (vec![page(1)], 3, BadPages::Header),
        ] {
            assert_eq!(check_pages(&base, &pages, size), Err(why), "{pages:?}");
        }
        assert_eq!(check_pages(&empty, &[page(2)], 2), Err(BadPages::Header));
    }
}
