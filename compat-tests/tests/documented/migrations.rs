//! The recipe for Alembic in docs/CLIENTS.md.

#![cfg(target_os = "linux")]

use dq_blackbox::program::Run;
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{needs, or_return};

use crate::pages::{CLIENTS, program, repository, section};

#[test]
fn the_recipe_for_alembic_keeps_the_rows_of_other_tables() {
    needs!(Kind::Dq);
    let server = testutil::single(&[]);
    let proxy = testutil::proxy([&server]);
    let recipe = program(section(CLIENTS, "Migrations"), "python");
    for (database, route) in [("direct", &server), ("proxied", &proxy)] {
        let mut python = or_return!(testutil::python("alembic"));
        let project = tempfile::tempdir().expect("a directory");
        let url = format!("dqlite://{}/{database}", route.address());
        python.arg(repository().join("compat-tests/python/migrate.py"));
        python.args([&url, recipe]).current_dir(&project).succeeds();
        let pool = testutil::pool([&server], database);
        assert_eq!(pool.number("SELECT count(*) FROM note"), 3, "{database}");
    }
}
