//! Tests of SQL functions that the host application registers through an extension.

use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

use dq_client::{MemStore, Pool, TxMode};
use dq_server::Extension;
use dq_server::Node;
use rusqlite::auto_extension::init_auto_extension;
use rusqlite::ffi;
use rusqlite::functions::FunctionFlags;

use crate::common::{address, alone_with, execute};

/// Number of calls of `counted()`.
static CALLS: AtomicU64 = AtomicU64::new(0);

unsafe extern "C" fn counted(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _values: *mut *mut ffi::sqlite3_value,
) {
    CALLS.fetch_add(1, Ordering::Relaxed);
    // SAFETY: SQLite calls this with a valid context.
    unsafe { ffi::sqlite3_result_int(context, 1) };
}

/// Adds the function `counted()`, and overrides `glob()` with it.
unsafe extern "C" fn init(db: *mut c_void, _error: *mut *mut c_char, _api: *const c_void) -> c_int {
    // SAFETY: SQLite calls this with a connection; the node uses the same SQLite as this program.
    let add = |name: &std::ffi::CStr, arguments| unsafe {
        ffi::sqlite3_create_function_v2(
            db.cast(),
            name.as_ptr(),
            arguments,
            ffi::SQLITE_UTF8,
            std::ptr::null_mut(),
            Some(counted),
            None,
            None,
            None,
        )
    };
    add(c"counted", 0) | add(c"glob", 2)
}

#[test]
fn function_is_called_once_per_row() {
    let dir = tempfile::tempdir().expect("a directory");
    // SAFETY: `init` is an entry point, and can be called at any time.
    let extension = unsafe { Extension::new(init) };
    let node = Node::builder(dir.path())
        .address(address())
        .extension(extension)
        .start()
        .expect("it starts");
    let store = MemStore::new([node.address()]);
    let pool = Pool::connect(store, "test").expect("the settings are fine");
    pool.execute("CREATE TABLE t (a)", ()).expect("created");
    for rows in [10, 50_000] {
        let numbers = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})"
        );
        CALLS.store(0, Ordering::Relaxed);
        let sql = format!("{numbers} SELECT sum(counted()) FROM n");
        let sum: i64 = pool.query_one(&sql, ()).expect("read");
        assert_eq!((sum, CALLS.swap(0, Ordering::Relaxed)), (rows, rows as u64));
        let sql = format!("{numbers} INSERT INTO t SELECT counted() FROM n");
        pool.execute(&sql, ()).expect("inserted");
        assert_eq!(CALLS.load(Ordering::Relaxed), rows as u64);
    }
    let sql = "SELECT ('a' GLOB 'b') + 2 * ('a' LIKE 'A') + 4 * ('a' LIKE 'b')";
    assert_eq!(pool.query_one::<i64>(sql, ()).expect("read"), 3);
    node.stop().expect("it stops");
}

/// Adds the functions `numberN()` and `latest()`, which return `N`.
unsafe extern "C" fn numbered<const N: i64>(
    db: *mut c_void,
    error: *mut *mut c_char,
    _api: *const c_void,
) -> c_int {
    let add = |db: rusqlite::Connection| {
        let add =
            |name: &str| db.create_scalar_function(name, 0, FunctionFlags::default(), |_| Ok(N));
        add(&format!("number{N}")).and(add("latest"))
    };
    // SAFETY: the arguments come from SQLite.
    unsafe { init_auto_extension(db.cast(), error, add) }
}

#[test]
fn each_extension_is_added_in_order() {
    // SAFETY: they are entry points, and can be called at any time.
    let (first, second) = unsafe { (Extension::new(numbered::<1>), Extension::new(numbered::<2>)) };
    let (node, _dir, pool) = alone_with(|node| node.extension(first).extension(second));
    let reader = node.reader("d").expect("it opens");
    let sql = "SELECT number1() || number2() || latest()";
    assert_eq!(pool.query_one::<String>(sql, ()).expect(sql), "122");
    assert_eq!(reader.query_one::<String>(sql, ()).expect(sql), "122");
}

/// Adds the function `next()`, which has an effect although its result is always the same.
unsafe extern "C" fn effectful(
    db: *mut c_void,
    error: *mut *mut c_char,
    _api: *const c_void,
) -> c_int {
    let add = |db: rusqlite::Connection| {
        db.create_scalar_function("next", 0, FunctionFlags::default(), |_| {
            EFFECTS.fetch_add(1, Ordering::Relaxed);
            Ok(1)
        })
    };
    // SAFETY: the arguments come from SQLite.
    unsafe { init_auto_extension(db.cast(), error, add) }
}

/// Number of calls of `next()`.
static EFFECTS: AtomicU64 = AtomicU64::new(0);

#[test]
fn refresh_repeats_neither_a_function_of_the_application_nor_a_slow_query() {
    // SAFETY: it is an entry point, and can be called at any time.
    let extension = unsafe { Extension::new(effectful) };
    let (node, _dir, pool) =
        alone_with(|node| node.extension(extension).refresh_transactions(true));
    execute(
        &pool,
        "CREATE TABLE t (a); INSERT INTO t VALUES (1); CREATE TABLE other (a)",
    );
    execute(&pool, "CREATE VIEW v AS SELECT 1 FROM t");
    let mut session = pool.get().expect("a connection");
    let mut write_after = |query: &str, change: &str| {
        let mut tx = session.begin(TxMode::Deferred).expect("it begins");
        assert_eq!(tx.query_one::<i64>(query, ()).expect(query), 1);
        execute(&pool, change);
        let written = tx.execute("UPDATE t SET a = 1", ());
        written.err().and_then(|error| error.sqlite_code())
    };
    let (view, insert) = ("SELECT * FROM v", "INSERT INTO other VALUES (1)");
    // From the second time on, the node caches the statement.
    assert_eq!([(); 3].map(|()| write_after(view, insert)), [None; 3]);
    let redefine = "DROP VIEW v; CREATE VIEW v AS SELECT next() FROM t";
    assert_eq!(write_after(view, redefine), Some(517));
    assert_eq!(EFFECTS.load(Ordering::Relaxed), 0);
    assert_eq!(write_after(view, insert), Some(517));
    assert_eq!(write_after("SELECT NEXT() FROM t", insert), Some(517));
    assert_eq!(EFFECTS.load(Ordering::Relaxed), 2);

    // It takes few steps, but 200 million comparisons.
    let slow = "SELECT printf('%.*c', 100000, 'a') NOT LIKE '%' || printf('%.*c', 2000, 'a') || 'b' FROM t";
    assert_eq!(write_after(slow, insert), Some(517));
    // This one is slow only on the head, where it would take minutes within the budget of steps.
    let growing = "SELECT count(*) = 0 FROM other WHERE a > 1 AND printf('%.*c', a, 'a') LIKE '%' || printf('%.*c', a / 10, 'a') || 'b'";
    let grow = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 50000) INSERT INTO other SELECT 5000 FROM c";
    assert_eq!(write_after(growing, grow), Some(517));
    assert_eq!(node.metrics().expect("it runs").counters.refreshes[0], 3);
}
