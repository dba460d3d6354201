//! `dq-server proxy`, as a client of the standard protocol sees it.

mod failover;
mod large_rows;
mod operating;
mod state;
mod transactions;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use dq_blackbox::conformance::Connection;
use dq_blackbox::conformance::response::show;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{Sql, TIMEOUT, pool, proxy, start};
use dq_client::Pool;

use crate::exec::relay::Relay;

/// A proxy in front of a leader, with a relay between them that loses messages.
struct Fixture {
    relay: Arc<Relay>,
    node: Server,
    proxy: Server,
    /// It bypasses the proxy.
    pool: Pool,
}

impl Fixture {
    fn start() -> Fixture {
        let options = Options {
            busy_timeout_ms: Some(60_000),
            ..Options::default()
        };
        let (relay, options) = Relay::in_front_of(options);
        let node = start(Kind::Dq, options);
        let pool = pool([&node], "app");
        pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY, n)");
        Fixture {
            relay,
            proxy: proxy([&node]),
            node,
            pool,
        }
    }

    /// Opens the database as go-dqlite does.
    fn client(&self) -> Client {
        Client::open(&self.proxy)
    }

    /// Opens it as the Python packages do.
    fn python(&self) -> Client {
        let mut client = Client::connect(&self.proxy);
        assert_eq!(client.ask(r#"OPEN "app" 0 """#), "DB 0");
        client
    }

    /// Makes the next request with this text end its connection to the leader, before it gets there.
    fn lose(&self, text: &'static str) {
        (self.relay.loses_texts.lock().expect("not poisoned")).push(text);
    }

    /// Makes the next write that may commit reach the leader, and then lose its connection.
    fn lose_response(&self) {
        self.relay.loses_response.store(true, SeqCst);
    }

    /// Checks that all that was to be lost has been, and returns the number of rows.
    #[track_caller]
    fn count(&self) -> i64 {
        assert!(!self.relay.loses_response.load(SeqCst));
        assert!(
            self.relay
                .loses_texts
                .lock()
                .expect("not poisoned")
                .is_empty()
        );
        self.pool.number("SELECT count(*) FROM t")
    }
}

/// A connection whose requests and responses are written as in the conformance cases.
struct Client(Connection);

impl Client {
    fn connect(proxy: &Server) -> Client {
        Client(Connection::open(proxy.address(), TIMEOUT).expect("connects"))
    }

    fn open(proxy: &Server) -> Client {
        let mut client = Client::connect(proxy);
        assert_eq!(client.ask(r#"OPEN "app" 0 "volatile""#), "DB 0");
        client
    }

    /// Returns the last message of the response.
    #[track_caller]
    fn ask(&mut self, request: &str) -> String {
        self.send(request);
        self.response()
    }

    #[track_caller]
    fn send(&mut self, request: &str) {
        self.0.queue(request).expect("a request");
        self.0.flush();
    }

    #[track_caller]
    fn response(&mut self) -> String {
        show(
            self.0
                .response()
                .expect("answered")
                .last()
                .expect("a message"),
        )
    }

    #[track_caller]
    fn exec(&mut self, sql: &str) -> String {
        self.ask(&format!("EXEC_SQL {sql:?}"))
    }

    #[track_caller]
    fn query(&mut self, sql: &str) -> String {
        self.ask(&format!("QUERY_SQL {sql:?}"))
    }

    /// Runs statements, which have to succeed.
    #[track_caller]
    fn run(&mut self, sql: &str) {
        let response = self.exec(sql);
        assert!(response.starts_with("RESULT "), "{sql}: {response}");
    }

    /// Waits until the proxy closes the connection. Returns false if it sends something instead.
    fn is_closed(&mut self) -> bool {
        self.0.read().expect("no timeout").is_none()
    }
}
