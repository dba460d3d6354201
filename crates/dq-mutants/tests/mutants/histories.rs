//! Mutants caught by the VFS's model tests: connections that miss a change in a database's history, and watched queries
//! that miss a change to their pages.

#[path = "../../../dq-vfs/tests/common/mod.rs"]
mod common;
#[path = "../../../dq-vfs/tests/common/histories.rs"]
mod model;
#[path = "../../../dq-vfs/tests/common/noted.rs"]
mod queries;
#[path = "../../../dq-vfs/tests/common/stock.rs"]
mod stock;

use std::panic::catch_unwind;

use crate::{cases, is_found};

cases! {
    schema_of_discarded_commit_kept: KeepVoidSchema => |mutant| is_found(mutant, 10, differs);
    schema_of_deleted_database_kept: KeepDeletedSchema => |mutant| is_found(mutant, 10, differs);
    schema_kept_across_snapshot: KeepOldSchema => |mutant| is_found(mutant, 10, differs);
    read_set_misses_virtual_table_cache: NoteKnownVersion => |mutant| is_found(mutant, 3, misses);
}

fn differs(seed: u64) -> Option<String> {
    let outcome = catch_unwind(|| model::run(seed, 1_000));
    outcome
        .err()
        .map(|_| "other rows or errors than SQLite's".to_owned())
}

fn misses(seed: u64) -> Option<String> {
    let outcome = catch_unwind(|| queries::run(seed, 600));
    outcome.err().map(|_| "old rows".to_owned())
}
