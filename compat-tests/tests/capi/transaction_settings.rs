//! `DQ_EARLY_RESULTS` and `DQ_REFRESH_TRANSACTIONS`: the two settings that let transactions overlap more than on C dqlite.

use std::thread;

use dq_blackbox::http::get;
use dq_blackbox::servers::{Kind, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, cluster, wait_for};
use dq_blackbox::wire::{Wire, exec};
use dq_client::TxMode;

use crate::{library, on_library};

/// Returns whether an insert on top of a commit that never completes is reported as done.
fn is_reported_early(variable: Option<&str>) -> bool {
    let metrics = free_address().expect("a port");
    let mut options = on_library(library());
    let follower = options.clone().id(2);
    let variables = [
        ("DQ_METRICS_ADDRESS", Some(&metrics[..])),
        ("DQ_REFRESH_TRANSACTIONS", Some("true")),
        ("DQ_EARLY_RESULTS", variable),
    ];
    let variables = variables.map(|(name, value)| Some((name.into(), value?.into())));
    options.environment.extend(variables.into_iter().flatten());
    let servers = [options, follower].map(|options| testutil::start(Kind::C, options));
    add_voters(&cluster(&servers), &servers[1..]);

    let db = testutil::pool(&servers[..1], "app");
    db.run("CREATE TABLE t (a); CREATE TABLE other (a)");
    let [mut session, mut other] = [(); 2].map(|()| db.get().expect("a connection"));
    let mut tx = session.begin(TxMode::Deferred).expect("it begins");
    let count = tx.query_one::<i64>("SELECT count(*) FROM t", ());
    assert_eq!(count.expect("it reads"), 0);
    servers[1].pause().expect("paused");
    thread::scope(|scope| {
        scope.spawn(move || other.execute("INSERT INTO other VALUES (1)", ()));
        wait_for(TIMEOUT, "the other commit is in flight", || {
            let metrics = get(&metrics, "/metrics").body;
            metrics.contains("\ndq_waiting{for=\"commit\"} 1\n")
        });
        let inserted = tx.execute("INSERT INTO t VALUES (1)", ());
        if inserted.is_ok() {
            let ended = tx.execute("SELECT 1 FROM other WHERE 0", ());
            ended.expect_err("the leader steps down first");
        }
        inserted.is_ok()
    })
}

#[test]
fn results_wait_by_default() {
    assert!(!is_reported_early(None));
}

#[test]
fn results_are_early_on_request() {
    assert!(is_reported_early(Some("true")));
}

#[test]
fn transactions_are_refreshed_only_on_request() {
    for (variable, code) in [(None, Some(517)), (Some("true"), None)] {
        let mut options = on_library(library());
        let variable = variable.map(|it| ("DQ_REFRESH_TRANSACTIONS".into(), it.into()));
        options.environment.extend(variable);
        let server = testutil::start(Kind::C, options);
        let [mut wire, mut other] = [(); 2].map(|()| Wire::open(&server).expect("it opens"));
        wire.exec("CREATE TABLE t (a); CREATE TABLE other (a); BEGIN");
        wire.query("SELECT count(*) FROM t");
        other.exec("INSERT INTO other VALUES (1)");
        let response = wire.exchange(&exec("INSERT INTO t VALUES (1)"));
        let failure = response.expect("a response").failure();
        assert_eq!(failure.map(|(code, _)| code), code);
    }
}
