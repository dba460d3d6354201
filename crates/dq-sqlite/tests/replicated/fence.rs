//! The leader's check of the lease that a commit names.

use dq_client::internals::pages::PageClient;
use dq_client::{Config, MemStore};
use dq_wire::catalog::LEASE;
use dq_wire::codes::{IOERR, READONLY};
use dq_wire::lease::{DATABASE, FENCES_MAX, Fence};

use crate::cluster::{Cluster, TIMEOUT};

#[test]
fn commit_is_refused_while_its_lease_has_another_holder() {
    let cluster = Cluster::start(1, |node| node);
    let (db, leases) = (cluster.open(0, "db"), cluster.open(0, DATABASE));
    db.execute_batch("CREATE TABLE t (n)").unwrap();
    let config = Config::new().fence(Some(Fence {
        lease: b"app".into(),
        holder: b"me".into(),
    }));
    let mut writer =
        PageClient::new(config, MemStore::new([cluster.node(0).address()])).writer("db");
    let endless = "CREATE VIEW lease AS WITH r (name, holder) AS (VALUES (1, 1) UNION ALL SELECT * FROM r) SELECT * FROM r";
    let steps = [
        ("", None),
        ("CREATE TABLE lease (name, holder)", None),
        (
            "INSERT INTO lease VALUES ('app', 'me'), ('other', 'you')",
            None,
        ),
        ("UPDATE lease SET holder = 'you'", Some(READONLY)),
        ("", Some(READONLY)),
        ("DROP TABLE lease", None),
        (endless, Some(IOERR)),
    ];
    for (byte, (sql, refusal)) in (1..).zip(steps) {
        let base = writer.lock(TIMEOUT).unwrap().unwrap();
        leases.execute_batch(sql).unwrap();
        let result = writer.commit(base, 2, &[(2, &[byte; dq_wire::PAGE_SIZE])]);
        assert_eq!(result.err().map(|error| error.code), refusal, "{sql}");
        let is_stored = writer.pin(None).unwrap().version != base;
        assert_eq!(is_stored, refusal.is_none(), "{sql}");
    }
}

#[test]
fn leader_checks_as_many_fences_as_a_client_may_have() {
    let cluster = Cluster::start(1, |node| node);
    let (db, leases) = (cluster.open(0, "db"), cluster.open(0, DATABASE));
    db.execute_batch("CREATE TABLE t (n)").unwrap();
    let fill = "WITH n (i) AS (VALUES (0) UNION ALL SELECT i + 1 FROM n LIMIT 1000)
        INSERT INTO lease SELECT i, 'me', 0, 0 FROM n";
    leases.execute_batch(&format!("{LEASE}; {fill}")).unwrap();
    let client = PageClient::new(Config::new(), MemStore::new([cluster.node(0).address()]));
    let add = |number: usize| {
        let (lease, holder) = (number.to_string().into(), b"me".into());
        client.add_fence(Ok(Fence { lease, holder }), ())
    };
    let _all = Vec::from_iter((0..FENCES_MAX).map(|number| add(number).unwrap()));
    assert!(add(FENCES_MAX).is_err());
    let deposition = "UPDATE lease SET holder = 'you' WHERE name = '0'";
    for (byte, sql, refusal) in [(1, "", None), (2, deposition, Some(READONLY))] {
        leases.execute_batch(sql).unwrap();
        let mut writer = client.writer("db");
        let base = writer.lock(TIMEOUT).unwrap().unwrap();
        let result = writer.commit(base, 2, &[(2, &[byte; dq_wire::PAGE_SIZE])]);
        assert_eq!(result.err().map(|error| error.code), refusal);
    }
}
