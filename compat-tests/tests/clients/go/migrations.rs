//! Rebuilding a table keeps the rows of other tables.

use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::Sql;
use dq_blackbox::{assert_contains, needs};
use dq_wire::codes::wire::CONSTRAINT_FOREIGNKEY;

use super::{on_each_route, on_library};

const BOOKS: &str = "CREATE TABLE `authors` (`id` integer,`fax` text,PRIMARY KEY (`id`));
    CREATE TABLE books (author REFERENCES authors ON DELETE CASCADE);
    INSERT INTO authors VALUES (1, 'none'); INSERT INTO books VALUES (1), (1), (1)";

const COUNT: &str = "SELECT count(*) FROM books";

#[test]
fn gorm_drops_a_column_and_keeps_the_children() {
    needs!(Kind::Dq, "go");
    on_each_route(|go, db| {
        db.run(BOOKS);
        go.ok("drop-column", "fax");
        assert_eq!(
            db.number("SELECT count(*) FROM pragma_table_info('authors')"),
            1
        );
        assert_eq!(db.number(COUNT), 3);
        // Foreign keys are on again.
        go.ok("exec", "DELETE FROM authors");
        assert_eq!(db.number(COUNT), 0);
    });
}

#[test]
fn drop_that_would_leave_orphans_fails() {
    needs!(Kind::Dq, "go");
    on_each_route(|go, db| {
        db.run(BOOKS);
        let message = go.fails(CONSTRAINT_FOREIGNKEY, "exec", "DROP TABLE authors", &[]);
        assert_contains!(message, "rows of books", "DELETE FROM authors");
        go.ok("begin", "");
        go.ok("exec", "DROP TABLE authors");
        go.fails(CONSTRAINT_FOREIGNKEY, "commit", "", &[]);
        assert_eq!(
            go.ok("first", "SELECT count(*) FROM books JOIN authors"),
            "3"
        );
    });
}

#[test]
fn drop_cascades_in_the_library() {
    needs!("go");
    on_library(|go, db| {
        db.run(BOOKS);
        go.ok("exec", "DROP TABLE authors");
        assert_eq!(db.number(COUNT), 0);
    });
}
