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

#[test]
fn restore_begins_again_after_it_has_lost_the_leader() {
    let (fixture, dir) = (Fixture::start(), tempfile::tempdir().expect("a directory"));
    fixture.pool.run(INSERT);
    let command = |arguments: &str| {
        let mut command = dq_server(arguments.split(' '));
        command.args(["--server", fixture.server.address()]);
        command.arg(dir.path().join("file")).outcome()
    };
    assert!(command("backup --database app").0);
    for (losses, succeeds) in [(4, false), (3, true)] {
        let left = || fixture.relay.loses_texts.lock().expect("not poisoned");
        left().extend(vec!["dq_put_pages(?"; losses]);
        let (outcome, text) = command("restore --database copy");
        assert_eq!((outcome, left().len()), (succeeds, 0), "{text}");
        assert_eq!(text.matches("trying again").count(), 3, "{text}");
    }
    let copy = pool([&fixture.server], "copy");
    assert_eq!(copy.number("SELECT count(*) FROM t"), 1);
}
