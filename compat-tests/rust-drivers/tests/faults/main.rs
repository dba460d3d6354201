//! Runs dq-sqlite's fault scenarios with each driver. `scripts/rust-drivers` builds this, also with other versions.

#[path = "../../../../crates/dq-sqlite/tests/drivers/suite/mod.rs"]
mod suite;
mod with_diesel;
mod with_sea_orm;
mod with_sqlx;

mod with_sqlx_0_8 {
    use sqlx_0_8 as sqlx;
    include!("with_sqlx.rs");
}

use std::sync::LazyLock;

use tokio::runtime::Runtime;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

fn block_on<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.block_on(future)
}

fn extended_code(error: &rusqlite::ffi::Error) -> i32 {
    error.extended_code
}
