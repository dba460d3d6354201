//! Opening and closing a client's database, and tearing down its connection.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use dq_vfs::Db;
use dq_wire::codes::wire::CANTOPEN;
use dq_wire::driver::Driver;
use dq_wire::header::VFS_PLAIN_NULL;
use dq_wire::pages::{PAGE_SESSION_ID, VFS_PAGES};
use dq_wire::receipts::SessionId;
use dq_wire::response::Response;
use dq_wire::terms::Terms;

use super::fence::SessionFence;
use super::go_client::GoClient;
use super::interrupt::DISCONNECT_GRACE_MS;
use super::read_confirmation::SESSION_READS;
use super::receipts::ReceiptSession;
use super::{Request, State, Task};
use crate::error::NOT_LEADER;
use crate::exec::{Handle, TypedNull};
use crate::node::databases::Database;
use crate::node::leader::head::Head;
use crate::node::leader::indexes::CHECKER_VFS;
use crate::node::sessions::connection::{Conn, Session, Stage};
use crate::node::{Output, Replica};
use crate::transaction::Transaction;

/// The longest database name, in bytes. SQLite requires the name plus 8 bytes to fit in 512.
const NAME_BYTES_MAX: usize = 504;

/// Flags of OPEN, with the values of SQLITE_OPEN_READONLY and SQLITE_OPEN_READWRITE.
pub(crate) const READ_ONLY: u64 = 1;
const READ_WRITE: u64 = 2;

/// A valid OPEN request.
#[derive(Debug)]
pub struct OpenRequest {
    /// The database's name.
    pub name: Bytes,
    /// How NULL is encoded in boolean and date columns.
    pub typed_null: TypedNull,
    /// The client library.
    pub driver: Driver,
    /// The database is opened read-only.
    pub read_only: bool,
    /// It is opened for page requests instead of SQL.
    pub for_pages: bool,
    /// The flags as they were sent.
    pub flags: u64,
    /// It is opened by the node's own check of its indexes.
    pub is_checker: bool,
    /// The id under which the session's writes get receipts.
    pub id: Option<SessionId>,
}

/// Why a database name cannot be opened.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BadName {
    /// It has this many bytes.
    TooLong(usize),
    /// SQLite does not accept it for a main database file.
    Reserved,
}

impl fmt::Display for BadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("unable to open database file")?;
        match self {
            BadName::TooLong(size) => {
                write!(
                    f,
                    ": its name has {size} bytes, but the limit is {NAME_BYTES_MAX}"
                )
            }
            BadName::Reserved => f.write_str(
                ": its name cannot be empty or :memory:, contain a NUL, or end in -wal or -journal",
            ),
        }
    }
}

impl From<BadName> for dq_client::Error {
    fn from(error: BadName) -> dq_client::Error {
        dq_client::Error::failure(CANTOPEN, error.to_string().as_bytes())
    }
}

/// Checks that a database can have this name.
pub(crate) fn check_name(name: &[u8]) -> Result<(), BadName> {
    if name.len() > NAME_BYTES_MAX {
        return Err(BadName::TooLong(name.len()));
    }
    let special = name.is_empty() || name == b":memory:" || name.contains(&0);
    if special || name.ends_with(b"-wal") || name.ends_with(b"-journal") {
        return Err(BadName::Reserved);
    }
    Ok(())
}

impl OpenRequest {
    /// Validates a request.
    fn new(
        name: &[u8],
        flags: u64,
        vfs: &[u8],
        null_in_typed_columns: bool,
    ) -> Result<OpenRequest, BadName> {
        check_name(name)?;
        let driver = Driver::of(vfs);
        let typed_null = if vfs == VFS_PLAIN_NULL {
            TypedNull::Exact
        } else if null_in_typed_columns || driver == Driver::Python {
            // The Python packages always expect NULL. go-dqlite's programs may rely on C dqlite's substitutes.
            TypedNull::Null
        } else {
            TypedNull::Default
        };
        Ok(OpenRequest {
            // Copy the name, because a slice would keep the whole request alive for as long as the database exists.
            name: Bytes::copy_from_slice(name),
            typed_null,
            driver,
            read_only: only_reads(flags),
            for_pages: vfs == VFS_PAGES,
            flags,
            is_checker: vfs == CHECKER_VFS,
            id: None,
        })
    }
}

/// Returns whether these flags open a database read-only.
fn only_reads(flags: u64) -> bool {
    flags & (READ_ONLY | READ_WRITE) == READ_ONLY
}

impl Replica {
    /// Handles OPEN.
    pub(crate) fn open(
        &mut self,
        conn: &mut Conn,
        name: &[u8],
        flags: u64,
        vfs: &[u8],
        id: Option<SessionId>,
    ) {
        let is_refused = self.leadership.leader.is_none() && !only_reads(flags);
        if is_refused || self.leadership.is_stopping() {
            return self.refuse_with(conn, &NOT_LEADER);
        }
        if conn.session.is_some() {
            return self.refuse(conn, 5, "a database for this connection is already open");
        }
        match OpenRequest::new(name, flags, vfs, self.settings.null_in_typed_columns) {
            Ok(mut opening) => {
                opening.id = id.filter(|_| !opening.read_only && !opening.for_pages);
                let state = State::AwaitingLeader(Task::Open(opening));
                conn.request = Some(Request::new(state, 0));
            }
            Err(error) => self.refuse(conn, CANTOPEN, &error.to_string()),
        }
    }

    /// Opens a connection's database. If the request needs a leader, this one is already serving.
    pub(crate) fn open_database(&mut self, conn: &mut Conn, opening: OpenRequest) {
        let (name, read_only) = (opening.name, opening.read_only);
        if !self.databases.by_name.contains_key(&name) {
            let number = self.databases.next_version();
            let empty = Database::new(dq_vfs::Version::empty(number));
            self.databases.by_name.insert(name.clone(), empty);
        }
        // Sessions share one allocation of the name, which every request compares several times.
        let found = self.databases.by_name.get_key_value(&name);
        let (name, database) = found.expect("it was just found or made");
        let (name, committed) = (name.clone(), database.committed.clone());
        let opened = Db::open(&self.databases.vfs, &name, committed.clone());
        let mut db = match opened {
            Ok(db) => db,
            Err(error) => {
                log::warn!(
                    "node {}: cannot open a database for a client: {error}",
                    self.settings.id
                );
                self.drop_if_unused(&name);
                return self.close_connection(conn);
            }
        };
        let encoding = committed.encoding();
        let limit = self.transaction_limit();
        db.set_page_limit(limit);
        if let Some(database) = self.databases.by_name.get_mut(&name) {
            database.opens += 1;
        }
        let reserved_until = self.head_start(&name, opening.for_pages);
        if let Some(leader) = self.leadership.leader.as_mut().filter(|_| !read_only) {
            let head = leader.heads.entry(name.clone());
            head.or_insert_with(|| {
                let mut head = Head::new(committed);
                head.lock.reserved_until = reserved_until;
                head
            });
        }
        self.sessions.opened += 1;
        let term = self.raft.driver.term();
        // A proxy asks for receipts, and needs the true codes.
        let is_go = opening.driver == Driver::Go && opening.id.is_none() && !read_only;
        conn.go = is_go.then(|| GoClient::new(self.settings.follows_c_dqlite));
        conn.session = Some(Session {
            serial: self.sessions.opened,
            database: name,
            typed_null: opening.typed_null,
            driver: opening.driver,
            interrupt: db.interrupt_handle(),
            handle: (!opening.for_pages).then(|| Box::new(Handle::new(db))),
            pages: opening.for_pages.then(Box::default),
            page_flags: if opening.for_pages { opening.flags } else { 0 },
            fence: SessionFence::default(),
            lock_wait_ms: None,
            receipts: opening.id.map(|id| ReceiptSession::new(id, term)),
            sqlite: 0,
            has_caches: false,
            transaction: Transaction::default(),
            is_checker: opening.is_checker,
            outdated: false,
            is_void: false,
            transaction_limit: limit,
            read_only,
            encoding,
            texts: BTreeMap::new(),
        });
        let id = if opening.for_pages {
            PAGE_SESSION_ID
        } else {
            0
        };
        self.finish(conn, &Response::Db { id });
    }

    /// Handles TERMS.
    pub(crate) fn set_terms(&mut self, conn: &mut Conn, terms: Terms) {
        let Some(session) = conn.session.as_mut().filter(|it| it.pages.is_none()) else {
            return self.refuse(conn, 12, "no database opened");
        };
        session.lock_wait_ms = terms.lock_wait_ms;
        session.fence.set(Vec::from_iter(terms.fence));
        self.respond(conn, &Response::Empty);
    }

    /// Handles FINALIZE: drops a prepared statement.
    pub(crate) fn finalize(&mut self, conn: &mut Conn, db: u32, stmt: u32) {
        let session = match &mut conn.session {
            Some(session) if db == 0 => session,
            _ => return self.refuse(conn, 12, "no database opened"),
        };
        let handle = session.handle.as_mut();
        let known = handle.is_some_and(|handle| handle.finalize(stmt));
        session.texts.remove(&stmt);
        session.measure();
        if known {
            self.respond(conn, &Response::Empty)
        } else {
            self.refuse(conn, 12, "no statement with the given id")
        }
    }

    /// Closes the connection's database and interrupts its running statement.
    pub(crate) fn close_session(&mut self, conn: &mut Conn) {
        if let Some(session) = &conn.session {
            session.interrupt.end();
        }
        self.leave_database(conn);
    }

    /// Closes the connection's database.
    pub(crate) fn leave_database(&mut self, conn: &mut Conn) {
        let Some(name) = conn.end_session().map(|session| session.database) else {
            return;
        };
        let (id, name) = (conn.id, &name);
        self.databases.left(id, name);
        self.reserve_named_lock(conn, name);
        if let Some(head) = self.leadership.head(name) {
            head.forget(id);
            if head.lock.release(self.now, id) {
                self.next_writer(name);
            }
        }
        self.drop_if_unused(name);
    }

    /// Drops a database that is empty and not open in any session. Otherwise a client could exhaust memory by opening
    /// one new name after another.
    pub(crate) fn drop_if_unused(&mut self, name: &Bytes) {
        let mut leader = self.leadership.leader.as_mut();
        // The end of the reservation calls this again.
        if leader.as_ref().is_some_and(|it| it.awaits_claim(name)) {
            return;
        }
        let head = leader.as_ref().and_then(|leader| leader.heads.get(name));
        if self.databases.drop_if_unused(name, head)
            && let Some(leader) = &mut leader
        {
            leader.heads.remove(name);
        }
    }

    pub(crate) fn half_closed(&mut self, conn: &mut Conn) {
        self.sessions.half_closed(self.now, conn);
        if conn.batch().is_some() {
            self.abandon_batch(conn);
        } else if let Some(State::AwaitingLock(_)) = conn.state() {
            // A closed socket looks the same, and closing is how go-dqlite cancels.
            self.leave_queue(conn);
        }
    }

    pub(crate) fn closed(&mut self, conn: &mut Conn) {
        conn.gone = true;
        if conn.batch().is_some() {
            return self.abandon_batch(conn);
        }
        let Some(request) = &conn.request else {
            return self.forget(conn);
        };
        match request.state {
            State::Sending(_) => self.forget(conn),
            State::AwaitingLock(_) if request.published == 0 => self.forget(conn),
            State::Running if request.only_reads => {
                if let Some(session) = &conn.session {
                    session.interrupt.end();
                }
            }
            // A short request runs to completion and takes effect. One that would block others for longer is rolled
            // back.
            _ => self
                .sessions
                .schedule_check(conn, self.now + DISCONNECT_GRACE_MS),
        }
    }

    /// Closes a connection immediately, dropping queued responses. A request in flight still takes effect.
    pub(crate) fn abort_connection(&mut self, conn: &mut Conn) {
        self.out.push_back(Output::Cut(conn.id));
        self.closed(conn);
    }

    /// Closes a connection after sending what is queued.
    pub(crate) fn close_connection(&mut self, conn: &mut Conn) {
        self.out.push_back(Output::Close(conn.id));
        self.forget(conn);
    }

    /// Drops a connection's state, rolling back its transaction and releasing its write lock.
    pub(crate) fn forget(&mut self, conn: &mut Conn) {
        let id = conn.id;
        if let Stage::Peer { id: peer, .. } = conn.stage {
            self.raft.driver.stream_closed(self.now, peer);
            if let Some(leader) = &mut self.leadership.leader {
                leader.lost_machines.stream_closed(self.now, peer);
            }
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.forget(id);
        }
        self.leadership.transfer.deferred.remove(&id);
        self.leadership.reads.forget(id);
        self.leadership.reads.forget(SESSION_READS + id);
        let slow_ms = self.settings.slow_statement_ms;
        self.sessions.stats.record_abandoned(slow_ms, conn);
        self.sessions.forget(conn);
        self.databases.pins.unpin(id);
        self.leave_database(conn);
        conn.request = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_only_needs_flag_without_read_write() {
        assert!(only_reads(1));
        for flags in [0, 2, 3, 6, 1 << 32] {
            assert!(!only_reads(flags), "{flags}");
        }
    }

    #[test]
    fn reserved_and_overlong_names_are_rejected() {
        let open = |name: &[u8]| OpenRequest::new(name, 2, b"", false).map(|opening| opening.name);
        assert_eq!(open(b"notes"), Ok(Bytes::from_static(b"notes")));
        for name in [&b""[..], b":memory:", b"a-wal", b"a-journal"] {
            assert!(open(name).is_err());
        }
        assert!(open(&[b'a'; NAME_BYTES_MAX]).is_ok());
        let error = open(&[b'a'; NAME_BYTES_MAX + 1]).expect_err("it is too long");
        assert!(error.to_string().contains("505 bytes"), "{error}");
    }
}
