//! Logging to stderr and to the application's callback.
//!
//! `LIBDQLITE_TRACE` selects the level: 1 for everything, 2 for info, 3 for warnings, 4 or 5 for errors, and 0 for
//! nothing. `LIBRAFT_TRACE` does the same for Raft's messages. Lines are formatted as in C dqlite.
//! `LIBCOWSQL_TRACE` is cowsql's name for the first variable.
//!
//! Without them, warnings and errors are printed unless there is a callback. The error that stops a node is always
//! printed, because the application runs on and has no other way to notice.

use std::ffi::{CString, c_char, c_int, c_void};
use std::io::{ErrorKind, Write};
use std::sync::{OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_server::internals::FATAL_TARGET;
use log::{Level, LevelFilter, Log, Metadata, Record};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};

const VARIABLE: &str = "LIBDQLITE_TRACE";

const COWSQL_VARIABLE: &str = "LIBCOWSQL_TRACE";

const RAFT_VARIABLE: &str = "LIBRAFT_TRACE";

/// A C log callback. Its arguments are the user data, the level (1 debug, 2 info, 3 warning, 4 error), the log target
/// and the message.
pub(crate) type LogFn = unsafe extern "C" fn(
    arg: *mut c_void,
    level: c_int,
    target: *const c_char,
    message: *const c_char,
);

/// The logger, which forwards records to stderr and to the application's callback.
struct Sink {
    /// The levels that the environment has set for stderr: one for Raft's records and one for all others.
    raft: OnceLock<LevelFilter>,
    rest: OnceLock<LevelFilter>,
    function: RwLock<Option<Callback>>,
}

/// The application's log callback.
#[derive(Clone, Copy)]
struct Callback {
    call: LogFn,
    arg: *mut c_void,
    level: LevelFilter,
}

// SAFETY: the header says that the function is called from any thread with this argument.
unsafe impl Send for Callback {}
// SAFETY: as above; it is only read.
unsafe impl Sync for Callback {}

static SINK: Sink = Sink {
    raft: OnceLock::new(),
    rest: OnceLock::new(),
    function: RwLock::new(None),
};

/// Starts logging to stderr. This is called whenever a node is created, started or recovered. The first call that finds
/// a variable set wins.
pub(crate) fn begin() {
    for (name, level) in [
        (VARIABLE, &SINK.rest),
        (COWSQL_VARIABLE, &SINK.rest),
        (RAFT_VARIABLE, &SINK.raft),
    ] {
        if let Some(value) = std::env::var_os(name) {
            level.get_or_init(|| level_of(value.to_str()));
        }
    }
    install();
}

/// Sends records at or above `level` to a callback, or removes the callback. Returns false if the level is invalid. On
/// return, no call to the previous callback is in flight.
pub(crate) fn set_function(call: Option<LogFn>, arg: *mut c_void, level: c_int) -> bool {
    let level = match (call, level) {
        (None, _) => LevelFilter::Off,
        (_, 1) => LevelFilter::Trace,
        (_, 2) => LevelFilter::Info,
        (_, 3) => LevelFilter::Warn,
        (_, 4) => LevelFilter::Error,
        _ => return false,
    };
    let function = call.map(|call| Callback { call, arg, level });
    *SINK
        .function
        .write()
        .unwrap_or_else(PoisonError::into_inner) = function;
    install();
    true
}

/// Installs the sink as the process's logger, with the most detailed level that any output needs.
fn install() {
    // This fails if the sink is already installed. The library has its own copy of the `log` crate, so there can be no
    // other logger.
    let _ = log::set_logger(&SINK);
    // Holding the lock keeps a concurrent call from storing the level of an earlier callback.
    let function = SINK.function();
    let wanted = [
        SINK.raft.get().copied(),
        SINK.rest.get().copied(),
        function.map(|f| f.level),
    ];
    log::set_max_level(
        wanted
            .into_iter()
            .flatten()
            .fold(LevelFilter::Warn, Ord::max),
    );
}

/// Returns the level for a variable's value. Invalid values mean everything, as in C dqlite.
fn level_of(value: Option<&str>) -> LevelFilter {
    match value {
        Some("0") => LevelFilter::Off,
        Some("2") => LevelFilter::Info,
        Some("3") => LevelFilter::Warn,
        Some("4" | "5") => LevelFilter::Error,
        _ => LevelFilter::Trace,
    }
}

impl Sink {
    fn function(&self) -> RwLockReadGuard<'_, Option<Callback>> {
        // The value is replaced in a single step, so a poisoned lock is harmless.
        self.function.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether this record goes to stderr.
    fn is_printed(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        let is_raft = target.starts_with("dq_raft") || target.starts_with("raft");
        match self.raft.get().filter(|_| is_raft).or(self.rest.get()) {
            _ if target == FATAL_TARGET => true,
            Some(level) => metadata.level() <= *level,
            None => metadata.level() <= Level::Warn && self.function().is_none(),
        }
    }
}

impl Log for Sink {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // mio logs every iteration of the event loop.
        !metadata.target().starts_with("mio")
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        if self.is_printed(record.metadata()) {
            print(record);
        }
        let function = self.function();
        if let Some(function) = *function
            && record.level() <= function.level
        {
            invoke_callback(function, record);
        }
    }

    fn flush(&self) {}
}

/// Passes a record to the application's callback.
fn invoke_callback(function: Callback, record: &Record<'_>) {
    let level = match record.level() {
        Level::Error => 4,
        Level::Warn => 3,
        Level::Info => 2,
        Level::Debug | Level::Trace => 1,
    };
    let text = |text: String| {
        // A NUL would truncate the C string.
        CString::new(text.replace('\0', "\u{fffd}")).unwrap_or_default()
    };
    let target = text(record.target().to_owned());
    let message = text(record.args().to_string());
    // SAFETY: the application allows the callback to be called with this argument until it is replaced, and replacing
    // it waits for the lock held here. The strings outlive the call.
    unsafe { (function.call)(function.arg, level, target.as_ptr(), message.as_ptr()) };
}

fn print(record: &Record<'_>) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let line = format!(
        "LIBDQLITE[{}] {}.{:09} {} {:<5} {} {}:{} {}\n",
        std::process::id(),
        utc(now.as_secs()),
        now.subsec_nanos(),
        nix::unistd::gettid(),
        record.level(),
        record.target(),
        record.file().unwrap_or("?"),
        record.line().unwrap_or(0),
        record.args(),
    );
    // A failure to log cannot be reported.
    let _ = write_to_stderr(&line);
}

/// Writes to stderr without harming an application that has closed it, or whose reader has gone.
fn write_to_stderr(line: &str) -> nix::Result<()> {
    let mut stderr = std::io::stderr();
    // A closed stderr's number may now belong to one of the node's files or sockets, which are all close-on-exec.
    if fcntl(&stderr, FcntlArg::F_GETFD)? & libc::FD_CLOEXEC != 0 {
        return Ok(());
    }
    let sigpipe = SigSet::from(Signal::SIGPIPE);
    let mask = sigpipe.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    if stderr
        .write_all(line.as_bytes())
        .is_err_and(|error| error.kind() == ErrorKind::BrokenPipe)
    {
        let no_wait = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: the set and the timeout outlive the call, and the pointer for the signal's details may be null.
        unsafe { libc::sigtimedwait(sigpipe.as_ref(), std::ptr::null_mut(), &no_wait) };
    }
    mask.thread_set_mask()
}

/// Formats seconds since the Unix epoch as a UTC date and time.
fn utc(seconds: u64) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
    // C dqlite's lines have no time zone.
    time.to_string().replace('Z', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_variable_maps_to_levels() {
        assert_eq!(level_of(Some("0")), LevelFilter::Off);
        assert_eq!(level_of(Some("1")), LevelFilter::Trace);
        assert_eq!(level_of(Some("3")), LevelFilter::Warn);
        assert_eq!(level_of(Some("5")), LevelFilter::Error);
        assert_eq!(level_of(None), LevelFilter::Trace);
    }

    #[test]
    fn utc_formats_calendar_dates() {
        assert_eq!(utc(0), "1970-01-01T00:00:00");
        assert_eq!(utc(951_782_399), "2000-02-28T23:59:59");
        assert_eq!(utc(951_782_400), "2000-02-29T00:00:00");
        assert_eq!(utc(951_868_800), "2000-03-01T00:00:00");
        assert_eq!(utc(1_700_000_000), "2023-11-14T22:13:20");
        assert_eq!(utc(4_102_444_800), "2100-01-01T00:00:00");
    }
}
