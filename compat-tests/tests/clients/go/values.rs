//! Parameters and results mean what they say.

use dq_blackbox::go_caller::Arg::{Integer, Text};
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::Sql;
use dq_blackbox::{assert_contains, needs};
use dq_wire::codes::wire::MISMATCH;

use super::on_each_route;

const USERS: &str = "CREATE TABLE user (id INTEGER PRIMARY KEY, name); INSERT INTO user VALUES (1, 'first'), (2, 'second')";

const NAMES: &str = "SELECT name FROM user ORDER BY id";

#[test]
fn nul_in_a_text_replaces_no_parameter() {
    needs!(Kind::Dq, "go");
    on_each_route(|go, db| {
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
    });
}

#[test]
fn random_tuples_without_a_nul_are_accepted() {
    needs!(Kind::Dq, "go");
    let seed = dq_blackbox::testutil::setting("DQ_SEED").unwrap_or(1);
    on_each_route(|go, _| {
        let answer = go.call("random-tuples", "", &[Integer(seed.cast_signed())]);
        assert_eq!(answer.as_deref(), Ok("<nil>"), "seed {seed}");
    });
}
