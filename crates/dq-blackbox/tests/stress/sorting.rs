//! Large sorts and temporary tables take disk space, not memory, and leave no files.

use dq_blackbox::directory::names;
use dq_blackbox::testutil::{Sql, pool_with, single, within};

/// Memory limit of the node: 64 MiB of temporary files, SQLite's caches, the binary.
const PEAK_KIB: u64 = 200 << 10;

#[test]
fn large_sorts_use_temporary_files_instead_of_memory() {
    let server = single(&[]);
    // These have no effect, or else everything would be in memory.
    let settings = "PRAGMA temp_store = MEMORY; PRAGMA threads = 4; PRAGMA cache_size = -1000000";
    let pool = pool_with(within(600).setup(settings), [&server], "sorts");
    let rows = |count: u64| {
        format!(
            "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {count}) \
             SELECT randomblob(1000) r FROM c"
        )
    };
    let (many, fewer) = (rows(400_000), rows(120_000));
    let sorted = format!("SELECT length(r) FROM ({many} ORDER BY r) LIMIT 1");
    assert_eq!(pool.number(&sorted), 1000);
    let distinct = format!("SELECT count(*) FROM (SELECT DISTINCT r FROM ({fewer}))");
    assert_eq!(pool.number(&distinct), 120_000);
    let grouped = format!("SELECT sum(n) FROM (SELECT count(*) n FROM ({many}) GROUP BY r)");
    assert_eq!(pool.number(&grouped), 400_000);
    let peak = server.memory_kib("VmHWM").expect("it runs");
    println!("peak {} MiB for a sort of 400 MB", peak >> 10);
    assert!(peak < PEAK_KIB, "peak {peak} KiB");
    let mut left = names(&server.data_dir());
    left.retain(|name| name.starts_with("tmp-"));
    assert!(left.is_empty(), "{left:?}");
}
