//! Each kind of write runs once and returns its result, although its request or its response is lost.

mod failover;
mod limits;
mod lost_messages;
mod shell;

use std::sync::Arc;

use dq_blackbox::http;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, pool};
use dq_client::Pool;

use crate::exec::relay::Relay;

const INSERT: &str = "INSERT INTO t DEFAULT VALUES";

/// A leader behind a relay.
struct Fixture {
    relay: Arc<Relay>,
    server: Server,
    http: String,
    pool: Pool,
}

impl Fixture {
    fn start() -> Fixture {
        let (relay, options) = Relay::in_front_of(Options::default());
        let (server, http) = http::start_with(options);
        let pool = pool([&server], "app");
        pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY)");
        Fixture {
            relay,
            server,
            http,
            pool,
        }
    }

    fn count(&self) -> i64 {
        self.pool.number("SELECT count(*) FROM t")
    }

    /// Runs a script in the shell. Returns whether it has succeeded, and its output followed by its errors.
    fn shell(&self, script: &str) -> (bool, String) {
        let server = self.server.address();
        dq_server(["sql", "--server", server, "--database", "app", script]).outcome()
    }
}
