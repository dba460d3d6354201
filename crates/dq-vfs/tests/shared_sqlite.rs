//! An application that shares this crate's SQLite, as it would through rusqlite, sqlx or diesel. SQLite is configured
//! once per process, so each startup order runs in its own process.

mod common;
#[path = "common/stock.rs"]
mod stock;

use std::ffi::{c_char, c_int};
use std::process::Command;
use std::ptr::null_mut;

use common::{Node, Value};
use dq_vfs::Db;
use libsqlite3_sys as sqlite;
use stock::{Stock, TempDir};

const FIRST: &str = "DQ_TEST_OPENS_FIRST";

unsafe extern "C" fn answer(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: the context is valid during this call.
    unsafe { sqlite::sqlite3_result_int(context, 42) };
}

unsafe extern "C" fn add_functions(
    db: *mut sqlite::sqlite3,
    _error: *mut *mut c_char,
    _api: *const sqlite::sqlite3_api_routines,
) -> c_int {
    for (name, arguments) in [
        (c"random", 0),
        (c"RandomBlob", -1),
        (c"sqrt", 1),
        (c"instr", 2),
        (c"changes", 0),
    ] {
        let (name, utf8) = (name.as_ptr(), sqlite::SQLITE_UTF8);
        // SAFETY: SQLite has passed an open connection.
        unsafe {
            sqlite::sqlite3_create_function_v2(
                db,
                name,
                arguments,
                utf8,
                null_mut(),
                Some(answer),
                None,
                None,
                None,
            )
        };
    }
    sqlite::SQLITE_OK
}

/// Returns the process-wide settings that the application's next connection gets.
fn settings(dir: &TempDir) -> String {
    let own = Stock::open(&dir.path().join("own.db"));
    let pragmas = [
        "mmap_size",
        "hard_heap_limit",
        "soft_heap_limit",
        "temp_store_directory",
    ];
    let pragmas = pragmas.map(|name| own.execute(&format!("PRAGMA {name}")));
    let (mut db, mut lookaside, mut highest) = (null_mut(), 0, 0);
    // SAFETY: the connection is opened and closed here, and the results are valid for a write.
    let (has_mutex, counts_memory) = unsafe {
        sqlite::sqlite3_open(c":memory:".as_ptr(), &mut db);
        sqlite::sqlite3_exec(db, c"SELECT 1".as_ptr(), None, null_mut(), null_mut());
        sqlite::sqlite3_db_status(
            db,
            sqlite::SQLITE_DBSTATUS_LOOKASIDE_USED,
            &mut lookaside,
            &mut highest,
            0,
        );
        let found = (
            !sqlite::sqlite3_db_mutex(db).is_null(),
            sqlite::sqlite3_memory_used() > 0,
        );
        sqlite::sqlite3_close(db);
        found
    };
    let takes_uris = own
        .execute("ATTACH 'file:/missing/file?mode=memory' AS m")
        .is_ok();
    format!(
        "{pragmas:?} {has_mutex} {counts_memory} {} {takes_uris}",
        highest > 0
    )
}

fn use_both(dir: &TempDir) {
    let (mut node, mut db) = Node::with("CREATE TABLE t (a)");
    node.must(
        &mut db,
        "PRAGMA hard_heap_limit = 1000000; PRAGMA soft_heap_limit = 1",
    );
    assert_eq!(
        node.code(&mut db, "PRAGMA temp_store_directory = 'x-wal'"),
        23
    );
    node.must(&mut db, "INSERT INTO t VALUES (zeroblob(3000000))");

    // URIs are enabled here, and a client could use one to reach real files.
    let file = dir.path().join("escaped.db");
    let uri = format!("file:{}?vfs=unix&mode=rwc", file.display());
    assert_eq!(
        node.code(&mut db, &format!("ATTACH '' || '{uri}' AS o")),
        23
    );
    let mut named = Db::open(&node.vfs, uri.as_bytes(), node.head.clone()).unwrap();
    node.must(&mut named, "INSERT INTO t VALUES (1)");
    assert_eq!(
        node.must(&mut named, "SELECT file FROM pragma_database_list"),
        [[Value::Text(uri)]]
    );
    assert!(!file.exists());

    // SAFETY: the function lives as long as the process.
    unsafe { sqlite::sqlite3_auto_extension(Some(add_functions)) };
    let mut db = node.open();
    let calls = "SELECT random(), randomblob(1), sqrt(4), instr('a', 'a')";
    assert_eq!(node.must(&mut db, calls), [[42; 4].map(Value::Integer)]);

    node.must(&mut db, "INSERT INTO t VALUES (1)");
    db.reset_counters().unwrap();
    let counters = node.must(&mut db, "SELECT changes(), total_changes()");
    assert_eq!(counters, [[42, 0].map(Value::Integer)]);
}

#[test]
fn application_settings_survive_either_startup_order() {
    if let Ok(first) = std::env::var(FIRST) {
        let dir = TempDir::new("shared");
        if first != "dq" {
            settings(&dir);
        }
        if first != "alone" {
            use_both(&dir);
        }
        return eprintln!("{}", settings(&dir));
    }
    let [alone, application, dq] = ["alone", "application", "dq"].map(|first| {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.arg("--nocapture").env(FIRST, first).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            output.status.success() && !stderr.is_empty(),
            "{first}: {stderr}"
        );
        stderr
    });
    assert_eq!((&application, &dq), (&alone, &alone));
}
