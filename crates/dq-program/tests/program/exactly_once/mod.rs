//! Each kind of write runs once and returns its result, although its request or its response is lost.

mod failover;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, failure, patient, pool, store, wait_for};
use dq_blackbox::{assert_contains, http};
use dq_client::{AsyncPool, Batch, Error, Outcome, Pool, RetryPolicy, Role};

use crate::exec::relay::Relay;

const INSERT: &str = "INSERT INTO t DEFAULT VALUES";
const RETURNING: &str = "INSERT INTO t DEFAULT VALUES RETURNING id";

/// Its result does not fit in a receipt.
const LARGE: &str = "INSERT INTO t DEFAULT VALUES RETURNING zeroblob(5000)";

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

    /// Checks a write that inserts one row and returns its id.
    #[track_caller]
    fn check(&self, write: impl Fn() -> Result<i64, Error>) {
        for loses in [&self.relay.loses_write, &self.relay.loses_response] {
            let next = self.count() + 1;
            loses.store(true, SeqCst);
            assert_eq!((write().expect("it succeeds"), self.count()), (next, next));
            assert!(!loses.load(SeqCst), "nothing was lost");
        }
    }

    /// Runs a write whose response is lost, and checks that it has inserted one row.
    #[track_caller]
    fn without_response<T>(&self, write: impl FnOnce() -> T) -> T {
        let before = self.count();
        self.relay.loses_response.store(true, SeqCst);
        let result = write();
        assert_eq!(self.count(), before + 1);
        result
    }
}

#[test]
fn blocking_pool_writes_once() {
    let fixture = Fixture::start();
    let pool = &fixture.pool;
    fixture.check(|| Ok(pool.execute(INSERT, ())?.last_insert_id));
    fixture.check(|| {
        Ok(pool
            .execute(&format!("BEGIN; {INSERT}; COMMIT"), ())?
            .last_insert_id)
    });
    fixture.check(|| pool.query_one(RETURNING, ()));
    fixture.check(|| pool.transaction(RetryPolicy::default(), |tx| tx.query_one(RETURNING, ())));
    fixture.check(|| {
        let mut batch = Batch::new();
        let id = batch.query_one::<i64>(RETURNING, ());
        pool.batch(batch)?.get(id)
    });
    assert_contains!(
        http::get(&fixture.http, "/metrics").body,
        "dq_resolutions_total{outcome=\"committed\"} 5\n",
        "dq_resolutions_total{outcome=\"not_committed\"} 5\n",
        "dq_resolutions_total{outcome=\"unknown\"} 0\n",
    );

    let large = fixture.without_response(|| pool.query_one::<Vec<u8>>(LARGE, ()));
    assert_eq!(failure(large).1, Outcome::Done);
    // This keeps its first row, so its error is in a receipt.
    let failed =
        fixture.without_response(|| pool.execute("INSERT OR FAIL INTO t VALUES (NULL), (1)", ()));
    assert_contains!(failed.expect_err("a duplicate"), "UNIQUE");
}

#[test]
fn async_pool_writes_once() {
    let fixture = Fixture::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let pool = AsyncPool::from(fixture.pool.clone());
    fixture.check(|| Ok(runtime.block_on(pool.execute(INSERT, ()))?.last_insert_id));
    fixture.check(|| runtime.block_on(pool.query_one(RETURNING, ())));
    fixture
        .check(|| runtime.block_on(pool.transaction(async |tx| tx.query_one(RETURNING, ()).await)));
    fixture.check(|| {
        let mut batch = Batch::new();
        let id = batch.query_one::<i64>(RETURNING, ());
        runtime.block_on(pool.batch(batch))?.get(id)
    });
}

#[test]
fn http_writes_once() {
    let fixture = Fixture::start();
    let (standby, address) = http::start_with(Options::default().id(2));
    let added = cluster([&fixture.server]).add(2, standby.address(), Role::Standby);
    added.expect("added");
    wait_for(TIMEOUT, "the standby is ready", || {
        http::get(&address, "/readyz?sync").status == 200
    });
    let post = |path, all: &[&str]| http::post(&address, path, &format!("{all:?}")).body;
    let id = |body: String| {
        let json: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        Ok(json["results"][0]["values"][0][0].as_i64().expect(&body))
    };
    fixture.check(|| id(post("/db/request", &[RETURNING])));
    fixture.check(|| id(post("/db/request?transaction", &[RETURNING, "SELECT 1"])));
    let large = fixture.without_response(|| post("/db/request", &[LARGE]));
    assert_contains!(large, "\"carried out, but");
}

#[test]
fn shell_does_not_repeat_a_write_whose_result_is_lost() {
    let fixture = Fixture::start();
    let mut shell = dq_server([
        "sql",
        "--server",
        fixture.server.address(),
        "--database",
        "app",
        LARGE,
    ]);
    let (_, text) = fixture.without_response(|| shell.outcome());
    assert_contains!(text, "the write has committed");
}

#[test]
fn shell_continues_after_a_create_whose_response_is_lost() {
    let fixture = Fixture::start();
    for script in [
        "CREATE TABLE a (x); INSERT INTO t DEFAULT VALUES",
        "CREATE TEMP TABLE b AS SELECT 7; INSERT INTO t SELECT * FROM b",
    ] {
        let server = fixture.server.address();
        let mut shell = dq_server(["sql", "--server", server, "--database", "app", script]);
        fixture.without_response(|| shell.succeeds());
    }
}

#[test]
fn outcome_is_unknown_after_a_timeout_or_a_cancellation() {
    let mut fixture = Fixture::start();
    let connect = |timeout| {
        let pool = patient()
            .acquire_timeout(timeout)
            .connect_lazy(store([&fixture.server]), "app");
        dq_blackbox::testutil::retry(TIMEOUT, || pool.get())
    };
    let (mut hasty, mut waiting) = (connect(Duration::from_millis(300)), connect(2 * TIMEOUT));
    fixture.server.kill().expect("killed");
    assert_eq!(failure(hasty.execute(INSERT, ())).1, Outcome::Unknown);

    let handle = waiting.interrupt_handle();
    let write = thread::spawn(move || waiting.execute(INSERT, ()));
    wait_for(TIMEOUT, "the write gives up", || {
        // The connection is gone, so the interrupt itself cannot be sent.
        let _ = handle.interrupt();
        write.is_finished()
    });
    assert_eq!(failure(write.join().expect("no panic")).1, Outcome::Unknown);
}
