//! Writers whose own node receives nothing from the leader.

use std::sync::{Arc, RwLock};

use dq_blackbox::proxy::Proxy;

use crate::cluster::{GROUP_COMMIT, assert_intact, number, run};
use crate::proxy::start_with;

#[test]
fn writer_does_not_wait_for_its_node() {
    let gate = Arc::new(RwLock::new(()));
    let entry = gate.clone();
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| link.send(&request.to_bytes()))?;
        link.forward_bytes(|_| drop(entry.read()))
    });
    let cluster = start_with(&proxy, 3, 3);
    for (name, parameters) in [("alone", ""), ("grouped", GROUP_COMMIT)] {
        let (healthy, lagging) = (
            cluster.open(0, name),
            cluster.open_with(2, name, parameters),
        );
        run(
            &healthy,
            "CREATE TABLE t (data); CREATE TABLE counter AS SELECT 0 AS n",
        );
        assert_eq!(number(&lagging, "SELECT n FROM counter"), 0);

        let local = cluster.open_with(2, name, "&dq_reads=local");
        assert_eq!(number(&local, "SELECT n FROM counter"), 0);

        let closed = gate.write().unwrap();
        let applied = || cluster.node(2).status().unwrap().applied_index;
        let (before, mut total) = (applied(), 0);
        // Returns how many requests for pages the lagging writer needs after another has added so many.
        let mut reads_after = |pages: i64| {
            total += pages * 4000;
            run(
                &healthy,
                &format!("INSERT INTO t VALUES (randomblob({pages} * 4000))"),
            );
            let reads = cluster.requests("page_read");
            run(&lagging, "BEGIN IMMEDIATE; UPDATE counter SET n = n + 1");
            assert_eq!(number(&lagging, "SELECT sum(length(data)) FROM t"), total);
            run(&lagging, "COMMIT");
            cluster.requests("page_read") - reads
        };
        assert_eq!(
            [1, 100, 100, 500].map(&mut reads_after),
            [0; 4],
            "the grant has them"
        );
        assert!(
            (1..15).contains(&reads_after(600)),
            "they are fetched in runs"
        );
        assert_eq!(reads_after(1), 0, "the process keeps what its node lacks");
        assert!(
            (1..20).contains(&reads_after(1500)),
            "only those that it reads"
        );
        assert_eq!(applied(), before);
        assert_eq!(
            number(&local, "SELECT n FROM counter"),
            0,
            "local reads go on"
        );
        drop(closed);

        assert_eq!(number(&lagging, "SELECT n FROM counter"), 7);
        let closed = gate.write().unwrap();
        assert_eq!(reads_after(1), 0, "it builds on its node's version again");
        drop(closed);
        assert_intact(&lagging);
    }
}
