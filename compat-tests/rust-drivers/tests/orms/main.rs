//! sqlx and diesel on three nodes in this process, each with its own migrations, pool and default settings.
//!
//! Both implement the same small bank, and run the same scenarios.

#[path = "../../../../crates/dq-sqlite/tests/common/cluster.rs"]
mod cluster;

mod backups;
mod bank;
mod documented;
mod example;
mod migrators;
mod paused_clock;
mod scenarios;
mod waiting;
mod with_diesel;
mod with_sqlx;

macro_rules! scenarios {
    ($($module:ident: $bank:ty),*) => {$(
        mod $module {
            #[test]
            fn migrations_apply_once() {
                crate::scenarios::migrations::<$bank>();
            }

            #[test]
            fn transactions_are_atomic() {
                crate::scenarios::transactions::<$bank>();
            }

            #[test]
            fn pool_recovers_from_a_failed_commit() {
                crate::scenarios::failed_commit::<$bank>();
            }

            #[test]
            fn concurrent_writers_survive_leader_changes() {
                crate::scenarios::concurrent_writers::<$bank>();
            }
        }
    )*};
}

scenarios! {
    sqlx_defaults: crate::with_sqlx::Sqlx<false>,
    sqlx_group_commit: crate::with_sqlx::Sqlx<true>,
    diesel_defaults: crate::with_diesel::Diesel<false>,
    diesel_tuned: crate::with_diesel::Diesel<true>
}
