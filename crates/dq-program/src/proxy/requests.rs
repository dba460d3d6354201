//! Serves one connection: answers the requests about the cluster as its only member, and passes the others on.

use std::io::{self, Read};
use std::net::SocketAddr;

use dq_client::internals::relay::{Commits, Route};
use dq_wire::codes::wire::{BUSY, CANTOPEN, ERROR, MISUSE, NOTFOUND, PARSE, PROTOCOL};
use dq_wire::header::{CLIENT_EXACT_REFUSALS, request_type, response_type};
use dq_wire::pages::VFS_PAGES;
use dq_wire::response::{ServerAddress, ServerEntry};
use dq_wire::rights::Restrict;
use dq_wire::{Header, Request, Response, Role, WORD};

use super::Proxy;
use super::client::{Client, Message};
use super::connections::Connection;
use super::exchange::{Broken, Call};
use super::failure::Failure;
use super::session::Session;

/// The id under which the proxy claims to lead. Python takes 0 for no leader.
const ID: u64 = 1;

/// What a node reports to CLIENT.
const HEARTBEAT_MS: u64 = 15_000;

/// How much of a dump is held at a time.
const DUMP_BYTES: u64 = 64 * 1024;

struct Server<'c> {
    proxy: &'c Proxy,
    connection: &'c Connection,
    client: Client<'c>,
    /// The proxy's address, as this client can reach it.
    address: String,
    is_legacy: bool,
    has_answered: bool,
    /// Why the client's user is not admitted.
    refusal: Option<&'static str>,
    route: Route,
    session: Option<Session>,
}

/// Serves a connection until it ends. That closes its session on the leader, which frees the write lock.
pub(super) fn serve(proxy: &Proxy, connection: &Connection, refusal: Option<&'static str>) {
    if let Ok(mut server) = Server::greet(proxy, connection, refusal) {
        while server.answer_next() {}
    }
}

impl<'c> Server<'c> {
    fn greet(
        proxy: &'c Proxy,
        connection: &'c Connection,
        refusal: Option<&'static str>,
    ) -> Result<Server<'c>, Failure> {
        let mut client = Client::new(&connection.socket)?;
        let is_legacy = client.shake_hands()?;
        if !proxy.connections.keep(connection) {
            return Err(Failure::Close);
        }
        let local = connection.socket.local_addr()?;
        let local = || SocketAddr::new(local.ip().to_canonical(), local.port()).to_string();
        Ok(Server {
            proxy,
            connection,
            client,
            address: proxy.advertised.clone().unwrap_or_else(local),
            is_legacy,
            has_answered: false,
            refusal,
            route: proxy.route.clone(),
            session: None,
        })
    }

    /// Answers one request. Returns whether the connection stays open.
    fn answer_next(&mut self) -> bool {
        let handled = self.receive().and_then(|message| self.handle(&message));
        self.has_answered = true;
        let handled = handled.map_err(|failure| match &mut self.session {
            Some(session) => session.settle(failure),
            None => failure,
        });
        let (code, message, stays_open) = match handled {
            Ok(()) => return self.client.finish().is_ok(),
            Err(Failure::Close) => return false,
            Err(Failure::Refuse(code, message)) => (code, message, true),
            Err(Failure::RefuseAndClose(code, message)) => (code, message, false),
        };
        let message = message.as_bytes();
        self.client.respond(&Response::Failure { code, message });
        self.client.finish().is_ok() && stays_open
    }

    fn receive(&mut self) -> Result<Message, Failure> {
        let connections = &self.proxy.connections;
        let in_transaction = self
            .session
            .as_ref()
            .is_some_and(Session::is_in_transaction);
        let must_end =
            || connections.is_out_of_time() || connections.is_stopping() && !in_transaction;
        self.connection.set_idle(!in_transaction);
        if must_end() && !self.client.has_input() {
            return Err(Failure::Close);
        }
        if in_transaction {
            self.client.await_input_probing()?;
        }
        let message = self.client.receive()?;
        self.connection.set_idle(false);
        if must_end() {
            return Err(Failure::start_over("the proxy is stopping"));
        }
        Ok(message)
    }

    /// Handles a request, with the checks of a node in the same order.
    fn handle(&mut self, Message { header, body, .. }: &Message) -> Result<(), Failure> {
        // If these failed, go-dqlite would look for a leader for ever, and never show the reason.
        let is_search = matches!(header.kind, request_type::LEADER | request_type::CLIENT);
        if let Some(refusal) = self.refusal.filter(|_| !is_search) {
            return Err(Failure::new(1, refusal));
        }
        if let Some(restrict) = Restrict::from_message(header, body) {
            return self.restrict(restrict.map_err(|_| Failure::Close)?);
        }
        // This also refuses batches, receipts and pages, so that dq's own clients behave as they do with C dqlite.
        let request = Request::decode(header, body).map_err(|error| {
            let refusal = |(code, message)| Failure::new(code, message);
            error.failure().map_or(Failure::Close, refusal)
        })?;
        let call = &mut Call::new(self.proxy, &self.route, &mut self.client);
        let session = &mut self.session;
        let address = self.address.as_bytes();
        let response = match request {
            Request::Open { name, flags, vfs } => {
                if session.is_some() {
                    let text = "a database for this connection is already open";
                    return Err(Failure::new(BUSY, text));
                } else if vfs == VFS_PAGES {
                    return Err(ask_a_member("serves only SQL"));
                }
                *session = Some(Session::open(call, name, flags, vfs)?);
                Response::Db { id: 0 }
            }
            Request::Prepare { schema, db, sql } => {
                return opened(session, db)?.prepare(call, schema, sql);
            }
            Request::Exec { db, stmt, .. } | Request::Query { db, stmt, .. } => {
                return opened(session, db.into())?.run_prepared(call, &request, stmt);
            }
            Request::ExecSql { db, sql, .. } | Request::QuerySql { db, sql, .. } => {
                return opened(session, db)?.run(call, &request, sql);
            }
            Request::Finalize { db, stmt } => {
                return opened(session, db.into())?.finalize(call, stmt);
            }
            // A query in flight has passed it on already.
            Request::Interrupt { .. } => Response::Empty,
            Request::Dump { name } => return dump(call, name),
            Request::Databases => return list_databases(call),
            Request::Leader => {
                // dq's own clients begin with other requests, and keep asking by themselves.
                let has_leader = call.await_leader(!self.has_answered, &self.address);
                let (id, address) = if has_leader {
                    (ID, address)
                } else {
                    (0, &[][..])
                };
                if self.is_legacy {
                    Response::ServerLegacy { address }
                } else {
                    Response::Server { id, address }
                }
            }
            Request::Client {
                id: CLIENT_EXACT_REFUSALS,
            } => Response::Welcome {
                heartbeat_ms: CLIENT_EXACT_REFUSALS,
            },
            Request::Client { .. } => Response::Welcome {
                heartbeat_ms: HEARTBEAT_MS,
            },
            Request::Cluster { format: 0 } => Response::ServersV0 {
                list: vec![ServerAddress { id: ID, address }],
            },
            Request::Cluster { format: 1 } => Response::Servers {
                list: vec![ServerEntry {
                    id: ID,
                    address,
                    role: Role::Voter,
                }],
            },
            Request::Cluster { .. } => {
                return Err(Failure::new(PARSE, "unrecognized cluster format"));
            }
            Request::Describe { format: 0 } => metadata([0, 0]),
            Request::Describe { .. } => return Err(Failure::new(PROTOCOL, "bad format version")),
            Request::Identity => metadata(self.proxy.leadership.identity().unwrap_or_default()),
            Request::Add { .. }
            | Request::Move { .. }
            | Request::Assign { .. }
            | Request::Promote { .. }
            | Request::Remove { .. }
            | Request::Transfer { .. }
            | Request::Handover { .. }
            | Request::Weight { .. } => {
                return Err(ask_a_member("does not change the cluster's members"));
            }
            Request::Status => {
                // `dq-server health` tells the two apart by their codes.
                return Err(match self.proxy.leadership.replaced() {
                    Some(why) => Failure::Refuse(CANTOPEN, why),
                    None => ask_a_member("is not a node"),
                });
            }
            Request::Statements
            | Request::SlowStatements
            | Request::EndStatement { .. }
            | Request::ReadIndex
            | Request::FollowerReadIndex(_) => return Err(ask_a_member("is not a node")),
            Request::Connect { .. } => return Err(Failure::Close),
        };
        call.client.respond(&response);
        Ok(())
    }

    /// Handles RESTRICT. Every later connection to a leader begins with it.
    fn restrict(&mut self, restrict: Restrict) -> Result<(), Failure> {
        if self.session.is_some() {
            return Err(Failure::new(MISUSE, "RESTRICT must come before OPEN"));
        }
        self.route.restrict(restrict);
        self.client.respond(&Response::Empty);
        Ok(())
    }
}

fn opened(session: &mut Option<Session>, db: u64) -> Result<&mut Session, Failure> {
    let session = session.as_mut().filter(|_| db == 0);
    session.ok_or_else(|| Failure::new(NOTFOUND, "no database opened"))
}

fn ask_a_member(why: &str) -> Failure {
    let message = format!("this address is a proxy, which {why}: connect to a member instead");
    Failure::Refuse(ERROR, message)
}

fn metadata([failure_domain, weight]: [u64; 2]) -> Response<'static> {
    Response::Metadata {
        failure_domain,
        weight,
    }
}

/// Handles DATABASES.
fn list_databases(call: &mut Call<'_, '_>) -> Result<(), Failure> {
    let mut relay = call.connect(Ok)?;
    match call.exchange(&mut relay, &Request::Databases, Commits::Never) {
        Ok(_) => Ok(()),
        Err(_) if relay.is_within_message() => Err(Failure::Close),
        // C dqlite 1.11.1 responds with the members, and later versions with this code.
        Err(Broken::Leader(error)) if error.kind() == dq_client::ErrorKind::Protocol => {
            Err(Failure::new(PARSE, "the leader cannot list databases"))
        }
        Err(Broken::Leader(error)) => Err(Failure::not_run(error)),
        Err(Broken::Call(failure) | Broken::Response(failure)) => Err(failure),
    }
}

/// Handles DUMP. The response is one message of any size, so an error within it can only close the connection.
fn dump(call: &mut Call<'_, '_>, name: &[u8]) -> Result<(), Failure> {
    let mut body = call.connect(|relay| relay.into_dump(name))?;
    let header = Header {
        words: u32::try_from(body.limit() / WORD as u64).map_err(io::Error::other)?,
        kind: response_type::FILES,
        schema: 0,
        extra: 0,
    };
    let client = &mut *call.client;
    client.output.extend(header.encode());
    while (&mut body)
        .take(DUMP_BYTES)
        .read_to_end(&mut client.output)?
        > 0
    {
        client.flush()?;
    }
    Ok(())
}
