//! The library runs the SQL that Debian's `libdqlite0` runs.

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{Sql, pool, start};

use crate::{library, library_on_system_sqlite, on_library};

/// The options of Debian's SQLite that the bundled one lacks, or sets to a lower value.
const KNOWN_DIFFERENCES: [&str; 11] = [
    // It needs another parser than the amalgamation's.
    "ENABLE_UPDATE_DELETE_LIMIT",
    // It would change the results of existing queries on dq.
    "LIKE_DOESNT_MATCH_BLOBS",
    // Every freed page would be replicated. The PRAGMA turns it on.
    "SECURE_DELETE",
    // It lets SQL text supply function pointers.
    "ENABLE_FTS3_TOKENIZER",
    // These make no difference to SQL on a node.
    "COMPILER",
    "ENABLE_PREUPDATE_HOOK",
    "ENABLE_SESSION",
    "ENABLE_UNLOCK_NOTIFY",
    "MAX_DEFAULT_PAGE_SIZE",
    "MAX_MMAP_SIZE",
    "OMIT_LOOKASIDE",
];

/// Returns the names and values of a node's compile options.
fn compile_options(options: Options) -> Vec<(String, String)> {
    let server = start(Kind::C, options);
    let rows: Vec<String> = pool([&server], "app").rows("PRAGMA compile_options");
    let pairs = rows
        .iter()
        .map(|row| row.split_once('=').unwrap_or((row, "")));
    pairs
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

#[test]
fn compile_options_cover_those_of_debian() {
    needs!(Kind::C);
    let mut ours = compile_options(on_library(library()));
    // SQLite does not list this default.
    ours.push(("MAX_SCHEMA_RETRY".into(), "50".into()));
    let mut theirs = compile_options(Options::default());
    assert!(theirs.len() > 20, "{theirs:?}");
    let number = |text: &str| match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    };
    theirs.retain(|(name, value)| {
        let covers =
            |own: &str| own == value || name.starts_with("MAX_") && number(own) > number(value);
        !KNOWN_DIFFERENCES.contains(&name.as_str())
            && !ours.iter().any(|own| own.0 == *name && covers(&own.1))
    });
    assert_eq!(theirs, []);
}

#[test]
#[ignore = "needs another build, in the part `release`"]
fn system_sqlite_build_deletes_and_updates_with_a_limit() {
    needs!(Kind::C);
    for options in [Options::default(), on_library(library_on_system_sqlite())] {
        let server = start(Kind::C, options);
        let db = pool([&server], "app");
        db.run("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2), (3)");
        db.run("DELETE FROM t ORDER BY a LIMIT 1");
        db.run("UPDATE t SET a = 9 ORDER BY a DESC LIMIT 1");
        assert_eq!(db.rows::<i64>("SELECT a FROM t"), [2, 9]);
    }
}

#[test]
fn large_request_is_accepted() {
    let server = start(Kind::C, on_library(library()));
    let length =
        pool([&server], "app").query_one::<i64>("SELECT length(?)", (vec![0u8; 70 << 20],));
    assert_eq!(length.expect("accepted"), 70 << 20);
}

#[test]
fn large_result_of_a_write_is_streamed() {
    let server = start(Kind::C, on_library(library()));
    let db = pool([&server], "app");
    db.run("CREATE TABLE t (a)");
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
        INSERT INTO t SELECT i FROM n RETURNING zeroblob(100000)";
    assert_eq!(
        db.query(insert, (), |_| Ok(())).expect("it runs").len(),
        3000
    );
    assert_eq!(db.number("SELECT count(*) FROM t"), 3000);
    let peak = server.memory_kib("VmHWM").expect("it runs") >> 10;
    assert!(peak < 200, "{peak} MiB");
}
