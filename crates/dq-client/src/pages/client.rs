//! Chooses a node for a page session, connects to it, and decides how long to wait for it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use dq_os::lock;
use dq_wire::pages::{PAGE_SESSION_ID, PAIR_SHIFT, PageRequest, PageResponse, VFS_PAGES};
use dq_wire::{Request, Response, Role};

use super::fences::Conditions;
use super::health::{Health, TIMEOUT_MAX};
use super::keepalive::Keepalives;
use super::neighbour::{Neighbour, is_on_this_machine};
use super::{PageSession, Reads, Watermark};
use crate::cluster::list_databases;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind};
use crate::leader::watchdog::Watched;
use crate::leader::{Connector, deadline};
use crate::protocol::Reply;
use crate::roster::{Contact, FOREIGN, Greeting, Roster};
use crate::store::{Member, NodeStore};

/// The time that a node gets to respond even if the caller's deadline has passed, or the node is suspected.
pub(super) const GRACE: Duration = Duration::from_millis(250);

/// A transaction may not survive a move to another node, so its reads wait longer than its start. So does the start
/// of a local read, because programs only see each other's writes while they stay on one node.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a writer looks for the leader before it checks whether any node accepts it.
const LEADER_SEARCH: Duration = Duration::from_secs(1);

/// How long a client's first read waits for the name server, to learn which node is on its machine.
const LOOKUPS_TIMEOUT: Duration = Duration::from_millis(50);

/// Opens page sessions. Clones share leader discovery, the knowledge of failed nodes, the watermark, the fences and the
/// keepalive thread.
#[derive(Clone)]
pub struct PageClient {
    health: Arc<Mutex<Health>>,
    neighbour: Arc<Mutex<Neighbour>>,
    leader: Arc<Connector>,
    pub(super) keepalives: Arc<Keepalives>,
    watermark: Arc<Watermark>,
    pub(super) conditions: Conditions,
}

impl PageClient {
    /// Returns a client of the cluster that the nodes in `store` belong to. It learns of the other members from them.
    pub fn new(config: Config, store: impl NodeStore + 'static) -> PageClient {
        PageClient {
            leader: Connector::new(config, Roster::given_by(store)),
            health: Arc::default(),
            neighbour: Arc::default(),
            keepalives: Arc::default(),
            watermark: Arc::default(),
            conditions: Arc::default(),
        }
    }

    /// Returns a session with the first node of the store, or with another member if that one fails. Linearizable reads prefer
    /// the node on this machine, if the store has one.
    pub fn reader(&self, database: &str) -> PageSession {
        PageSession::new(self.clone(), database, false)
    }

    /// Returns a session with the leader.
    pub fn writer(&self, database: &str) -> PageSession {
        PageSession::new(self.clone(), database, true)
    }

    /// Returns a reader and a writer for one SQLite connection, whose transaction an operator then sees only once.
    pub fn reader_and_writer(&self, database: &str) -> (PageSession, PageSession) {
        let (mut reader, mut writer) = (self.reader(database), self.writer(database));
        let pair = dq_os::random() << PAIR_SHIFT;
        (reader.pair, writer.pair) = (pair, pair);
        (reader, writer)
    }

    /// Returns whether the client's credentials allow writing to a database.
    pub fn may_write(&self, database: &str) -> bool {
        let right = crate::Right::Write(database.as_bytes());
        (self.config().tls.as_ref()).is_none_or(|tls| tls.rights().allows(right))
    }

    /// Returns how far the sessions with local reads have seen.
    pub fn watermark(&self) -> &Watermark {
        &self.watermark
    }

    /// Lists the databases as a local read.
    ///
    /// # Errors
    /// No node can serve a local read within the acquire timeout.
    pub fn local_database_names(&self) -> crate::Result<Vec<Vec<u8>>> {
        // A pin of any database, even a missing one, waits until the node may serve this client.
        let rights = self.config().tls.as_ref().map(|tls| tls.rights());
        let readable = rights
            .as_ref()
            .and_then(|it| it.databases().find_map(|name| str::from_utf8(name).ok()));
        let mut session = self.reader(readable.unwrap_or(".dq-"));
        session.set_reads(Reads::Local);
        session.retry(|session, until| {
            session.request_pin(None, until, |_| ())?;
            session.on_connection(|_, conn| list_databases(conn, |name, _| name.to_vec()))
        })
    }

    pub(super) fn config(&self) -> &Config {
        &self.leader.config
    }

    pub(super) fn roster(&self) -> &Roster {
        self.leader.roster()
    }

    pub(super) fn watched(&self, conn: &Conn) -> Weak<Watched> {
        self.leader.watched(conn)
    }

    /// Opens a page session with the leader.
    pub(super) fn open_writer(
        &self,
        database: &str,
        pair: u64,
        until: Instant,
    ) -> crate::Result<Conn> {
        self.open_on(self.connect_to_leader(until)?, database, pair, true)
    }

    /// Opens a page session with any node.
    pub(super) fn open_reader(
        &self,
        database: &str,
        pair: u64,
        reads: Reads,
        until: Instant,
    ) -> crate::Result<Conn> {
        self.probe_failed_nodes(database);
        if let Some(address) = self.neighbour(reads) {
            if let Some(conn) = self.open_on_neighbour(&address, database, pair, until) {
                return Ok(conn);
            }
            self.avoid_neighbour();
        }
        self.open_on(self.connect_to_any(until)?, database, pair, false)
    }

    fn open_on_neighbour(
        &self,
        address: &str,
        database: &str,
        pair: u64,
        until: Instant,
    ) -> Option<Conn> {
        if self.config().names.is_unconfirmed(address) {
            return None;
        }
        let (began, timeout) = (Instant::now(), self.health().timeout(address));
        let conn = self.connect_to(address, timeout.min(time_left(until)));
        let conn = conn.inspect_err(|error| self.record_failed_connection(address, began, error));
        let conn = conn.ok()??;
        // A spare that has never had the data lists no members.
        let members = &conn.greeting.as_ref()?.members;
        let is_spare = |it: &Member| it.address == address && it.role == Role::Spare;
        if members.is_empty() || members.iter().any(is_spare) {
            return None;
        }
        self.open_on(conn, database, pair, false).ok()
    }

    /// Returns the node on this machine, if reads of this kind should ask it now.
    pub(super) fn neighbour(&self, reads: Reads) -> Option<String> {
        // Programs with local reads only see each other's writes while they all stay on one node.
        if reads == Reads::Local {
            return None;
        }
        let address = lock(&self.neighbour).address(|| self.find_neighbour());
        address.filter(|it| !self.health().has_failed(it))
    }

    fn find_neighbour(&self) -> Option<String> {
        // An embedded node comes first anyway, and a tunnel's addresses are those of its other end.
        if self.roster().is_of_node() || self.config().tunnel.is_some() {
            return None;
        }
        let given = self.roster().given().ok().filter(|it| it.len() > 1)?;
        let (names, until) = (&self.config().names, deadline(LOOKUPS_TIMEOUT));
        given.into_iter().map(|it| it.address).find(|address| {
            let is_here = |all: Vec<_>| all.iter().all(is_on_this_machine);
            address.starts_with('@') || names.known_by(address, until).is_some_and(is_here)
        })
    }

    pub(super) fn avoid_neighbour(&self) {
        lock(&self.neighbour).avoid();
    }

    pub(super) fn open_on(
        &self,
        mut conn: Conn,
        database: impl AsRef<[u8]>,
        pair: u64,
        is_writer: bool,
    ) -> crate::Result<Conn> {
        let open = Request::Open {
            name: crate::value::without_nul(database.as_ref())?,
            flags: pair | u64::from(!is_writer),
            vfs: VFS_PAGES,
        };
        let is_supported = |reply: Reply<'_>| {
            reply.response
                == Response::Db {
                    id: PAGE_SESSION_ID,
                }
        };
        match conn.call(&open).map(is_supported) {
            Ok(true) => Ok(conn),
            Err(error) if !error.ends_connection() => Err(error),
            failed => {
                self.record_failure(conn.address(), !is_writer);
                failed?;
                Err(Error::new(ErrorKind::Unsupported, "no page requests"))
            }
        }
    }

    /// Sends a request, and sets the timeout that its kind warrants.
    pub(super) fn send(
        &self,
        conn: &mut Conn,
        request: &PageRequest<'_>,
        until: Instant,
    ) -> crate::Result<()> {
        conn.set_timeout(Some(self.timeout(conn, request, until)?))?;
        (self.refresh_before(request, conn))
            .and_then(|()| conn.send_pages(request))
            .inspect_err(|error| self.record_if_timeout(conn, error))
    }

    /// Asks for the members once per refresh interval, since a connection can outlast all others that it began with.
    fn refresh_before(&self, request: &PageRequest<'_>, conn: &mut Conn) -> crate::Result<()> {
        let (config, roster) = (self.config(), self.roster());
        if matches!(request, PageRequest::Pin { .. } | PageRequest::Lock { .. })
            && roster.take_refresh(config.refresh_interval)
            && !self.greet(conn)?
        {
            return Err(self.foreign(conn.address()));
        }
        Ok(())
    }

    /// Learns the members from a node, and returns whether it may be used.
    fn greet(&self, conn: &mut Conn) -> crate::Result<bool> {
        let greeting = Greeting::ask(conn)?;
        let is_admitted = self.admit(conn.address(), &greeting, Contact::Untried);
        conn.greeting = Some(Box::new(greeting));
        Ok(is_admitted)
    }

    fn admit(&self, address: &str, greeting: &Greeting, contact: Contact) -> bool {
        (self.roster()).admit(self.config(), address, greeting, contact)
    }

    /// Waits for the response. With `proves_health`, a success means that the node can start transactions.
    pub(super) fn receive<T>(
        &self,
        conn: &mut Conn,
        proves_health: bool,
        take: impl FnOnce(PageResponse<'_>) -> T,
    ) -> crate::Result<T> {
        // The first response makes the node's cluster that of the client, unless another has served it meanwhile.
        let untried = (conn.greeting.clone()).map(|it| (conn.address().to_owned(), it));
        let result = conn.receive_pages().and_then(|response| match untried {
            Some((address, greeting)) if !self.admit(&address, &greeting, Contact::Follower) => {
                Err(self.foreign(&address))
            }
            _ => Ok(take(response)),
        });
        conn.greeting.take_if(|_| result.is_ok());
        match &result {
            Ok(_) if proves_health => self.health().record_success(conn.address()),
            Ok(_) => {}
            Err(error) => self.record_if_timeout(conn, error),
        }
        result
    }

    fn record_if_timeout(&self, conn: &Conn, error: &Error) {
        if error.kind() == ErrorKind::Timeout || conn.is_deposed() {
            self.health()
                .record_timeout(conn.address(), conn.opened, Instant::now());
        }
    }

    /// Returns the node that reads of this kind should use.
    pub(super) fn nearest(&self, reads: Reads) -> Option<String> {
        let first = || Some(self.roster().given().ok()?.into_iter().next()?.address);
        self.neighbour(reads).or_else(first)
    }

    /// Returns whether a node serves readers again, and has that checked from time to time.
    pub(super) fn has_recovered(&self, address: &str, database: &str) -> bool {
        self.probe_failed_nodes(database);
        !self.health().has_failed(address)
    }

    /// Fails if a transaction should not start on this connection, because another has found its node frozen.
    fn timeout(
        &self,
        conn: &Conn,
        request: &PageRequest<'_>,
        until: Instant,
    ) -> crate::Result<Duration> {
        let (health, address, left) = (self.health(), conn.address(), time_left(until));
        let is_suspected = health.has_timed_out_since(address, conn.opened);
        let is_alone = || self.roster().member_count() == 1;
        // The watchdog ends a writer's wait as soon as another node leads.
        Ok(match *request {
            PageRequest::Pin { .. } | PageRequest::Read { .. } if is_alone() => left,
            PageRequest::Pin { .. } if is_suspected => {
                let message = format!("{address} does not respond");
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            PageRequest::Pin { seen: None, .. } => health.timeout(address).min(left),
            PageRequest::Read { .. } if is_suspected => GRACE,
            PageRequest::Pin { .. } | PageRequest::Read { .. } => {
                health.timeout(address).max(READ_TIMEOUT).min(left)
            }
            PageRequest::Lock { wait_ms, .. } => left + Duration::from_millis(wait_ms.into()),
            _ => left,
        })
    }

    /// Checks in the background whether failed nodes serve readers again.
    pub(super) fn probe_failed_nodes(&self, database: &str) {
        let due = self.health().take_due(Instant::now());
        for address in due {
            let (client, database) = (self.clone(), database.to_owned());
            // Without a thread, the node is avoided until the next check.
            let _ = dq_os::signals::spawn("dq-client-probe", move || {
                let pin = PageRequest::Pin {
                    cached: None,
                    seen: None,
                };
                let pinned = (client.connect_to(&address, TIMEOUT_MAX))
                    .and_then(|conn| conn.ok_or_else(|| client.foreign(&address)))
                    .and_then(|conn| client.open_on(conn, &database, 0, false))
                    .and_then(|mut conn| conn.call_pages(&pin).map(drop));
                if pinned.is_ok() {
                    client.health().record_success(&address);
                }
            });
        }
    }

    /// Connects to a node, and learns the members from it. Returns `None` if it belongs to another cluster.
    fn connect_to(&self, address: &str, timeout: Duration) -> crate::Result<Option<Conn>> {
        // Nodes are tried in turn, so a late answer would have expired by the next attempt on the same one.
        let config = &self.config().with_patient_lookups();
        let dial_timeout = config.dial_timeout.min(timeout);
        let mut conn = self
            .roster()
            .connect(config, address, dial_timeout, Some(timeout))?;
        Ok(self.greet(&mut conn)?.then_some(conn))
    }

    /// Connects to the first node that responds, starting with those that have not failed.
    fn connect_to_any(&self, until: Instant) -> crate::Result<Conn> {
        let mut addresses = self.roster().addresses()?;
        self.health().rank(&mut addresses);
        // The last address of a name that is gone is likely to be silent, so it comes last.
        let (names, has_choice) = (&self.config().names, addresses.len() > 1);
        addresses.sort_by_cached_key(|it| names.trouble(it).is_some());
        let mut queue = VecDeque::from_iter(addresses.into_iter().map(|it| (it, has_choice)));
        let mut last = Error::new(ErrorKind::Closed, "the node store is empty");
        let (mut refusal, mut stranger, mut has_timed_out) = (None, None, false);
        while let Some((address, may_wait)) = queue.pop_front() {
            if may_wait && names.is_unconfirmed(&address) {
                queue.push_back((address, false));
                continue;
            }
            let (began, timeout) = (Instant::now(), self.health().timeout(&address));
            match self.connect_to(&address, timeout.min(time_left(until))) {
                Ok(Some(conn)) => return Ok(conn),
                Ok(None) => {
                    last = self.foreign(&address);
                    stranger = Some(self.foreign(&address));
                }
                Err(error) => last = error,
            }
            self.record_failed_connection(&address, began, &last);
            if last.is_tls() {
                let error = Error::new(ErrorKind::Protocol, last.message());
                refusal = Some(error.with_obstacle(last.obstacle()));
            } else if last.kind() == ErrorKind::Timeout
                && std::mem::replace(&mut has_timed_out, true)
                && Instant::now() >= until
            {
                break;
            }
        }
        // Waiting for a failover cannot help if the nodes that are up reject the certificate.
        Err(refusal.or(stranger).unwrap_or(last))
    }

    fn record_failed_connection(&self, address: &str, began: Instant, error: &Error) {
        self.record_failure(address, true);
        if error.kind() == ErrorKind::Timeout && !error.is_tls() {
            self.health().record_timeout(address, began, Instant::now());
        }
    }

    pub(super) fn connect_to_leader(&self, until: Instant) -> crate::Result<Conn> {
        // Only voters name the leader, and the application may have named none.
        if self.roster().member_count() == 0 {
            self.connect_to_any(until)?;
        }
        let mut conn = self
            .leader
            .connect(deadline(time_left(until).min(LEADER_SEARCH)))
            .or_else(|error| {
                // The members may have changed, or the certificate may have been revoked.
                match self.connect_to_any(until) {
                    Err(refusal) if refusal.kind() == ErrorKind::Protocol => Err(refusal),
                    _ if Instant::now() >= until => Err(error),
                    _ => self.leader.connect(until),
                }
            })?;
        conn.set_timeout(Some(time_left(until)))?;
        Ok(conn)
    }

    /// Makes writers look for the leader again, and with `affects_readers`, makes readers prefer the other nodes.
    pub(super) fn record_failure(&self, address: &str, affects_readers: bool) {
        self.leader.forget_leader(address);
        if affects_readers {
            self.health().record_failure(address, Instant::now());
        }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }

    /// The error is transient, since a member may come back.
    pub(super) fn foreign(&self, address: &str) -> Error {
        let advice = self.roster().advice();
        Error::new(ErrorKind::Io, format!("{address} {FOREIGN}{advice}"))
    }
}

/// Rounded up to 10 ms, so that consecutive requests rarely have to change their socket's timeout.
pub(super) fn time_left(until: Instant) -> Duration {
    let left = until.saturating_duration_since(Instant::now()).max(GRACE);
    Duration::new(
        left.as_secs(),
        left.subsec_nanos().next_multiple_of(10_000_000),
    )
}

impl fmt::Debug for PageClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageClient").finish_non_exhaustive()
    }
}
