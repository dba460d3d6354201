use dq_server::Database;
use dq_server::dq_client::{MigrateError, migrations};

/// Returns the number of migrations that this call applied.
async fn migrate(db: &Database) -> Result<usize, MigrateError> {
    db.migrate(&migrations!("tests/readme/migrations": "0001_account", "0002_payment")).await
}
