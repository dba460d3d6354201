//! Large sorts and temporary tables take disk space, not memory, and leave no files.

use std::time::Duration;

use compat_tests::directory::names;
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server};
use dq_client::{Config, MemStore};

/// Memory limit of the node: 64 MiB of temporary files, SQLite's caches, the program.
const PEAK_KIB: u64 = 200 << 10;

#[test]
fn large_sorts_use_temporary_files_instead_of_memory() {
    needs!(Kind::Ours);
    let server = Server::start(Kind::Ours, Options::default()).expect("started");
    server.wait_leader(server.address()).expect("it leads");
    let pool = Config::new()
        .request_timeout(Some(Duration::from_secs(120)))
        .connect(MemStore::new([server.address()]), "sorts")
        .expect("the settings are fine");
    let rows = |count: u64| {
        format!(
            "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {count}) \
             SELECT randomblob(1000) r FROM c"
        )
    };
    // These have no effect, or else everything would be in memory.
    for setting in [
        "temp_store = MEMORY",
        "threads = 4",
        "cache_size = -1000000",
    ] {
        let ignored = pool.query(&format!("PRAGMA {setting}"), (), |row| row.get::<i64>(0));
        assert!(ignored.expect(setting).is_empty());
    }
    for (sql, expected) in [
        (
            format!(
                "SELECT length(r) FROM ({} ORDER BY r) LIMIT 1",
                rows(400_000)
            ),
            1000,
        ),
        (
            format!(
                "SELECT count(*) FROM (SELECT DISTINCT r FROM ({}))",
                rows(120_000)
            ),
            120_000,
        ),
        (
            format!(
                "SELECT sum(n) FROM (SELECT count(*) n FROM ({}) GROUP BY r)",
                rows(400_000)
            ),
            400_000,
        ),
    ] {
        let found = pool.query(&sql, (), |row| row.get::<i64>(0));
        assert_eq!(found.expect("sorted"), [expected]);
    }
    let peak = server.memory_kib("VmHWM").expect("it runs");
    println!("peak {} MiB for a sort of 400 MB", peak >> 10);
    assert!(peak < PEAK_KIB, "peak {peak} KiB");
    let mut left = names(&server.data_dir());
    left.retain(|name| name.starts_with("tmp-"));
    assert!(left.is_empty(), "{left:?}");
}
