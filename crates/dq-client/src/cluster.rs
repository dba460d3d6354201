//! Cluster administration: membership, leadership transfer, status and dumps.

use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dq_os::lock;
use dq_wire::{NodeReport, Request, Response, Role, ValueRef};

use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::leader::{self, Connector, Leader};
use crate::reports::{
    ActiveStatement, DatabaseFile, DatabaseInfo, Metadata, NodeStatus, SlowStatement,
};
use crate::roster::{Greeting, Roster};
use crate::store::{Member, NodeStore};
use crate::value::without_nul;

/// A client for inspecting and administering a cluster, reached through the addresses in a [`NodeStore`].
///
/// Each call opens its own connection, either to the leader or to the node at the given address.
pub struct Cluster<'c> {
    connector: ConnectorRef<'c>,
    timeout: Option<Duration>,
}

enum ConnectorRef<'c> {
    Owned(Arc<Connector>),
    Borrowed(&'c Arc<Connector>),
}

/// Holds the connection of [`Cluster::poll_status`] between calls.
#[derive(Debug, Default)]
pub struct KeptConnection(Mutex<Option<Conn>>);

impl Cluster<'static> {
    /// Creates a client for the cluster whose members are in `store`. Does not connect yet.
    pub fn new(config: Config, store: impl NodeStore + 'static) -> Cluster<'static> {
        let timeout = config.request_timeout;
        let connector = Connector::new(config, Roster::saved_in(store));
        Cluster {
            connector: ConnectorRef::Owned(connector),
            timeout,
        }
    }
}

impl<'c> Cluster<'c> {
    pub(crate) fn of(connector: &'c Arc<Connector>) -> Cluster<'c> {
        Cluster {
            connector: ConnectorRef::Borrowed(connector),
            timeout: connector.config.request_timeout,
        }
    }

    /// Sets how long a request may go without sending or receiving any data. `None` disables the timeout.
    ///
    /// Promoting a node to voter can take a long time, because the leader responds only once the node has caught up
    /// with the log.
    #[must_use]
    pub fn timeout(self, timeout: Option<Duration>) -> Cluster<'c> {
        Cluster { timeout, ..self }
    }

    /// Returns the current leader.
    ///
    /// # Errors
    /// Returns [`ErrorKind::NoLeader`] if no leader is found in time.
    pub fn leader(&self) -> Result<Leader> {
        let mut conn = self.connect()?;
        leader::leader(&mut conn)?.ok_or_else(|| {
            Error::new(
                ErrorKind::NoLeader,
                "leadership has just changed: try again",
            )
        })
    }

    /// Returns the members in the order they were added, and saves them in the node store.
    ///
    /// # Errors
    /// Fails if no leader is found or the store cannot be written.
    pub fn members(&self) -> Result<Vec<Member>> {
        let members = members(&mut self.connect()?)?;
        self.connector().roster().set(&members)?;
        Ok(members)
    }

    /// Adds a node with the given role. The node joins as a spare, and remains one if the promotion fails.
    ///
    /// # Errors
    /// Fails if the ID or address is in use, another configuration change is in progress ([`ErrorKind::Busy`]), or the
    /// node cannot catch up with the log.
    pub fn add(&self, id: u64, address: &str, role: Role) -> Result<()> {
        let mut conn = self.connect()?;
        let address = without_nul(address)?;
        empty(&mut conn, &Request::Add { id, address })?;
        if role != Role::Spare {
            let role = role.to_wire();
            empty(&mut conn, &Request::Assign { id, role })?;
        }
        Ok(())
    }

    /// Changes a member's address.
    ///
    /// # Errors
    /// Fails if there is no such member, the address is in use, or another configuration change is in progress
    /// ([`ErrorKind::Busy`]). A C dqlite leader does not support this request.
    #[doc(hidden)]
    pub fn change_address(&self, id: u64, address: &str) -> Result<()> {
        let address = without_nul(address)?;
        empty(&mut self.connect()?, &Request::Move { id, address })
    }

    /// Changes a member's role.
    ///
    /// # Errors
    /// Fails if there is no such member, it already has this role, another configuration change is in progress
    /// ([`ErrorKind::Busy`]), or the node cannot catch up with the log.
    pub fn assign(&self, id: u64, role: Role) -> Result<()> {
        let role = role.to_wire();
        empty(&mut self.connect()?, &Request::Assign { id, role })
    }

    /// Removes a member.
    ///
    /// # Errors
    /// Fails if there is no such member, or another configuration change is in progress ([`ErrorKind::Busy`]).
    pub fn remove(&self, id: u64) -> Result<()> {
        empty(&mut self.connect()?, &Request::Remove { id })
    }

    /// Transfers leadership to the voter with this ID. With `None`, the leader picks another voter.
    ///
    /// # Errors
    /// Fails if there is no such voter, it is already the leader, or it does not take over in time.
    pub fn transfer(&self, id: Option<u64>) -> Result<()> {
        // 0 is not a valid node ID, and tells the leader to choose.
        let id = id.unwrap_or(0);
        let mut conn = self.connect()?;
        let result = empty(&mut conn, &Request::Transfer { id });
        self.connector().forget_leader(conn.address());
        result
    }

    /// Returns the failure domain and weight of the node at `address`.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn describe(&self, address: &str) -> Result<Metadata> {
        let mut conn = self.connect_to(address)?;
        match conn.call(&Request::Describe { format: 0 })?.response {
            Response::Metadata {
                failure_domain,
                weight,
            } => Ok(Metadata {
                failure_domain,
                weight,
            }),
            _ => Err(protocol_error()),
        }
    }

    /// Returns the leader according to the node at `address`. Voters report one, and so do standbys if roles are automatic.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn leader_at(&self, address: &str) -> Result<Option<Leader>> {
        let mut conn = self.connect_to(address)?;
        // If LEADER came first, a proxy would keep the request waiting through an election.
        conn.send_all(&[Request::Client { id: 0 }, Request::Leader])?;
        conn.receive()?;
        leader::receive_leader(&mut conn)
    }

    /// Returns the members according to the node at `address`. The list is empty if the node has not joined a cluster
    /// yet.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn members_at(&self, address: &str) -> Result<Vec<Member>> {
        members(&mut self.connect_to(address)?)
    }

    /// Returns the identity of the cluster that the node at `address` belongs to, as its high and low 64 bits. Returns
    /// `None` for a cluster created by C dqlite, which has no identity.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn identity_at(&self, address: &str) -> Result<Option<[u64; 2]>> {
        Ok(Greeting::ask(&mut self.connect_to(address)?)?.identity)
    }

    /// Sets the [weight](Metadata::weight) of the node at `address`. The setting lasts until the node restarts.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn set_weight(&self, address: &str, weight: u64) -> Result<()> {
        empty(&mut self.connect_to(address)?, &Request::Weight { weight })
    }

    /// Returns the leader's non-empty databases, sorted by name. dq's own, whose names begin with `.dq-`, are left out.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Protocol`] if the leader runs C dqlite, which cannot list databases.
    pub fn databases(&self) -> Result<Vec<DatabaseInfo>> {
        user_databases(&mut self.connect()?)
    }

    /// Like [`Cluster::databases`], as far as the node at `address` has applied the log.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn databases_at(&self, address: &str) -> Result<Vec<DatabaseInfo>> {
        user_databases(&mut self.connect_to(address)?)
    }

    /// Returns the names of the non-empty databases as bytes, since they are not necessarily UTF-8.
    ///
    /// # Errors
    /// See [`Cluster::databases`].
    #[doc(hidden)]
    pub fn database_names(&self) -> Result<Vec<Vec<u8>>> {
        list_databases(&mut self.connect()?, |name, _| name.to_vec())
    }

    /// Returns the databases whose indexes C dqlite has computed, if a leader on 0.11 has yet to check them. Later ones say so in
    /// the headers.
    ///
    /// # Errors
    /// Fails if there is no leader.
    #[doc(hidden)]
    pub fn databases_of_c_dqlite(&self) -> Result<Vec<Vec<u8>>> {
        let mut found = Vec::new();
        let result = rows(&mut self.connect()?, &Request::Status, |names, row| {
            for (name, value) in names.iter().zip(row) {
                if let (b"of_c_dqlite", ValueRef::Blob([list @ .., 0])) = (*name, value) {
                    found.extend(list.split(|byte| *byte == 0).map(<[u8]>::to_vec));
                }
            }
            Ok(())
        });
        match if_supported(result) {
            // A proxy refuses the request.
            Err(error) if error.sqlite_code().is_none() => Err(error),
            _ => Ok(found),
        }
    }

    /// Returns the status of the node at `address`, or `None` if it runs C dqlite, which does not report one.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn status_at(&self, address: &str) -> Result<Option<NodeStatus>> {
        Cluster::status_on(&mut self.connect_to(address)?)
    }

    /// Like [`Cluster::status_at`], but reuses the connection of the last call if that went to the same address.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn poll_status(&self, address: &str, kept: &KeptConnection) -> Result<Option<NodeStatus>> {
        let last = lock(&kept.0).take();
        let last = last.filter(|conn| conn.address() == address && !conn.is_stale());
        let mut conn = last.map_or_else(|| self.connect_to(address), Ok)?;
        let status = Cluster::status_on(&mut conn)?;
        *lock(&kept.0) = Some(conn);
        Ok(status)
    }

    pub(crate) fn status_on(conn: &mut Conn) -> Result<Option<NodeStatus>> {
        let mut status = NodeStatus::default();
        let result = rows(conn, &Request::Status, |names, row| {
            for (name, value) in names.iter().zip(row) {
                match (*name, value) {
                    (b"version", ValueRef::Text(text)) => status.version = lossy(text),
                    (b"last_index", ValueRef::Integer(n)) => status.last_index = *n as u64,
                    (b"database_bytes", ValueRef::Integer(n)) => status.database_bytes = *n as u64,
                    (b"http_url", ValueRef::Text(text)) => status.http_url = Some(lossy(text)),
                    (b"disk", ValueRef::Text(text)) => status.disk = Some(lossy(text)),
                    (b"process", ValueRef::Integer(n)) => status.process = Some(*n as u64),
                    (b"silent", ValueRef::Text(ids)) => {
                        let ids = lossy(ids);
                        status.silent = ids.split(' ').flat_map(str::parse).collect();
                    }
                    (b"votes", ValueRef::Integer(n)) => status.has_no_vote = *n == 0,
                    (b"connection", ValueRef::Integer(n)) => status.connection = Some(*n as u64),
                    (b"report", ValueRef::Blob(bytes)) => {
                        // The rest of the status is still useful if the report cannot be decoded.
                        status.report = NodeReport::read(bytes).unwrap_or_default();
                    }
                    _ => {}
                }
            }
            Ok(())
        });
        if_supported(result.map(|()| status))
    }

    /// Returns the active statements and open transactions on the node at `address`, oldest first. Returns `None` if
    /// the node runs C dqlite, which cannot list them.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    #[doc(hidden)]
    pub fn statements_at(&self, address: &str) -> Result<Option<Vec<ActiveStatement>>> {
        let mut statements = Vec::new();
        let mut conn = self.connect_to(address)?;
        let result = rows(&mut conn, &Request::Statements, |names, row| {
            let mut one = ActiveStatement::default();
            for (name, value) in names.iter().zip(row) {
                match (*name, value) {
                    (b"id", ValueRef::Integer(n)) => one.id = n.cast_unsigned(),
                    (b"client", ValueRef::Text(text)) => one.client = lossy(text),
                    (b"database", ValueRef::Text(text)) => one.database = lossy(text),
                    (b"state", ValueRef::Text(text)) => one.state = lossy(text),
                    (b"ms", ValueRef::Integer(n)) => {
                        one.age = Duration::from_millis(n.cast_unsigned())
                    }
                    (b"sql", ValueRef::Text(text)) => one.sql = Some(lossy(text)),
                    (b"flags", ValueRef::Integer(n)) => one.flags = n.cast_unsigned(),
                    _ => {}
                }
            }
            statements.push(one);
            Ok(())
        });
        if_supported(result.map(|()| statements))
    }

    /// Returns the recent slow statements of the node at `address`, oldest first.
    ///
    /// # Errors
    /// Fails if the node is unreachable, does not record them (code 12), or does not know the request.
    #[doc(hidden)]
    pub fn slow_statements_at(&self, address: &str) -> Result<Vec<SlowStatement>> {
        let mut statements = Vec::new();
        let mut conn = self.connect_to(address)?;
        let micros = |n: &i64| Duration::from_micros(n.cast_unsigned());
        rows(&mut conn, &Request::SlowStatements, |names, row| {
            let mut one = SlowStatement::default();
            for (name, value) in names.iter().zip(row) {
                match (*name, value) {
                    (b"ago_us", ValueRef::Integer(n)) => one.age = micros(n),
                    (b"duration_us", ValueRef::Integer(n)) => one.duration = micros(n),
                    (b"database", ValueRef::Text(text)) => one.database = lossy(text),
                    (b"sql", ValueRef::Text(text)) => one.sql = lossy(text),
                    _ => {}
                }
            }
            statements.push(one);
            Ok(())
        })?;
        Ok(statements)
    }

    /// Cancels the statement with this [ID](ActiveStatement::id) on the node at `address`.
    ///
    /// Its client gets `SQLITE_INTERRUPT` (code 9). A client that is not reading its rows, or is idle in a transaction,
    /// is disconnected instead.
    ///
    /// # Errors
    /// Fails if the statement has already finished or is being committed.
    #[doc(hidden)]
    pub fn end_statement_at(&self, address: &str, id: u64) -> Result<()> {
        let mut conn = self.connect_to(address)?;
        empty(&mut conn, &Request::EndStatement { id })
    }

    /// Dumps the committed state of a database from the leader.
    ///
    /// # Errors
    /// Fails if the database does not exist. C dqlite up to 1.18.2 returns two empty files instead.
    #[doc(hidden)]
    pub fn dump(&self, database: &str) -> Result<Vec<DatabaseFile>> {
        self.dump_named(database.as_bytes())
    }

    /// Like [`Cluster::dump`], for a database name that may not be UTF-8.
    ///
    /// # Errors
    /// See [`Cluster::dump`].
    #[doc(hidden)]
    pub fn dump_named(&self, database: &[u8]) -> Result<Vec<DatabaseFile>> {
        dump(&mut self.connect()?, database)
    }

    /// Like [`Cluster::dump_named`], but returns the body of the FILES response as it arrives.
    ///
    /// # Errors
    /// See [`Cluster::dump`].
    #[doc(hidden)]
    pub fn stream_dump(&self, database: &[u8]) -> Result<Box<dyn Read>> {
        Ok(Box::new(self.connect()?.into_dump(without_nul(database)?)?))
    }

    /// Dumps the committed state of a database from the node at `address`.
    ///
    /// # Errors
    /// See [`Cluster::dump`]. Also fails if the node is unreachable.
    #[doc(hidden)]
    pub fn dump_from(&self, address: &str, database: &str) -> Result<Vec<DatabaseFile>> {
        dump(&mut self.connect_to(address)?, database.as_bytes())
    }

    /// Sends a request that has an empty response to the node at `address`, whether or not it is the leader.
    #[doc(hidden)]
    pub fn command_at(&self, address: &str, request: &Request<'_>) -> Result<()> {
        empty(&mut self.connect_to(address)?, request)
    }

    /// Expands a name that stands for several nodes to an address for each. The lookup ends with the dial timeout.
    #[doc(hidden)]
    pub fn endpoints(&self, address: &str) -> Vec<String> {
        let config = &self.connector().config;
        let deadline = leader::deadline(config.dial_timeout);
        (config.names).endpoints(address, deadline, crate::names::OldAddresses::Refuse)
    }

    fn connector(&self) -> &Arc<Connector> {
        match &self.connector {
            ConnectorRef::Owned(connector) => connector,
            ConnectorRef::Borrowed(connector) => connector,
        }
    }

    fn connect(&self) -> Result<Conn> {
        let deadline = leader::deadline(self.connector().config.acquire_timeout);
        let mut conn = self.connector().connect(deadline)?;
        conn.set_timeout(self.timeout)?;
        Ok(conn)
    }

    fn connect_to(&self, address: &str) -> Result<Conn> {
        let config = &self.connector().config;
        Conn::connect(config, address, config.dial_timeout, self.timeout)?.restricted(config)
    }
}

/// Requests the members from a server.
pub(crate) fn members(conn: &mut Conn) -> Result<Vec<Member>> {
    let Response::Servers { list } = conn.call(&Request::Cluster { format: 1 })?.response else {
        return Err(protocol_error());
    };
    list.iter().map(member).collect()
}

pub(crate) fn member(server: &dq_wire::response::ServerEntry<'_>) -> Result<Member> {
    let address = str::from_utf8(server.address).map_err(|_| protocol_error())?;
    Ok(Member {
        id: server.id,
        address: address.to_owned(),
        role: server.role,
    })
}

/// Lists the databases that a node has applied.
pub(crate) fn list_databases<T>(
    conn: &mut Conn,
    entry: impl Fn(&[u8], u64) -> T,
) -> Result<Vec<T>> {
    let mut databases = Vec::new();
    let listed = rows(conn, &Request::Databases, |_, row| {
        let [ValueRef::Text(name), ValueRef::Integer(bytes)] = row[..] else {
            return Err(protocol_error());
        };
        let bytes = u64::try_from(bytes).map_err(|_| protocol_error())?;
        databases.push(entry(name, bytes));
        Ok(())
    });
    listed.map_err(|error| match error.kind() {
        ErrorKind::Protocol => {
            let text = "cannot list databases: the leader runs C dqlite";
            Error::new(ErrorKind::Protocol, text)
        }
        _ => error,
    })?;
    Ok(databases)
}

fn user_databases(conn: &mut Conn) -> Result<Vec<DatabaseInfo>> {
    let mut databases = list_databases(conn, |name, bytes| DatabaseInfo {
        name: lossy(name),
        bytes,
    })?;
    databases.retain(|it| !dq_wire::catalog::is_internal(it.name.as_bytes()));
    Ok(databases)
}

/// Calls `f` with the column names and values of each row of the response.
fn rows(
    conn: &mut Conn,
    request: &Request<'_>,
    mut f: impl FnMut(&[&[u8]], &[ValueRef<'_>]) -> Result<()>,
) -> Result<()> {
    let Response::Rows(mut rows) = conn.call(request)?.response else {
        return Err(protocol_error());
    };
    let names = rows.columns().to_vec();
    let mut row = Vec::new();
    while rows.next_row(&mut row).map_err(Error::malformed)? {
        f(&names, &row)?;
    }
    Ok(())
}

/// Maps the error for an unsupported request to `None`.
fn if_supported<T>(response: Result<T>) -> Result<Option<T>> {
    match response {
        Err(error) if error.kind() == ErrorKind::Protocol => Ok(None),
        response => response.map(Some),
    }
}

fn dump(conn: &mut Conn, database: &[u8]) -> Result<Vec<DatabaseFile>> {
    let name = without_nul(database)?;
    let Response::Files { list } = conn.call(&Request::Dump { name })?.response else {
        return Err(protocol_error());
    };
    let file = |file: &dq_wire::response::File<'_>| DatabaseFile {
        name: lossy(file.name),
        data: file.data.to_vec(),
    };
    Ok(list.iter().map(file).collect())
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

/// Sends a request whose response is EMPTY.
fn empty(conn: &mut Conn, request: &Request<'_>) -> Result<()> {
    conn.call(request).map(|_| ())
}

pub(crate) fn protocol_error() -> Error {
    Error::new(
        ErrorKind::Protocol,
        "the server's response does not match the request",
    )
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::MemStore;
    use crate::names::Names;

    #[test]
    fn request_for_one_address_waits_for_a_slow_lookup() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (found, limit) = (listener.local_addr().unwrap(), Duration::from_millis(500));
        let look_up = move |_: &str| {
            std::thread::sleep(2 * limit);
            Ok(vec![found])
        };
        let config = Config::new().names(Names::with(Arc::new(look_up), false));
        let cluster = Cluster::new(config.dial_timeout(limit), MemStore::new(["a.test:1"]));
        cluster.connect_to("a.test:1").unwrap();
    }
}
