//! Listing and deleting databases, and the rule for their names.

use dq_client::Outcome;
use dq_server::{Node, TemporaryCluster};

#[tokio::test]
async fn databases_are_listed_and_deleted_from_any_node() {
    let cluster = TemporaryCluster::start().unwrap();
    let leader = cluster.leader().unwrap();
    let node = cluster.node((leader + 1) % 3).unwrap();
    let names = async || {
        Vec::from_iter((node.databases_async().await.unwrap().into_iter()).map(|it| it.name))
    };
    for name in ["b", "a", ".dq-leases"] {
        node.pool(name).execute("CREATE TABLE t (n)", ()).unwrap();
    }
    let db = node.database("a").unwrap();
    node.database("never written").unwrap();
    assert_eq!(names().await, ["a", "b"]);

    cluster.kill(leader).unwrap();
    assert_eq!(names().await, ["a", "b"]);
    for name in ["a", "a", "never written"] {
        node.delete_database_async(name).await.unwrap();
    }
    assert_eq!(names().await, ["b"]);
    let tables = db
        .read()
        .query::<String>("SELECT name FROM sqlite_schema", ());
    assert_eq!(tables.await.unwrap(), [""; 0]);
    db.execute("CREATE TABLE t (n)", ()).await.unwrap();
    assert_eq!(names().await, ["a", "b"]);
    assert!(
        node.delete_database(".dq-leases")
            .unwrap_err()
            .message()
            .contains("dq's own")
    );
}

#[cfg(target_os = "linux")]
#[test]
fn leader_that_is_cut_off_lists_nothing() {
    let cluster = TemporaryCluster::start().unwrap();
    let old = cluster.leader().unwrap();
    cluster.cut_off(old).unwrap();
    let other = cluster.node((old + 1) % 3).unwrap();
    other.pool("new").execute("CREATE TABLE t (n)", ()).unwrap();
    let stale = cluster.node(old).unwrap().databases();
    assert_eq!(stale.unwrap_err().kind(), dq_client::ErrorKind::NoLeader);
}

#[test]
fn deletion_behind_a_busy_transaction_is_not_done_and_names_it() {
    let node = Node::temporary().unwrap();
    let mut holder = node.pool("d").get().unwrap();
    holder
        .execute("BEGIN IMMEDIATE; CREATE TABLE t (n)", ())
        .unwrap();
    let error = std::thread::scope(|scope| {
        let deletion = scope.spawn(|| node.delete_database("d"));
        while !deletion.is_finished() {
            holder.execute("INSERT INTO t VALUES (1)", ()).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        deletion.join().unwrap().unwrap_err()
    });
    assert_eq!(
        (error.sqlite_code(), error.outcome()),
        (Some(5), Outcome::NotDone)
    );
    assert!(error.message().contains("transaction"), "{error}");
}

#[test]
fn bad_name_gets_the_rule() {
    let node = Node::temporary().unwrap();
    for name in ["street-journal", "street-wal", ":memory:", ""] {
        for error in [
            node.database(name).unwrap_err(),
            node.pool(name)
                .execute("CREATE TABLE t (n)", ())
                .unwrap_err(),
            node.delete_database(name).unwrap_err(),
        ] {
            assert!(
                error.message().contains("or end in -wal or -journal"),
                "{error}"
            );
            assert_eq!(
                (error.sqlite_code(), error.outcome()),
                (Some(14), Outcome::NotDone)
            );
        }
    }
}
