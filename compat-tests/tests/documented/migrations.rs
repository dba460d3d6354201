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
    // The second shows that the migration does drop the table, and that the manual's warning is needed.
    let careless = recipe.replace("foreign_keys = OFF", "foreign_keys = ON");
    for (database, recipe, rows) in [("careful", recipe, 3), ("careless", &careless, 0)] {
        let mut python = or_return!(testutil::python("alembic"));
        let project = tempfile::tempdir().expect("a directory");
        let url = format!("dqlite://{}/{database}", proxy.address());
        python.arg(repository().join("compat-tests/python/migrate.py"));
        python.args([&url, recipe]).current_dir(&project).succeeds();
        let pool = testutil::pool([&server], database);
        assert_eq!(pool.number("SELECT count(*) FROM note"), rows, "{database}");
    }
}
