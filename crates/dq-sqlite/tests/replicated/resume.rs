//! Transactions that lose their connection or their leader.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use dq_blackbox::proxy::Proxy;
use dq_client::internals::pages::{PageClient, PageSession};
use dq_client::{Config, MemStore};
use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN};
use dq_wire::PAGE_SIZE;
use dq_wire::pages::message_type;
use rusqlite::Connection;

use crate::cluster::{Cluster, GROUP_COMMIT, TIMEOUT, assert_intact, code, number, reason, run};
use crate::failures::{SETUP, TRANSACTIONS, content};
use crate::proxy::{Fault, Resuming, behind_proxy, start_with};

/// Puts table `a` on page 2, and `b` on page 3.
const TABLES: &str = "CREATE TABLE a (n); CREATE TABLE b (n); INSERT INTO a VALUES (0)";

fn client(cluster: &Cluster, node: usize) -> PageClient {
    PageClient::new(Config::new(), MemStore::new([cluster.node(node).address()]))
}

fn operator(cluster: &Cluster) -> dq_client::Cluster<'static> {
    dq_client::Cluster::new(Config::new(), MemStore::new([cluster.node(0).address()]))
}

/// Returns a page and those that come with it, or the error code.
fn read(session: &mut PageSession, first: u32) -> Result<Vec<(u32, [u8; PAGE_SIZE])>, i32> {
    let mut pages = Vec::new();
    let result = session.read(first, 8, &mut |number, page| pages.push((number, *page)));
    result.map(|()| pages).map_err(|error| error.code)
}

#[test]
fn interrupted_commit_takes_effect_once() {
    interrupt_commits("");
}

#[test]
fn interrupted_commit_takes_effect_once_with_group_commit() {
    interrupt_commits(GROUP_COMMIT);
}

fn interrupt_commits(parameters: &str) {
    let (next_fault, cluster) = behind_proxy(Resuming::Works);
    let commits = || cluster.node(0).metrics().unwrap().counters.transactions;
    for (name, transaction) in TRANSACTIONS {
        for fault in [
            Fault::Refusal,
            Fault::LostResponse,
            Fault::LostRequest,
            Fault::HalfOpen,
        ] {
            let case = format!("{name}_{fault:?}").replace(' ', "_");
            let (db, oracle) = (
                cluster.open_with(1, &case, parameters),
                Connection::open_in_memory().unwrap(),
            );
            run(&db, SETUP);
            run(&oracle, SETUP);
            let before = commits();
            *next_fault.lock().unwrap() = Some(fault);
            for db in [&db, &oracle] {
                assert_eq!(code(transaction(db)), 0, "{case}: {}", reason(db));
                run(db, "INSERT INTO other VALUES (1)");
            }
            assert_eq!(*next_fault.lock().unwrap(), None, "{case}");
            assert_eq!(commits(), before + 2, "{case}");
            assert!(content(&db) == content(&oracle), "{case}");
            assert_intact(&db);
        }
    }
}

/// A network that a request cuts. What it swallows never arrives, as if TCP never got round to retransmitting.
struct Cut {
    /// The type of the request that will cut it.
    at: Option<u8>,
    began: Instant,
    /// The open connections on which the writer's requests are stuck.
    stuck: usize,
}

impl Cut {
    /// The cut lasts for 2 s. A client that was too slow to notice it gets another one after 4 s, and after 16 s.
    fn swallows(&mut self, kind: u8) -> bool {
        if self.at.take_if(|at| *at == kind).is_some() {
            self.began = Instant::now();
            return true;
        }
        let seconds = self.began.elapsed().as_secs();
        self.stuck > 0 && matches!(seconds, 0..2 | 4..8 | 16..32)
    }
}

#[test]
fn request_that_stays_stuck_after_a_cut_resumes_on_a_new_connection() {
    for size in [1, 2] {
        let cut = Arc::new(Mutex::new(Cut {
            at: None,
            began: Instant::now(),
            stuck: 0,
        }));
        let network = Arc::clone(&cut);
        let proxy = Proxy::start(move |link| {
            link.for_each_request(|request| {
                let (mut cut, kind) = (network.lock().unwrap(), request.header.kind);
                if !cut.swallows(kind) {
                    return link.send(&request.to_bytes());
                }
                let stuck = usize::from(matches!(kind, message_type::LOCK | message_type::COMMIT));
                cut.stuck += stuck;
                drop(cut);
                let closed = io::copy(&mut &link.client, &mut io::sink());
                network.lock().unwrap().stuck -= stuck;
                closed.and(Err(io::ErrorKind::ConnectionAborted.into()))
            })?;
            link.forward_bytes(|_| {})
        });
        let cluster = start_with(&proxy, 1, size);
        let db = cluster.open(0, "d");
        run(&db, TABLES);
        let mut writer = client(&cluster, 0).writer("d");
        writer.set_timeout(TIMEOUT);

        cut.lock().unwrap().at = Some(message_type::LOCK);
        let base = writer.lock_and_pin(None, TIMEOUT).unwrap().unwrap().version;
        let (_, page) = read(&mut writer, 2).unwrap()[0];
        let missed = cut.lock().unwrap().at.replace(message_type::COMMIT);
        writer.commit(base, base.page_count, &[(3, &page)]).unwrap();
        assert_eq!((missed, cut.lock().unwrap().at), (None, None));
        assert_eq!(number(&db, "SELECT count(*) FROM b"), 1);
    }
}

#[test]
fn outcome_stays_unknown_if_the_leader_has_forgotten_it() {
    let (next_fault, cluster) = behind_proxy(Resuming::Fails);
    let db = cluster.open(1, "d");
    run(&db, TABLES);
    for fault in [Fault::LostResponse, Fault::LostRequest] {
        *next_fault.lock().unwrap() = Some(fault);
        assert_eq!(
            code(db.execute_batch("UPDATE a SET n = n + 1")),
            OUTCOME_UNKNOWN
        );
        assert_eq!(number(&db, "SELECT n FROM a"), 1);
        // The lock is free again.
        run(&cluster.open(0, "d"), "INSERT INTO b VALUES (1)");
    }
}

#[test]
fn holder_resumes_on_the_next_leader_unless_cancelled_or_overtaken() {
    let cluster = Cluster::start(3, |node| node);
    let holders = [
        ("kept", ""),
        ("cancelled", "operator"),
        ("overtaken", "another writer"),
    ];
    let holders = holders.map(|(name, why)| {
        run(&cluster.open(0, name), TABLES);
        let mut writer = client(&cluster, 0).writer(name);
        let base = writer.lock_and_pin(None, TIMEOUT).unwrap().unwrap().version;
        let (_, page) = read(&mut writer, 2).unwrap()[0];
        (name, why, writer, base, page)
    });
    let (operator, leader) = (operator(&cluster), cluster.node(0).address());
    let listed = operator.statements_at(leader).unwrap().unwrap();
    let cancelled = listed.iter().find(|it| it.database == "cancelled").unwrap();
    operator.end_statement_at(leader, cancelled.id).unwrap();
    operator.transfer(Some(2)).unwrap();
    run(&cluster.open(1, "overtaken"), "UPDATE a SET n = 5");

    for (name, why, mut writer, base, page) in holders {
        if name == "kept" {
            assert!(read(&mut writer, 2).unwrap()[0] == (2, page));
        }
        // This copies the row of `a` to `b`.
        match writer.commit(base, base.page_count, &[(3, &page)]) {
            Ok(_) => assert_eq!(name, "kept"),
            Err(error) => assert!(
                error.code == NOT_DONE && error.message.contains(why),
                "{name}: {error:?}"
            ),
        }
        let rows = number(&cluster.open(2, name), "SELECT count(*) FROM b");
        assert_eq!(rows, i64::from(name == "kept"));
    }
}

#[test]
fn read_moves_to_another_node_and_never_sees_newer_pages() {
    let cluster = Cluster::start(3, |node| node);
    let pool = cluster.node(0).pool("d");
    pool.execute(TABLES, ()).unwrap();
    let mut reader = client(&cluster, 2).reader("d");
    reader.pin(None).unwrap();
    let before = read(&mut reader, 2).unwrap();
    pool.execute("INSERT INTO b VALUES (zeroblob(9000))", ())
        .unwrap();
    cluster.stop(2);
    assert_eq!(read(&mut reader, 3).err(), Some(NOT_DONE));
    assert!(read(&mut reader, 2).unwrap() == before[..1]);
}

#[test]
fn cancelled_read_does_not_resume() {
    let cluster = Cluster::start(1, |node| node);
    let mut reader = client(&cluster, 0).reader("d");
    reader.pin(None).unwrap();
    let (operator, node) = (operator(&cluster), cluster.node(0).address());
    let listed = operator.statements_at(node).unwrap().unwrap();
    operator.end_statement_at(node, listed[0].id).unwrap();
    assert_eq!(read(&mut reader, 1).err(), Some(10));
    reader.pin(None).unwrap();
    read(&mut reader, 1).unwrap();
}

#[test]
fn backfill_does_not_abort_its_own_cursor() {
    let cluster = Cluster::start(2, |node| node.old_pages_memory(1 << 20));
    for (node, parameters) in [(0, ""), (1, ""), (1, GROUP_COMMIT)] {
        let db = cluster.open_with(node, &format!("d{node}-{}", parameters.len()), parameters);
        run(
            &db,
            "PRAGMA cache_size = 10; CREATE TABLE t (n, data);
             WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < 1000)
             INSERT INTO t SELECT 2, zeroblob(3900) FROM c",
        );
        let mut cursor = db
            .prepare("SELECT rowid FROM t WHERE rowid % 20 = 0")
            .unwrap();
        for last in cursor.query_map((), |row| row.get::<_, i64>(0)).unwrap() {
            let sql = "UPDATE t SET n = n + 1 WHERE rowid BETWEEN ?1 - 19 AND ?1";
            db.execute(sql, [last.unwrap()]).unwrap();
        }
        assert_eq!(number(&db, "SELECT sum(n) FROM t"), 3000);
    }
}

#[test]
fn commit_moves_the_pin_and_is_counted() {
    let cluster = Cluster::start(1, |node| node);
    cluster.node(0).pool("d").execute(TABLES, ()).unwrap();
    let mut writer = client(&cluster, 0).writer("d");
    let base = writer.pin(None).unwrap().version;
    let (_, page) = read(&mut writer, 2).unwrap()[0];
    writer.upgrade(base).unwrap();
    let version = writer.commit_and_pin(base, 3, &[(3, &page)]).unwrap();
    assert_eq!(writer.pinned(), Some(version));
    assert!(read(&mut writer, 3).unwrap() == [(3, page)]);

    let metrics = cluster.node(0).metrics().unwrap().to_string();
    for line in [
        r#"dq_requests_total{type="page_read"} 2"#,
        r#"dq_requests_total{type="page_lock"} 1"#,
        r#"dq_request_seconds_count{type="page_pin"} 1"#,
        r#"dq_request_seconds_count{type="page_commit"} 1"#,
    ] {
        assert!(metrics.lines().any(|it| it == line), "{line} in {metrics}");
    }
}
