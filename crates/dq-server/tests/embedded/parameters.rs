//! A `$N` gets the Nth value or that of its name, or the call is refused.

use dq_blackbox::assert_contains;
use dq_blackbox::testutil::TIMEOUT;
use dq_client::{Batch, Error, ErrorKind, Named, Outcome};

use crate::common;

const DIFFERENCE: &str = "SELECT $2 - $1";
const BY_NAME: Named<'_> = Named(&[("$1", &1), ("2", &3)]);

#[track_caller]
fn assert_refused(error: Option<Error>) {
    let error = error.expect("it is refused");
    assert_eq!(
        (error.kind(), error.outcome()),
        (ErrorKind::Type, Outcome::NotDone)
    );
    assert_contains!(error.message(), "write ?");
}

#[test]
fn misnumbered_parameter_changes_no_row() {
    let (node, _dir, pool) = common::alone();
    common::execute(
        &pool,
        "CREATE TABLE t (id, n); INSERT INTO t VALUES (1, 50), (3, 50)",
    );
    let update = "UPDATE t SET n = $2 WHERE id = $1";
    assert_refused(pool.execute(update, (1, 3)).err());
    let mut session = pool.get().unwrap();
    assert_refused(session.prepare(update).unwrap().execute((1, 3)).err());
    // A batch analyses its SQL only once.
    let mut batch = Batch::new();
    batch.execute(update, BY_NAME);
    batch.execute(update, (1, 3));
    assert_refused(pool.batch(batch).err());
    assert_eq!(
        pool.query_one::<i64>("SELECT sum(n) FROM t", ()).unwrap(),
        100
    );

    let reader = node.reader("d").unwrap();
    for sql in [DIFFERENCE, "SELECT ? - $1", "SELECT $3 - $1"] {
        assert_refused(reader.query_one::<i64>(sql, (1, 3)).err());
        assert_refused(reader.watch(sql, (1, 3)).err());
    }
    assert_refused(reader.query_one::<i64>("SELECT $10", (1,)).err());
    let in_order = "SELECT $1 - $2 + $1 + length('$9')";
    assert_eq!(reader.query_one::<i64>(in_order, (1, 3)).unwrap(), 1);
    assert_eq!(pool.query_one::<i64>(in_order, (1, 3)).unwrap(), 1);
}

#[test]
fn dollar_numbers_are_bound_by_name_in_any_order() {
    let (node, _dir, pool) = common::alone();
    let (reader, mut session) = (node.reader("d").unwrap(), pool.get().unwrap());
    assert_eq!(pool.query_one::<i64>(DIFFERENCE, BY_NAME).unwrap(), 2);
    assert_eq!(reader.query_one::<i64>(DIFFERENCE, BY_NAME).unwrap(), 2);
    let mut watch = reader.watch(DIFFERENCE, BY_NAME).unwrap();
    assert_eq!(watch.wait::<i64>(TIMEOUT).unwrap(), Some(vec![2]));
    let mut statement = session.prepare(DIFFERENCE).unwrap();
    let mut rows = statement.query(BY_NAME).unwrap();
    assert_eq!(rows.next().unwrap().unwrap().get::<i64>(0).unwrap(), 2);
    let mut batch = Batch::new();
    let step = batch.query_one::<i64>(DIFFERENCE, BY_NAME);
    assert_eq!(pool.batch(batch).unwrap().get(step).unwrap(), 2);
}

#[cfg(feature = "tokio")]
#[tokio::test]
async fn tasks_bind_dollar_numbers_in_the_same_way() {
    let (node, _dir) = common::alone_async().await;
    let db = node.database("d").unwrap();
    assert_refused(db.leader().query_one::<i64>(DIFFERENCE, (1, 3)).await.err());
    assert_refused(db.read().query_one::<i64>(DIFFERENCE, (1, 3)).await.err());
    assert_eq!(
        db.leader()
            .query_one::<i64>(DIFFERENCE, BY_NAME)
            .await
            .unwrap(),
        2
    );
    assert_eq!(
        db.read()
            .query_one::<i64>(DIFFERENCE, BY_NAME)
            .await
            .unwrap(),
        2
    );
}
