//! Conversions into values and errors, and telling constraints apart.

use std::io;

use dq_client::{Batch, Constraint, Error, ErrorKind, Migration, Outcome, RetryPolicy, Value};
use dq_server::Node;

use crate::common::execute;

#[test]
fn values_from_rust_types_are_stored_as_those_types_are() {
    let node = Node::temporary().unwrap();
    let values: Vec<Value> = vec![
        7_u8.into(),
        (1_u64 << 62).try_into().unwrap(),
        0.5_f32.into(),
        f64::NAN.into(),
        true.into(),
        "a".into(),
        vec![1_u8].into(),
        Some("b".to_owned()).into(),
        None::<i64>.into(),
    ];
    let sql = format!("SELECT {}", ["quote(?)"; 9].join(" || ' ' || "));
    let quoted: String = node.pool("d").query_one(&sql, values).unwrap();
    assert_eq!(
        quoted,
        "7 4611686018427387904 0.5 NULL 1 'a' X'01' 'b' NULL"
    );
    Value::try_from(u64::MAX).unwrap_err();
}

#[test]
fn violated_constraint_is_named() {
    use Constraint::{Check, ForeignKey, NotNull, Other, PrimaryKey, Trigger, Unique};
    let node = Node::temporary().unwrap();
    let pool = node.pool("d");
    execute(
        &pool,
        "CREATE TABLE u (id INTEGER PRIMARY KEY, mail TEXT UNIQUE, a INT NOT NULL DEFAULT 1, b INT CONSTRAINT small CHECK (b < 9),
                         UNIQUE (a, b)) STRICT;
         CREATE TABLE c (u REFERENCES u ON DELETE RESTRICT);
         CREATE TRIGGER frozen BEFORE DELETE ON c BEGIN SELECT RAISE (ABORT, 'frozen'); END;
         INSERT INTO u VALUES (1, 'm', 1, 1); INSERT INTO c VALUES (1)",
    );
    for (sql, expected) in [
        ("INSERT INTO u (id) VALUES (1)", PrimaryKey("u.id")),
        ("INSERT INTO u (mail) VALUES ('m')", Unique("u.mail")),
        (
            "INSERT OR ROLLBACK INTO u (b) VALUES (1)",
            Unique("u.a, u.b"),
        ),
        ("UPDATE u SET a = NULL", NotNull("u.a")),
        ("UPDATE u SET b = 9", Check("small")),
        ("INSERT INTO c VALUES (2)", ForeignKey),
        ("DELETE FROM u", ForeignKey),
        ("DELETE FROM c", Trigger),
        ("UPDATE u SET a = 'text'", Other),
    ] {
        let mut batch = Batch::new();
        batch.execute(sql, ());
        let migration = Migration {
            name: "1".into(),
            sql: sql.into(),
        };
        for error in [
            pool.execute(sql, ()).unwrap_err(),
            pool.batch(batch).unwrap_err(),
            (pool.transaction(RetryPolicy::never(), |tx| tx.execute(sql, ()))).unwrap_err(),
            pool.migrate(&[migration]).unwrap_err().into(),
        ] {
            assert_eq!(error.constraint(), Some(expected), "{error}");
        }
    }
    assert_eq!(pool.execute("nonsense", ()).unwrap_err().constraint(), None);
}

#[test]
fn own_io_error_ends_a_transaction_without_a_retry() {
    let (node, mut attempts) = (Node::temporary().unwrap(), 0);
    let failed = node.pool("d").transaction(RetryPolicy::default(), |tx| {
        attempts += 1;
        tx.execute("CREATE TABLE t (n)", ())?;
        Err::<(), Error>(io::Error::from(io::ErrorKind::BrokenPipe).into())
    });
    let error = failed.unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome(), attempts),
        (ErrorKind::Io, Outcome::NotDone, 1)
    );
}

#[test]
fn callback_returns_its_own_error() {
    #[derive(Debug, PartialEq)]
    enum Own {
        Enough(i64),
        Database(Option<i32>),
    }
    impl From<Error> for Own {
        fn from(error: Error) -> Own {
            Own::Database(error.sqlite_code())
        }
    }
    let node = Node::temporary().unwrap();
    let reader = node.reader("d").unwrap();
    let first = |sql| reader.try_for_each(sql, (), |row| Err(Own::Enough(row.get(0)?)));
    assert_eq!(first("VALUES (1), (2)"), Err(Own::Enough(1)));
    assert_eq!(first("nonsense"), Err(Own::Database(Some(1))));
    assert_eq!(first("SELECT 1 WHERE 0").unwrap().len(), 1);
}
