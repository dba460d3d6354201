//! Applications on third-party clients that keep writing, and report what each call was told.
//!
//! The programs are `go/writers` and `python/writers.py` in `compat-tests`. Their arguments are the client, the addresses,
//! the database, the milliseconds between two calls, and a [`Style`] for each writer. They print a line for each call:
//!
//! ```text
//! WRITER CALL ok ROWID
//! WRITER CALL error CODE MESSAGE
//! ```
//!
//! When their input ends, they finish the calls in flight and exit.

use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::program::Run;
use crate::testutil::{TIMEOUT, build_go_client, wait_for};

/// The table that the writers expect. It has no constraint that would hide a repeated write.
pub const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, writer INTEGER, call INTEGER)";

/// How a writer makes its calls. Python prepares and returns nothing, and SQLAlchemy has only `Transaction`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Statement,
    Prepared,
    /// A query that inserts a row, and returns its id.
    Returning,
    Transaction,
    /// A transaction that is begun and ended in SQL, and pauses between its rows. In Go, its pool does not know of it.
    Scripted,
    /// A statement whose deadline is shorter than a failover.
    Hasty,
    /// Takes the write lock, reads the last id on another connection, pauses, and inserts a row. It reports the id that the
    /// row must have got if nobody else has written meanwhile.
    Locked,
}

impl Style {
    /// Returns the number of rows that a call inserts.
    pub fn rows(self) -> usize {
        match self {
            Style::Transaction | Style::Scripted => 2,
            _ => 1,
        }
    }
}

/// A call that has returned.
#[derive(Debug, Clone)]
pub struct Call {
    pub writer: usize,
    pub number: usize,
    pub ended: Instant,
    /// The id of its last row, or the error's code and message. The code is 0 if the client gave none.
    pub result: Result<i64, (i32, String)>,
}

impl Call {
    fn parse(line: &str) -> Option<Call> {
        let mut words = line.splitn(5, ' ');
        let mut next = || words.next();
        Some(Call {
            writer: next()?.parse().ok()?,
            number: next()?.parse().ok()?,
            ended: Instant::now(),
            result: match next()? {
                "ok" => Ok(next()?.parse().ok()?),
                _ => Err((next()?.parse().ok()?, next()?.to_owned())),
            },
        })
    }
}

/// A client, and the program that writes with it.
#[derive(Debug, Clone)]
pub struct Client {
    pub name: &'static str,
    program: PathBuf,
    script: Option<PathBuf>,
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat-tests")
}

impl Client {
    /// Builds the Go program in `dir`, and returns go-dqlite 1 and 3.
    ///
    /// # Errors
    /// The build fails.
    pub fn in_go(dir: &Path) -> io::Result<[Client; 2]> {
        let program = build_go_client("writers", &dir.canonicalize()?)?;
        Ok(["go-dqlite-1", "go-dqlite-3"].map(|name| Client {
            name,
            program: program.clone(),
            script: None,
        }))
    }

    /// Returns dqlite-client and SQLAlchemy, on an interpreter that has them.
    pub fn in_python(python: &Path) -> [Client; 2] {
        ["dqlite-client", "sqlalchemy"].map(|name| Client {
            name,
            program: python.to_owned(),
            script: Some(sources().join("python/writers.py")),
        })
    }

    /// Returns the command for [`Writers::start`].
    pub fn command(&self, servers: &[String], database: &str, pause: Duration) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.script);
        command.args([self.name, &servers.join(","), database]);
        command.arg(pause.as_millis().to_string());
        command
    }
}

/// A process with writers, which is killed when this is dropped.
#[derive(Debug)]
pub struct Writers {
    pub styles: Vec<Style>,
    child: Child,
    calls: Arc<Mutex<Vec<Call>>>,
    reader: Option<JoinHandle<()>>,
}

impl Writers {
    /// Starts a writer for each style.
    ///
    /// # Panics
    /// If the program cannot be started.
    pub fn start(mut command: Command, styles: &[Style]) -> Writers {
        let names = styles.iter().map(|it| format!("{it:?}").to_lowercase());
        let command = command.args(names).stdin(Stdio::piped());
        let mut child = command.stdout(Stdio::piped()).starts();
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let calls = Arc::new(Mutex::new(Vec::new()));
        let reported = Arc::clone(&calls);
        let reader = thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let call = Call::parse(&line).unwrap_or_else(|| panic!("not a call: {line}"));
                lock(&reported).push(call);
            }
        });
        Writers {
            styles: styles.to_vec(),
            child,
            calls,
            reader: Some(reader),
        }
    }

    /// Returns the calls so far, in the order in which they ended.
    pub fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        lock(&self.calls)
    }

    /// Returns whether each writer has had two successes since `moment`. The first may have been under way then.
    pub fn have_written_since(&self, moment: Instant) -> bool {
        let mut counts = vec![0; self.styles.len()];
        let calls = self.calls();
        for call in calls.iter().rev().take_while(|call| call.ended > moment) {
            counts[call.writer] += usize::from(call.result.is_ok());
        }
        counts.iter().all(|&count| count >= 2)
    }

    /// Lets the calls in flight finish, and returns all calls.
    ///
    /// # Panics
    /// If the program fails, or does not end.
    pub fn finish(&mut self) -> Vec<Call> {
        drop(self.child.stdin.take());
        let reader = self.reader.take().expect("it has not finished before");
        wait_for(TIMEOUT, "the writers end", || reader.is_finished());
        reader.join().expect("each line is a call");
        let status = self.child.wait().expect("it is our child");
        assert!(status.success(), "the writers ended with {status}");
        self.calls().clone()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        // Nothing else can be done if even SIGKILL fails.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lock(calls: &Mutex<Vec<Call>>) -> MutexGuard<'_, Vec<Call>> {
    // The list is only appended to, so it is consistent at any time.
    calls.lock().unwrap_or_else(PoisonError::into_inner)
}
