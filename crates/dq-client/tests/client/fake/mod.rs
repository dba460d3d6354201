//! A fake server with scripted responses.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dq_client::{Config, Error, ErrorKind, Member, NodeStore, Outcome, Pool, Result, Role};
use dq_wire::{Header, Request, Response, RowsEncoder, RowsEnd, ValueRef};

pub(crate) const NOT_LEADER: u64 = 10250;
pub(crate) const LEADERSHIP_LOST: u64 = 10506;

/// A deadline that only ends a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Handlers see a batch request as an EXEC_SQL of this text.
pub(crate) const BATCH: &str = "BATCH";

/// Returns settings with a short backoff.
pub(crate) fn config() -> Config {
    Config::new()
        .backoff(Duration::from_millis(1), Duration::from_millis(5))
        .acquire_timeout(TIMEOUT)
}

/// A node store that never changes.
pub(crate) struct Fixed(pub(crate) Vec<String>);

impl NodeStore for Fixed {
    fn get(&self) -> Result<Vec<Member>> {
        let member = |address: &String| Member {
            id: 0,
            address: address.clone(),
            role: Role::Voter,
        };
        Ok(self.0.iter().map(member).collect())
    }

    fn set(&self, _: &[Member]) -> Result<()> {
        Ok(())
    }
}

/// The server's reaction to a request.
#[derive(Clone)]
pub(crate) enum Action {
    /// Sends these bytes.
    Send(Vec<u8>),
    /// Sends these bytes and closes the connection.
    SendAndClose(Vec<u8>),
    /// Closes the connection.
    Close,
    /// Does not respond until the client closes the connection.
    Hang,
}

type Handler = dyn FnMut(&Request<'_>) -> Option<Action> + Send;

/// A listening server. Each connection's thread exits with the connection, and the accept thread with the process.
pub(crate) struct FakeServer {
    /// The address that it listens on.
    pub(crate) address: String,
    received: Arc<Mutex<Received>>,
}

/// The requests of all connections.
#[derive(Default)]
struct Received {
    statements: Vec<String>,
    opens: usize,
    interrupts: usize,
}

impl FakeServer {
    /// Starts a server that reacts with `action` to each EXEC_SQL and QUERY_SQL of this text.
    pub(crate) fn at(text: &'static str, action: Action) -> FakeServer {
        FakeServer::start(move |request| (sql(request)? == text.as_bytes()).then(|| action.clone()))
    }

    /// Starts a server that reacts with `action` to the first EXEC_SQL of this text.
    pub(crate) fn once_at(text: &'static str, action: Action) -> FakeServer {
        let mut action = Some(action);
        FakeServer::start(move |request| match request {
            Request::ExecSql { sql, .. } if *sql == text.as_bytes() => action.take(),
            _ => None,
        })
    }

    /// Starts a server that reports itself as the leader and answers all requests with success, except
    /// those for which `handler` returns an action.
    pub(crate) fn start(
        handler: impl FnMut(&Request<'_>) -> Option<Action> + Send + 'static,
    ) -> FakeServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let received = Arc::default();
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(handler));
        let server = FakeServer {
            address: address.clone(),
            received: Arc::clone(&received),
        };
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (address, received) = (address.clone(), Arc::clone(&received));
                let handler = Arc::clone(&handler);
                thread::spawn(move || serve(stream, &address, &received, &handler));
            }
        });
        server
    }

    /// Returns a store with this server's address.
    pub(crate) fn store(&self) -> Fixed {
        Fixed(vec![self.address.clone()])
    }

    pub(crate) fn connect(&self, config: Config) -> Pool {
        config.connect(self.store(), "db").expect("connects")
    }

    /// Returns the number of databases opened.
    pub(crate) fn opened(&self) -> usize {
        self.received.lock().expect("not poisoned").opens
    }

    /// Returns the number of INTERRUPTs received.
    pub(crate) fn interrupts(&self) -> usize {
        self.received.lock().expect("not poisoned").interrupts
    }

    /// Returns the statements received, in order.
    pub(crate) fn statements(&self) -> Vec<String> {
        let received = self.received.lock().expect("not poisoned");
        received.statements.clone()
    }

    /// Returns how often this statement was received.
    pub(crate) fn count(&self, text: &str) -> usize {
        self.statements().iter().filter(|sql| *sql == text).count()
    }
}

/// Starts a server that closes the connection at the first statement with this text, and reacts with `then` to later ones.
#[allow(dead_code, reason = "not every test file uses it")]
pub(crate) fn lost_then(text: &'static str, then: Action) -> FakeServer {
    let mut first = Some(Action::Close);
    FakeServer::start(move |request| {
        (sql(request)? == text.as_bytes()).then(|| first.take().unwrap_or(then.clone()))
    })
}

/// Returns the text of an EXEC_SQL or QUERY_SQL.
pub(crate) fn sql<'a>(request: &Request<'a>) -> Option<&'a [u8]> {
    match request {
        Request::ExecSql { sql, .. } | Request::QuerySql { sql, .. } => Some(sql),
        _ => None,
    }
}

fn serve(
    mut stream: TcpStream,
    address: &str,
    received: &Mutex<Received>,
    handler: &Mutex<Handler>,
) -> Option<()> {
    let mut word = [0; 8];
    stream.read_exact(&mut word).ok()?;
    loop {
        let mut header = [0; 8];
        stream.read_exact(&mut header).ok()?;
        let header = Header::decode(&header).ok()?;
        let mut body = vec![0; usize::try_from(header.body_size()).ok()?];
        stream.read_exact(&mut body).ok()?;
        if dq_wire::terms::Terms::from_message(&header, &body).is_some() {
            stream.write_all(&response(&Response::Empty)).ok()?;
            continue;
        }
        let request = match dq_wire::batch::Batch::from_message(&header, &body) {
            Some(Ok(_)) => Request::ExecSql {
                db: 0,
                sql: BATCH.as_bytes(),
                params: dq_wire::Params::decode(&[], 0).expect("no parameters"),
            },
            _ => Request::decode(&header, &body).expect("our client sends whole requests"),
        };
        let mut received = received.lock().expect("not poisoned");
        let text = sql(&request).map(|sql| String::from_utf8_lossy(sql).into_owned());
        received.statements.extend(text);
        received.opens += usize::from(matches!(request, Request::Open { .. }));
        received.interrupts += usize::from(matches!(request, Request::Interrupt { .. }));
        drop(received);
        let action = (handler.lock().expect("not poisoned"))(&request)
            .unwrap_or_else(|| Action::Send(success_response(&request, address)));
        match action {
            Action::Send(bytes) => stream.write_all(&bytes).ok()?,
            Action::SendAndClose(bytes) => {
                stream.write_all(&bytes).ok()?;
                return None;
            }
            Action::Close => return None,
            Action::Hang => {
                let _ = stream.read(&mut [0]);
                return None;
            }
        }
    }
}

/// Returns a leader's successful response.
fn success_response(request: &Request<'_>, address: &str) -> Vec<u8> {
    match request {
        Request::Leader => response(&Response::Server {
            id: 1,
            address: address.as_bytes(),
        }),
        Request::Client { .. } => response(&Response::Welcome {
            heartbeat_ms: 15_000,
        }),
        Request::Open { .. } => response(&Response::Db { id: 0 }),
        Request::Prepare { .. } => response(&Response::Stmt {
            db: 0,
            id: 0,
            params: 0,
            tail: None,
        }),
        Request::Exec { .. } | Request::ExecSql { .. } => response(&Response::Result {
            last_insert_id: 1,
            rows_affected: 1,
        }),
        Request::Query { .. } | Request::QuerySql { .. } => rows(&[1], RowsEnd::Done),
        Request::Cluster { .. } => response(&Response::Servers { list: Vec::new() }),
        Request::Describe { .. } | Request::Identity => response(&Response::Metadata {
            failure_domain: 0,
            weight: 0,
        }),
        _ => response(&Response::Empty),
    }
}

pub(crate) fn kind_and_outcome(error: &Error) -> (ErrorKind, Outcome) {
    (error.kind(), error.outcome())
}

/// Returns the encoded response.
pub(crate) fn response(response: &Response<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    response.encode(&mut out);
    out
}

/// Returns an encoded FAILURE.
pub(crate) fn failure(code: u64, message: &str) -> Vec<u8> {
    response(&Response::Failure {
        code,
        message: message.as_bytes(),
    })
}

/// Returns the reaction of a server that answers with a FAILURE.
pub(crate) fn refuse(code: u64, message: &str) -> Action {
    Action::Send(failure(code, message))
}

/// Returns an encoded batch of one integer column.
pub(crate) fn rows(values: &[i64], end: RowsEnd) -> Vec<u8> {
    let mut rows = RowsEncoder::begin(Vec::new(), [&b"n"[..]]);
    for &value in values {
        rows.push_row(&[ValueRef::Integer(value)]);
    }
    rows.finish(end)
}
