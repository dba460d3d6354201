//! A driver's `ROLLBACK` after dq has failed its transaction.

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use dq_blackbox::proxy::Proxy;
use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN};
use dq_wire::Response;
use dq_wire::pages::message_type;
use libsqlite3_sys as sqlite;
use rusqlite::Connection;

use crate::cluster::{code, number, run, script};
use crate::proxy::{Fault, Resuming, behind_proxy, start_with};

/// An application's trace callback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trace {
    None,
    Legacy,
    AllEvents,
}

impl Trace {
    /// Makes the connection count its events.
    fn install(self, db: &Connection) -> &'static AtomicUsize {
        type Legacy = unsafe extern "C" fn(*mut c_void, *const c_char);
        unsafe extern "C" {
            fn sqlite3_trace(
                db: *mut sqlite::sqlite3,
                call: Legacy,
                with: *mut c_void,
            ) -> *mut c_void;
        }
        unsafe extern "C" fn legacy(count: *mut c_void, _: *const c_char) {
            // SAFETY: this is the context from below.
            unsafe { &*count.cast::<AtomicUsize>() }.fetch_add(1, SeqCst);
        }
        unsafe extern "C" fn event(
            _: c_uint,
            count: *mut c_void,
            _: *mut c_void,
            _: *mut c_void,
        ) -> c_int {
            // SAFETY: as above.
            unsafe { legacy(count, std::ptr::null()) };
            0
        }
        let count: &AtomicUsize = Box::leak(Box::default());
        let context = count.as_ptr().cast();
        // SAFETY: the connection is open, and the context is never freed.
        unsafe {
            if self == Trace::Legacy {
                sqlite3_trace(db.handle(), legacy, context);
            } else if self == Trace::AllEvents {
                sqlite::sqlite3_trace_v2(db.handle(), 15, Some(event), context);
            }
        }
        count
    }
}

const TRACES: [Trace; 3] = [Trace::None, Trace::Legacy, Trace::AllEvents];

#[test]
fn failed_vacuum_leaves_the_trace_callback_alone() {
    let (next_fault, cluster) = behind_proxy(Resuming::Fails);
    run(&cluster.open(1, "d"), "CREATE TABLE t AS SELECT 1 AS n");
    for trace in TRACES {
        for (fault, expected) in [
            (Fault::Refusal, NOT_DONE),
            (Fault::LostRequest, OUTCOME_UNKNOWN),
        ] {
            let db = cluster.open(1, "d");
            let events = trace.install(&db);
            *next_fault.lock().unwrap() = Some(fault);
            assert_eq!(code(db.execute_batch("; /* tidy */ vacuum main")), expected);
            events.store(0, SeqCst);
            assert_eq!(number(&db, "SELECT n FROM t"), 1);
            assert_eq!(events.load(SeqCst) > 0, trace != Trace::None, "{trace:?}");
            assert_eq!(code(script(&db, "ROLLBACK")), 1);
        }
    }
}

#[test]
fn rollback_succeeds_after_a_statement_that_restores_the_trace_mask() {
    let is_full = Arc::new(AtomicBool::new(false));
    let refuses = Arc::clone(&is_full);
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| {
            if request.header.kind != message_type::LOCK || !refuses.load(SeqCst) {
                return link.send(&request.to_bytes());
            }
            let (code, message, mut bytes) = (13, b"the disk is full", Vec::new());
            Response::Failure { code, message }.encode(&mut bytes);
            (&link.client).write_all(&bytes)
        })?;
        link.forward_bytes(|_| {})
    });
    let cluster = start_with(&proxy, 1, 2);
    run(
        &cluster.open(1, "d"),
        "CREATE TABLE t AS SELECT 1 AS n; CREATE INDEX i ON t (n)",
    );
    is_full.store(true, SeqCst);
    for trace in TRACES {
        for optimize in [
            "PRAGMA optimize(0x10002)",
            "SELECT * FROM pragma_optimize(0x10002)",
        ] {
            let db = cluster.open(1, "d");
            trace.install(&db);
            run(&db, "BEGIN; SELECT * FROM t WHERE n = 1");
            assert_eq!(code(script(&db, optimize)), 13, "{optimize}");
            assert!(db.is_autocommit(), "SQLite has rolled back");
            assert_eq!(number(&db, "SELECT n FROM t"), 1);
            assert_eq!(code(script(&db, "ROLLBACK")), 0, "{optimize}, {trace:?}");
            assert_eq!(code(script(&db, "ROLLBACK")), 1);
        }
    }
}

#[test]
fn rollback_succeeds_once_after_a_failed_commit() {
    let (next_fault, cluster) = behind_proxy(Resuming::Fails);
    let db = cluster.open(1, "d");
    run(&db, "CREATE TABLE t (n)");
    for (fault, expected) in [
        (Fault::Refusal, NOT_DONE),
        (Fault::LostRequest, OUTCOME_UNKNOWN),
    ] {
        // A change of the schema also expires the driver's cached statements.
        for change in ["INSERT INTO t VALUES (1)", "CREATE TABLE u (n)"] {
            let fail = || {
                *next_fault.lock().unwrap() = Some(fault);
                let sql = format!("BEGIN; SAVEPOINT s; {change}; COMMIT");
                assert_eq!(code(script(&db, &sql)), expected);
            };
            for sql in ["ROLLBACK", "/* to */ rollback Transaction;"] {
                let mut rollback = db.prepare(sql).unwrap();
                fail();
                run(&db, "ROLLBACK TO s; INSERT INTO t VALUES (2)");
                assert_eq!(code(script(&db, "COMMIT")), 1);
                assert_eq!(number(&db, "SELECT count(*) FROM t"), 0);
                assert_eq!(code(rollback.execute(())), 0, "{change}: {sql}");
                assert!(db.is_autocommit());
                assert_eq!(code(rollback.execute(())), 1);
            }

            // A driver that has noticed sends none.
            fail();
            run(&db, "BEGIN; COMMIT");
            assert_eq!(code(script(&db, "ROLLBACK")), 1);
        }
    }
}
