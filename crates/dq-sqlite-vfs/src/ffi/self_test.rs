//! Checks that a copy of SQLite commits in the way that the VFS expects.
//!
//! The VFS depends on the order of SQLite's calls, which is not a stable interface. An application may load
//! it into a SQLite that is newer than any it was tested with, so it tries that copy first.

use dq_os::lock;

use super::abi::{self, Api, Db, Statement, Text};
use super::stepping::is_stepping;
use super::vfs::{Base, Vfs};
use crate::names::Names;
use crate::source::convert;
use crate::{CommitPages, Error, PAGE_SIZE, Pinned, Provider, Source, VersionId, codes};
use std::cell::Cell;
use std::ffi::{CStr, CString, c_int, c_uint, c_void};
use std::fmt;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

const INJECTED: &str = "a failure that the self-test injected";

/// Spills pages, rewrites them in place, and reuses frames after a rollback to a savepoint.
const TRANSACTION: &CStr = c"
    PRAGMA synchronous = OFF; PRAGMA cache_size = 1;
    BEGIN;
    CREATE TABLE t(n, padding);
    INSERT INTO t VALUES (1, zeroblob(3000)), (2, zeroblob(3000)), (3, zeroblob(3000));
    INSERT INTO t SELECT * FROM t; INSERT INTO t SELECT * FROM t;
    UPDATE t SET n = n + 10;
    SAVEPOINT s; INSERT INTO t SELECT * FROM t; ROLLBACK TO s;
    UPDATE t SET n = n + 100;
    COMMIT";
const SUM: &CStr = c"SELECT sum(n) FROM t";

/// The step at which SQLite did not behave as expected.
#[derive(Debug)]
enum SelfTestError {
    /// Opening a database failed with this code.
    Open(c_int),
    /// A commit in a reset could not be told from one in a step.
    Stepping,
    /// A script's last value, or its error code, was not the expected one.
    Mismatch {
        sql: &'static CStr,
        actual: Result<String, c_int>,
        expected: Result<&'static str, c_int>,
    },
}

impl fmt::Display for SelfTestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SelfTestError::Open(code) => write!(f, "opening a database failed with code {code}"),
            SelfTestError::Stepping => write!(f, "it traces nested statements in another way"),
            SelfTestError::Mismatch {
                sql,
                actual,
                expected,
            } => {
                write!(f, "{sql:?} gave {actual:?} instead of {expected:?}")
            }
        }
    }
}

pub(super) fn run(mut api: Api) -> Result<(), Error> {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let name = format!(
        "dq-self-test-{:p}-{}",
        &RUNS,
        RUNS.fetch_add(1, Ordering::Relaxed)
    );
    let name = CString::new(name).unwrap_or_default();
    let memory = Memory::default();
    api.is_quiet = true;
    let vfs = Vfs::register(
        api,
        Base::default_of(&api)?,
        name,
        Names::Bare,
        Arc::new(memory.clone()),
    )?;
    let result = check(vfs, &memory);
    // SAFETY: the VFS is registered under this name, and its connections are closed.
    unsafe { (api.vfs_unregister)((api.vfs_find)(vfs.name.as_ptr())) };
    memory.state().pages = Vec::new();
    result.map_err(|reason| {
        Error::new(
            codes::ERROR,
            format!("dq does not work with this version of SQLite: {reason}"),
        )
    })
}

fn check(vfs: &Vfs, memory: &Memory) -> Result<(), SelfTestError> {
    let (writer, reader) = (Session::open(vfs)?, Session::open(vfs)?);
    writer.expect(TRANSACTION, Ok(""))?;
    reader.expect(SUM, Ok("1344"))?;
    memory.state().fails = true;
    writer.expect(c"DELETE FROM t", Err(crate::OUTCOME_UNKNOWN))?;
    // The safety net would have added to the message.
    writer.expect(c"PRAGMA dq_error", Ok(INJECTED))?;
    writer.expect(SUM, Ok("1344"))?;
    memory.state().fails = false;
    writer.expect(c"UPDATE t SET n = 1", Ok(""))?;
    reader.expect(SUM, Ok("12"))?;
    reader.check_stepping()
}

struct Session<'a> {
    api: &'a Api,
    db: Db,
}

impl<'a> Session<'a> {
    fn open(vfs: &'a Vfs) -> Result<Session<'a>, SelfTestError> {
        let mut session = Session {
            api: &vfs.api,
            db: ptr::null_mut(),
        };
        let flags = abi::OPEN_READWRITE | abi::OPEN_PRIVATECACHE;
        // SAFETY: the strings are terminated, and the session closes the connection.
        match unsafe {
            (vfs.api.open_v2)(c"test".as_ptr(), &mut session.db, flags, vfs.name.as_ptr())
        } {
            codes::OK => Ok(session),
            code => Err(SelfTestError::Open(code)),
        }
    }

    /// Asks [`is_stepping`] from within a step, and outside.
    fn check_stepping(&self) -> Result<(), SelfTestError> {
        type Probe<'s> = (&'s Session<'s>, Cell<bool>);
        unsafe extern "C" fn ask(_: c_uint, probe: *const c_void, _: Statement, _: Text) -> c_int {
            // SAFETY: the context is the probe below, whose connection is open.
            unsafe {
                let (session, found) = &*probe.cast::<Probe<'_>>();
                found.set(is_stepping(session.api, session.db));
            }
            0
        }
        let Some(set_trace) = self.api.trace_v2 else {
            return Ok(());
        };
        let probe: Probe<'_> = (self, Cell::new(false));
        // SAFETY: the connection is open, and `is_stepping` removes the callback before the probe ends.
        let (ran, outside) = unsafe {
            set_trace(
                self.db,
                abi::TRACE_STMT,
                Some(ask),
                (&raw const probe).cast(),
            );
            (
                self.expect(c"SELECT 2", Ok("2")),
                is_stepping(self.api, self.db),
            )
        };
        ran?;
        (probe.1.get() && !outside)
            .then_some(())
            .ok_or(SelfTestError::Stepping)
    }

    /// Runs a script, and compares its last value or its error code.
    fn expect(
        &self,
        sql: &'static CStr,
        expected: Result<&'static str, c_int>,
    ) -> Result<(), SelfTestError> {
        unsafe extern "C" fn row(
            value: *mut c_void,
            _: c_int,
            row: *const Text,
            _: *const Text,
        ) -> c_int {
            // SAFETY: `value` is the string below, and a row has at least one column.
            unsafe {
                if !row.is_null() && !(*row).is_null() {
                    *value.cast::<String>() = CStr::from_ptr(*row).to_string_lossy().into_owned();
                }
            }
            codes::OK
        }
        let mut value = String::new();
        // SAFETY: the connection is open, and `value` outlives the call.
        let actual = unsafe {
            match (self.api.exec)(
                self.db,
                sql.as_ptr(),
                Some(row),
                (&raw mut value).cast(),
                ptr::null_mut(),
            ) {
                codes::OK => Ok(value.as_str()),
                _ => Err((self.api.extended_errcode)(self.db)),
            }
        };
        if actual == expected {
            return Ok(());
        }
        Err(SelfTestError::Mismatch {
            sql,
            actual: actual.map(str::to_owned),
            expected,
        })
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        // SAFETY: the connection is open or null, and has no statements.
        unsafe { (self.api.close)(self.db) };
    }
}

/// A database for transactions that never overlap.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<Mutex<State>>);

#[derive(Default)]
pub(crate) struct State {
    pub(crate) pages: Vec<[u8; PAGE_SIZE]>,
    pub(crate) fails: bool,
    commits: u64,
}

impl Memory {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn version(&self) -> VersionId {
        VersionId {
            fingerprint: self.commits,
            page_count: self.pages.len() as u32,
        }
    }
}

impl Provider for Memory {
    fn open(&self, _: &str, _: crate::Parameters) -> Result<Box<dyn Source>, Error> {
        Ok(Box::new(self.clone()))
    }
}

impl Source for Memory {
    fn pin(&mut self) -> Result<Pinned, Error> {
        Ok(Pinned {
            version: self.state().version(),
            is_descendant: true,
        })
    }

    fn lock(&mut self, _: Duration) -> Result<Option<Pinned>, Error> {
        self.pin().map(Some)
    }

    fn upgrade(&mut self, _: VersionId) -> Result<(), Error> {
        Ok(())
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        *page = self.state().pages[number as usize - 1];
        Ok(())
    }

    fn commit(
        &mut self,
        _: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let mut state = self.state();
        if state.fails {
            return Err(Error::new(crate::OUTCOME_UNKNOWN, INJECTED));
        }
        state.pages.resize(page_count as usize, [0xff; PAGE_SIZE]);
        for (number, page) in (pages.load(0..pages.count(), &mut Vec::new())).map_err(convert)? {
            state.pages[number as usize - 1] = *page;
        }
        state.commits += 1;
        Ok(state.version())
    }

    fn unlock(&mut self) {}

    fn release(&mut self) {}
}
