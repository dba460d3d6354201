//! Writes that wait behind a statement for longer than their client does.

use std::time::Duration;

use dq_blackbox::testutil::wait_for;
use dq_client::{Batch, Config, ErrorKind, Migration, Outcome, RetryPolicy};
use dq_server::TemporaryCluster;

use crate::common::{TIMEOUT, execute};

const ENDLESS: &str = "CREATE TABLE u AS WITH RECURSIVE c(x) AS (VALUES (1) UNION ALL SELECT x + 1 FROM c) SELECT x FROM c WHERE x < 0";
const INSERT: &str = "INSERT INTO t VALUES (1)";

#[test]
fn write_that_has_only_waited_is_not_done_and_names_the_holder() {
    let impatient = Config::new()
        .request_timeout(Some(Duration::from_secs(3)))
        .retry(RetryPolicy::never());
    let cluster = TemporaryCluster::start_with(3, |index, node| match index {
        0 => node,
        _ => node.client(impatient.clone()),
    });
    let cluster = cluster.unwrap();
    let [patient, pool] = [0, 1].map(|index| cluster.node(index).unwrap().pool("d"));
    execute(&pool, "CREATE TABLE t (n)");
    let mut holder = patient.get().unwrap();
    holder.execute("BEGIN IMMEDIATE", ()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || holder.execute(ENDLESS, ()).unwrap_err());
        let leader = cluster.node(cluster.leader().unwrap()).unwrap();
        let running = || {
            patient
                .cluster()
                .statements_at(leader.address())
                .unwrap()
                .unwrap()
        };
        wait_for(TIMEOUT, "it runs", || {
            format!("{:?}", running()).contains("RECURSIVE")
        });

        let migration = [Migration {
            name: "1".into(),
            sql: "INSERT INTO t VALUES (2)".into(),
        }];
        let pool = &pool;
        let migrated = scope.spawn(move || pool.migrate(&migration));
        let mut batch = Batch::new();
        batch.execute(INSERT, ());
        for write in [
            scope.spawn(|| pool.execute(INSERT, ()).map(drop)),
            scope.spawn(|| pool.batch(batch).map(drop)),
            scope.spawn(|| {
                pool.transaction(RetryPolicy::never(), |tx| tx.execute(INSERT, ()).map(drop))
            }),
        ] {
            let error = write.join().unwrap().unwrap_err();
            assert_eq!(
                (error.kind(), error.outcome()),
                (ErrorKind::Busy, Outcome::NotDone),
                "{error}"
            );
            assert!(
                error.message().contains("begins with: CREATE TABLE u"),
                "{error}"
            );
        }
        let id = running()
            .into_iter()
            .find(|it| format!("{it:?}").contains("RECURSIVE"))
            .unwrap()
            .id;
        patient
            .cluster()
            .end_statement_at(leader.address(), id)
            .unwrap();
        assert_eq!(migrated.join().unwrap().unwrap(), 1);
    });
    assert_eq!(
        pool.query_one::<i64>("SELECT sum(n) FROM t", ()).unwrap(),
        2
    );
}
