//! Logging for `dq-server run`, with a ring buffer of recent events that is dumped after a failure.
//!
//! ```text
//!   log::debug! … log::error! ─┬─▶ lines that RUST_LOG selects, as text or JSON
//!                              └─▶ the last events, of all levels up to debug, in memory
//!                                          └─▶ written too if a thread panics or the node fails
//! ```

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Mutex, OnceLock};
use std::time::SystemTime;

use clap::ValueEnum;
use dq_os::lock;
use log::{Level, LevelFilter, Log, Metadata, Record};
use serde::Serialize;

use crate::json;

/// Number of events kept.
const EVENTS_MAX: usize = 200;

/// Buffered messages are truncated to this many bytes.
const TEXT_MAX: usize = 1000;

/// Only dq's own debug events are buffered, since libraries emit too many.
const OWN: &str = "dq_";

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A line of text for each event.
    Text,
    /// A JSON object for each event, one per line, with the keys "time", "level", "target" and "message".
    Json,
}

static LOGS: OnceLock<Logs> = OnceLock::new();

struct Logs {
    lines: env_logger::Logger,
    format: Format,
    last: Mutex<VecDeque<Event>>,
}

struct Event {
    time: SystemTime,
    level: Level,
    target: String,
    text: String,
}

/// Sets up logging for commands other than `run`: plain text and no ring buffer.
pub(crate) fn start_plain() {
    let lines = builder().build();
    log::set_max_level(lines.filter());
    log::set_boxed_logger(Box::new(StableTargets(lines))).expect("it is the first logger");
}

/// Sets up logging for a node.
pub(crate) fn start(format: Format) {
    let mut builder = builder();
    if format == Format::Json {
        builder.format(|out, record| {
            let event = Event::new(record, usize::MAX);
            writeln!(out, "{}", event.json(false))
        });
    }
    let logs = LOGS.get_or_init(|| Logs {
        lines: builder.build(),
        format,
        last: Mutex::default(),
    });
    let level = logs.lines.filter().max(LevelFilter::Debug);
    if log::set_boxed_logger(Box::new(StableTargets(logs))).is_ok() {
        log::set_max_level(level);
    }
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        match format {
            Format::Text => default(info),
            Format::Json => log::error!("{}", panicked(info)),
        }
        write_last_events();
    }));
}

fn builder() -> env_logger::Builder {
    // fuser warns of every optional request that the mount does not implement.
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("info,fuser=error"))
}

fn panicked(info: &PanicHookInfo<'_>) -> String {
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => format!("{info}\n{backtrace}"),
        _ => info.to_string(),
    }
}

/// Dumps and clears the ring buffer.
pub(crate) fn write_last_events() {
    let Some(logs) = LOGS.get() else { return };
    let events = std::mem::take(&mut *lock(&logs.last));
    let mut text = String::new();
    if logs.format == Format::Text && !events.is_empty() {
        text.push_str("The last events before the failure, at all levels up to debug:\n");
    }
    for event in &events {
        text.push_str(&match logs.format {
            Format::Text => format!("  {event}\n"),
            Format::Json => event.json(true) + "\n",
        });
    }
    // If standard error fails, there is nowhere to report that.
    let _ = io::stderr().write_all(text.as_bytes());
}

impl Log for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.lines.enabled(metadata) || is_kept(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if is_kept(record.metadata()) {
            // Formatting may panic, so do it before taking the lock.
            let event = Event::new(record, TEXT_MAX);
            let mut last = lock(&self.last);
            if last.len() == EVENTS_MAX {
                last.pop_front();
            }
            last.push_back(event);
        }
        self.lines.log(record);
    }

    fn flush(&self) {
        self.lines.flush();
    }
}

/// Logs the events of `dq_backup` as those of `dq_server::backup`, the target that operators have in their filters.
struct StableTargets<L>(L);

impl<L: Log> Log for StableTargets<L> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        let Some(module) = record.target().strip_prefix("dq_backup") else {
            return self.0.log(record);
        };
        let target = format!("dq_server::backup{module}");
        let mut renamed = Record::builder();
        renamed.level(record.level()).target(&target);
        self.0.log(&renamed.args(*record.args()).build());
    }

    fn flush(&self) {
        self.0.flush();
    }
}

fn is_kept(metadata: &Metadata<'_>) -> bool {
    match metadata.level() {
        Level::Error | Level::Warn | Level::Info => true,
        Level::Debug => metadata.target().starts_with(OWN),
        Level::Trace => false,
    }
}

impl Event {
    fn new(record: &Record<'_>, length: usize) -> Event {
        let mut text = record.args().to_string();
        let mut end = length.min(text.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        Event {
            time: SystemTime::now(),
            level: record.level(),
            target: record.target().to_owned(),
            text,
        }
    }

    fn json(&self, before_failure: bool) -> String {
        #[derive(Serialize)]
        struct Line<'e> {
            time: String,
            level: String,
            target: &'e str,
            message: &'e str,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            before_failure: bool,
        }
        json::to_string(&Line {
            time: humantime::format_rfc3339_millis(self.time).to_string(),
            level: self.level.as_str().to_lowercase(),
            target: &self.target,
            message: &self.text,
            before_failure,
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_millis(self.time);
        write!(f, "[{time} {:5} {}] {}", self.level, self.target, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(text: &str, length: usize) -> Event {
        let mut record = Record::builder();
        record.level(Level::Warn).target("dq_server::node");
        let mut event = Event::new(&record.args(format_args!("{text}")).build(), length);
        event.time = SystemTime::UNIX_EPOCH;
        event
    }

    #[test]
    fn json_event_is_one_line() {
        assert_eq!(
            event("a \"b\"\nc", 99).json(false),
            r#"{"time":"1970-01-01T00:00:00.000Z","level":"warn","target":"dq_server::node","message":"a \"b\"\nc"}"#
        );
    }

    #[test]
    fn long_events_are_cut_between_characters() {
        let text = event("üüü", 3).to_string();
        assert_eq!(text, "[1970-01-01T00:00:00.000Z WARN  dq_server::node] ü");
    }
}
