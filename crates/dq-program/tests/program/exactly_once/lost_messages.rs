//! Loses the request, and then the response, of each kind of write through each client.

use std::sync::atomic::Ordering::SeqCst;

use dq_blackbox::servers::Options;
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, wait_for};
use dq_blackbox::{assert_contains, http};
use dq_client::{AsyncPool, Batch, ErrorKind, Outcome, Pool, Result, RetryPolicy, Role};

use super::{Fixture, INSERT};

const RETURNING: &str = "INSERT INTO t DEFAULT VALUES RETURNING id";
const ATOMIC: &str = "BEGIN; INSERT INTO t DEFAULT VALUES; COMMIT";
const TWO_COMMITS: &str = "INSERT INTO t DEFAULT VALUES; INSERT INTO t DEFAULT VALUES";
const REFUSED: &str = "INSERT INTO t VALUES (NULL), (1)";

/// Its result does not fit in a receipt.
const LARGE: &str = "INSERT INTO t DEFAULT VALUES RETURNING id, hex(zeroblob(2500))";

// These two fail, but keep their first row.
const OR_FAIL: &str = "INSERT OR FAIL INTO t VALUES (NULL), (1)";
const RAISE_FAIL: &str = "INSERT INTO t VALUES (NULL), (0)";
const TRIGGER: &str = "CREATE TRIGGER zero BEFORE INSERT ON t WHEN new.id = 0
                       BEGIN SELECT RAISE(FAIL, 'constraint failed'); END";

/// How a client sends its SQL.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Call {
    Execute,
    Query,
    Batch,
    Transaction,
}

/// What a client reports instead of the id of the last row.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Failure {
    Constraint,
    Lost(Outcome),
}

/// The id is missing if the client does not show it.
type Report = Result<Option<i64>, Failure>;

type Client<'a> = &'a dyn Fn(Call, &str) -> Report;

const CONSTRAINT: Option<Failure> = Some(Failure::Constraint);
const DONE: Option<Failure> = Some(Failure::Lost(Outcome::Done));

/// Each write, the number of rows that it adds, and its failure if the request or the response is lost.
const WRITES: [(Call, &str, i64, [Option<Failure>; 2]); 10] = [
    (Call::Execute, INSERT, 1, [None, None]),
    (Call::Execute, ATOMIC, 1, [None, None]),
    (Call::Execute, TWO_COMMITS, 2, [None, None]),
    (Call::Execute, REFUSED, 0, [CONSTRAINT, CONSTRAINT]),
    (Call::Execute, OR_FAIL, 1, [CONSTRAINT, CONSTRAINT]),
    (Call::Execute, RAISE_FAIL, 1, [CONSTRAINT, CONSTRAINT]),
    (Call::Query, RETURNING, 1, [None, None]),
    (Call::Query, LARGE, 1, [None, DONE]),
    (Call::Batch, RETURNING, 1, [None, None]),
    (Call::Transaction, RETURNING, 1, [None, None]),
];

fn report(result: Result<i64>) -> Report {
    result.map(Some).map_err(|error| match error.kind() {
        ErrorKind::Constraint => Failure::Constraint,
        _ => Failure::Lost(error.outcome()),
    })
}

fn failure_in(text: &str) -> Failure {
    let phrases = [
        ("may have been carried out", Failure::Lost(Outcome::Unknown)),
        ("carried out, but", Failure::Lost(Outcome::Done)),
        ("the write has committed", Failure::Lost(Outcome::Done)),
        ("was not committed", Failure::Lost(Outcome::NotDone)),
        ("constraint failed", Failure::Constraint),
    ];
    phrases.iter().find(|it| text.contains(it.0)).expect(text).1
}

fn through_pool(pool: &Pool, call: Call, sql: &str) -> Report {
    report(match call {
        Call::Execute => pool.execute(sql, ()).map(|done| done.last_insert_id),
        Call::Query => pool.query(sql, (), |row| row.get(0)).map(|ids| ids[0]),
        Call::Transaction => pool.transaction(RetryPolicy::default(), |tx| tx.query_one(sql, ())),
        Call::Batch => {
            let mut batch = Batch::new();
            let id = batch.query_one(sql, ());
            pool.batch(batch).and_then(|results| results.get(id))
        }
    })
}

async fn through_async_pool(pool: &AsyncPool, call: Call, sql: &str) -> Report {
    #[derive(dq_client::FromRow)]
    struct Row {
        id: i64,
    }
    report(match call {
        Call::Execute => pool.execute(sql, ()).await.map(|done| done.last_insert_id),
        Call::Query => pool.query_one(sql, ()).await.map(|row: Row| row.id),
        Call::Transaction => {
            pool.transaction(async |tx| tx.query_one(sql, ()).await)
                .await
        }
        Call::Batch => {
            let mut batch = Batch::new();
            let id = batch.query_one(sql, ());
            pool.batch(batch).await.and_then(|results| results.get(id))
        }
    })
}

fn through_http(address: &str, call: Call, sql: &str) -> Report {
    let (path, all) = match call {
        Call::Execute | Call::Query => ("/db/request", vec![sql]),
        Call::Batch => ("/db/request?transaction", vec!["SELECT 1", sql]),
        Call::Transaction => ("/db/request", vec!["BEGIN", sql, "COMMIT"]),
    };
    let response = http::post(address, path, &format!("{all:?}"));
    assert_eq!(response.status, 200, "{}", response.body);
    let json: serde_json::Value = serde_json::from_str(&response.body).expect("JSON");
    let result = &json["results"][all.len() / 2];
    match result["error"].as_str() {
        Some(text) => Err(failure_in(text)),
        None => Ok(result["values"][0][0]
            .as_i64()
            .or(result["last_insert_id"].as_i64())),
    }
}

fn through_shell(fixture: &Fixture, call: Call, sql: &str) -> Report {
    let (succeeds, text) = match call {
        Call::Execute | Call::Query => fixture.shell(sql),
        Call::Batch | Call::Transaction => fixture.shell(&format!("BEGIN; {sql}; COMMIT")),
    };
    let id = text
        .split(['|', '\n'])
        .next()
        .and_then(|id| id.parse().ok());
    succeeds.then_some(id).ok_or_else(|| failure_in(&text))
}

#[test]
fn every_client_writes_once() {
    let fixture = Fixture::start();
    let (pool, relay) = (&fixture.pool, &fixture.relay);
    pool.run(TRIGGER);
    // The leader's own HTTP requests would bypass the relay.
    let (standby, address) = http::start_with(Options::default().id(2));
    let added = cluster([&fixture.server]).add(2, standby.address(), Role::Standby);
    added.expect("added");
    wait_for(TIMEOUT, "the standby is ready", || {
        http::get(&address, "/readyz?sync").status == 200
    });
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (idempotent, tasks) = (pool.idempotent(), AsyncPool::from(pool.clone()));
    let clients: [(&str, Client<'_>); 5] = [
        ("pool", &|call, sql| through_pool(pool, call, sql)),
        ("idempotent", &|call, sql| {
            through_pool(&idempotent, call, sql)
        }),
        ("async", &|call, sql| {
            runtime.block_on(through_async_pool(&tasks, call, sql))
        }),
        ("http", &|call, sql| through_http(&address, call, sql)),
        ("shell", &|call, sql| through_shell(&fixture, call, sql)),
    ];
    let losses = [
        ("request", &relay.loses_write),
        ("response", &relay.loses_response),
    ];
    for (name, client) in clients {
        for (call, sql, rows, failures) in WRITES {
            for ((lost, loses), failure) in losses.into_iter().zip(failures) {
                let case = format!("{name}, {call:?}, lost {lost}: {sql}");
                let before = fixture.count();
                loses.store(true, SeqCst);
                let report = client(call, sql);
                assert!(!loses.load(SeqCst), "nothing was lost: {case}");
                let is_transaction =
                    sql == ATOMIC || matches!(call, Call::Batch | Call::Transaction);
                let want = match (name, lost, report) {
                    // The shell does not keep a transaction's statements, so it cannot repeat them.
                    ("shell", "request", _) if is_transaction => {
                        (0, Some(Failure::Lost(Outcome::NotDone)))
                    }
                    // A busy leader may store the rows before it has the response, as GUARANTEES.md says.
                    ("http", "response", Err(Failure::Lost(Outcome::Unknown)))
                        if [OR_FAIL, RAISE_FAIL].contains(&sql) =>
                    {
                        (rows, report.err())
                    }
                    _ => (rows, failure),
                };
                assert_eq!((fixture.count() - before, report.err()), want, "{case}");
                if let Ok(id) = report
                    && (id.is_some() || call != Call::Execute)
                {
                    assert_eq!(id, Some(before + rows), "{case}");
                }
            }
        }
        if name == "pool" {
            assert_contains!(
                dq_blackbox::metrics::text(&fixture.http),
                "dq_resolutions_total{outcome=\"committed\"} 9\n",
                "dq_resolutions_total{outcome=\"not_committed\"} 11\n",
                "dq_resolutions_total{outcome=\"unknown\"} 0\n",
            );
        }
    }
}
