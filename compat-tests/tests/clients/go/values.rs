//! Parameters and results mean what they say.

use dq_blackbox::go_caller::Arg::{Integer, Text};
use dq_blackbox::go_caller::{CLIENTS, Caller};
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{assert_contains, needs};
use dq_client::Pool;
use dq_wire::codes::wire::{MISMATCH, RANGE};

use super::{caller, on_each_route, on_library};

const USERS: &str = "CREATE TABLE user (id INTEGER PRIMARY KEY, name); INSERT INTO user VALUES (1, 'first'), (2, 'second')";

const NAMES: &str = "SELECT name FROM user ORDER BY id";

#[test]
fn nul_in_a_text_replaces_no_parameter() {
    needs!(Kind::Dq, "go");
    let test = |go: &mut Caller, db: &Pool| {
        db.run(USERS);
        let update = "UPDATE user SET name = ? WHERE id = ?";
        let script = format!("DELETE FROM user WHERE id = 1; {update}");
        let query = "SELECT id FROM user WHERE name = ? AND id = ?";
        for text in [
            "first\0\0\0\x01\0\0\0\0\0\0",
            "ann\0b",
            "ann\0 and a longer tail",
            "1234567\0",
        ] {
            for (method, sql) in [
                ("exec", update),
                ("prepared", update),
                ("exec", &script),
                ("first", query),
            ] {
                let message = go.fails(MISMATCH, method, sql, &[Text(text), Integer(2)]);
                assert_contains!(message, "NUL", "blob");
            }
        }
        // The WHERE clause would be lost, wherever in its word the NUL is.
        for spaces in 0..8 {
            let sql = format!("DELETE FROM user{}\0\nWHERE id = 12345", " ".repeat(spaces));
            for method in ["exec", "prepared"] {
                go.fails(MISMATCH, method, &sql, &[]);
            }
        }
        assert_eq!(db.rows::<String>(NAMES), ["first", "second"]);
    };
    on_each_route(test);
    on_library(test);
}

#[test]
fn random_tuples_without_a_nul_are_accepted() {
    needs!(Kind::Dq, "go");
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    on_each_route(|go, _| {
        let answer = go.call("random-tuples", "", &[Integer(seed.cast_signed())]);
        assert_eq!(answer.as_deref(), Ok("<nil>"), "seed {seed}");
    });
}

const SWAPPED: &str = "UPDATE user SET name = $2 WHERE id = $1";

#[test]
fn misnumbered_and_missing_parameters_are_refused() {
    needs!(Kind::Dq, "go");
    on_each_route(|go, db| {
        db.run(USERS);
        for method in ["exec", "prepared", "first"] {
            let message = go.fails(RANGE, method, SWAPPED, &[Integer(1), Integer(2)]);
            assert_contains!(message, "write ?2");
        }
        // `database/sql` counts the values of a prepared statement itself.
        for method in ["exec", "first"] {
            let message = go.fails(RANGE, method, "UPDATE user SET name = ?", &[]);
            assert_contains!(message, "1 parameter in the SQL, 0 given");
        }
        for second in [SWAPPED, "UPDATE user SET name = ? WHERE id IN (?, ?)"] {
            let script = format!("PRAGMA foreign_keys = OFF; DELETE FROM user; {second}");
            go.fails(RANGE, "exec", &script, &[Integer(1), Integer(2)]);
        }
        assert_eq!(go.ok("first", "PRAGMA foreign_keys"), "1");
        assert_eq!(db.rows::<String>(NAMES), ["first", "second"]);

        for sql in [
            "UPDATE user SET name = $1 WHERE id = $2 AND name <> $1",
            "UPDATE user SET name = name || ?1 WHERE ?2 = id AND '$2 $1' <> ''",
        ] {
            let answer = go.call("exec", sql, &[Text("a"), Integer(2)]);
            assert_eq!(answer.as_deref(), Ok("1"), "{sql}");
        }
        let script = "DELETE FROM user WHERE id = $1; UPDATE user SET name = name || $2";
        assert!(go.call("exec", script, &[Integer(1), Text("b")]).is_ok());
        assert_eq!(db.rows::<String>(NAMES), ["aab"]);
    });
}

#[test]
fn library_binds_parameters_as_c_dqlite() {
    needs!("go");
    on_library(|go, db| {
        db.run(USERS);
        assert!(go.call("exec", SWAPPED, &[Text("a"), Integer(2)]).is_ok());
        assert_eq!(db.rows::<String>(NAMES), ["first", "a"]);
        assert_eq!(go.ok("first", "SELECT ?"), "<nil>");
    });
}

#[test]
fn null_in_a_boolean_column_is_null_by_default() {
    needs!(Kind::Dq, "go");
    let read = |go: &mut Caller| {
        go.ok(
            "exec",
            "CREATE TABLE t (b BOOLEAN); INSERT INTO t VALUES (NULL)",
        );
        go.ok("first", "SELECT b FROM t")
    };
    on_each_route(|go, _| assert_eq!(read(go), "<nil>"));
    on_library(|go, _| assert_eq!(read(go), "<nil>"));
    for (option, value) in [
        ("--null-in-typed-columns", "<nil>"),
        ("--null-in-typed-columns=false", "false"),
    ] {
        let node = testutil::single(&[option]);
        assert_eq!(read(&mut caller(CLIENTS[0], [&node])), value, "{option}");
    }
}
