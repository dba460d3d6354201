//! `dq-server sql`: an SQL shell for a running cluster.
//!
//! ```text
//!   terminal, -c, files, pipes ──lines──▶ splitter ──statements──▶ link ──▶ the leader
//!                                  └─ lines with a dot ─▶ commands ──▲       │ rows
//!                                                          output ◀──────────┘
//! ```

mod arguments;
mod commands;
mod connection;
mod csv_import;
mod failure;
mod interrupt;
mod output;
mod queue;
mod terminal;

use std::convert::Infallible;
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use dq_client::Pool;
use encoding_rs::Encoding;
use nix::sys::signal::Signal;

pub(crate) use self::connection::Link;
pub(crate) use self::interrupt::{Activity, GRACE, SharedInterrupt};
use self::output::plan;
use self::output::plan::Explained;
use self::output::{Mode, Output};
use crate::connect::{LEADER_TIMEOUT, Target};
use crate::sql::classify::{Effect, may_write};
use crate::sql::decode::Text;
use crate::sql::lines::read_line;
use crate::sql::queue::Queue;
use crate::sql::splitter::{BOM, Splitter, Statement};
use crate::sql::{decode, errors, sqlite3_dump};
use crate::temporary;

/// Exit status if a statement failed.
const FAILED: u8 = 1;

/// Exit status if no leader is found at the start.
const UNREACHABLE: u8 = 2;

/// Bytes of output that are written at once, unless a statement ends first.
const OUTPUT_BUFFER: usize = 64 << 10;

/// Maximum nesting of `.read`.
const DEPTH_MAX: u32 = 20;

#[derive(Debug, Args)]
pub(crate) struct Sql {
    #[command(flatten)]
    target: Target,
    /// Name of the database. It is created by its first write.
    #[arg(long, value_name = "NAME")]
    database: String,
    /// SQL to run instead of standard input; can be repeated.
    // SQL may begin with a comment.
    #[arg(
        short,
        long = "command",
        value_name = "SQL",
        conflicts_with = "files",
        allow_hyphen_values = true
    )]
    commands: Vec<String>,
    /// SQL to run, given as arguments as with sqlite3.
    #[arg(value_name = "SQL", conflicts_with_all = ["commands", "files"])]
    sql: Vec<String>,
    /// File to run instead of standard input; can be repeated.
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Output format. Default: table on a terminal, otherwise list.
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Also print column names in the list, csv and tabs modes.
    #[arg(long)]
    headers: bool,
    /// Stop at the first error, even on a terminal. Any other input stops there unless it says `.bail off`.
    #[arg(long)]
    bail: bool,
    /// Encoding of files and standard input, such as windows-1252. Default: UTF-8, or that of a byte order mark.
    #[arg(long, value_name = "NAME", value_parser = decode::encoding)]
    encoding: Option<&'static Encoding>,
}

/// An error of the shell.
#[derive(Debug)]
pub(crate) enum ShellError {
    /// A statement or command failed, and the shell can continue.
    Statement(String),
    /// Output cannot be written.
    Output(io::Error),
}

/// What to do after a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Line,
    End,
}

/// The shell's connection and the user's settings.
struct Shell<'s, W> {
    link: Link,
    /// Connects to another database.
    connect: &'s dyn Fn(&str) -> dq_client::Result<Pool>,
    /// The name of the database.
    database: String,
    /// Set once an error has made the shell check whether the database is empty.
    database_checked: bool,
    output: Output<W>,
    /// The encoding of files, unless it is UTF-8.
    encoding: Option<&'static Encoding>,
    /// Statements waiting to be sent as one batch.
    queue: Queue,
    /// The location of the statement that began the open transaction.
    began_at: String,
    timer: bool,
    /// Whether to print how many rows each statement changes.
    changes: bool,
    /// Whether an error ends the input, if the user has said so. Otherwise it ends a script, or what was entered at once.
    bail: Option<bool>,
    /// Whether the input outside files comes from a terminal.
    reads_terminal: bool,
    /// Whether a transaction was open when the user entered the running `.read`. A failing file leaves that one open.
    has_typed_transaction: bool,
    /// Whether the last error has ended the input only because the user has not said `.bail off`.
    has_stopped_unasked: bool,
    /// Set once a statement has failed.
    failed: bool,
    /// The argument of `.exit`, or 0.
    exit_status: u8,
    /// Set when a failed command ends the input. An interactive shell then returns to its prompt.
    skips_input: bool,
    /// Current nesting of `.read`.
    depth: u32,
}

impl Sql {
    /// Returns whether the SQL comes from standard input.
    fn takes_input(&self) -> bool {
        self.commands.is_empty() && self.sql.is_empty() && self.files.is_empty()
    }

    /// Runs all input. The exit code says whether all of it succeeded.
    pub(crate) fn run(&self) -> ExitCode {
        let on_terminal = io::stdout().is_terminal();
        let reads_terminal = io::stdin().is_terminal() && self.takes_input();
        let interactive = on_terminal && reads_terminal;
        let interrupt = SharedInterrupt::default();
        let shared = interrupt.clone();
        let cancel = move || interrupt::cancel_script(&shared);
        if interactive {
            // Before any other thread starts, so that only one thread receives the signal.
            interrupt::handle_at_prompt(&interrupt);
        } else if let Err(error) = temporary::delete_on_signal_after(cancel) {
            // Without that thread, process 1 of a container would ignore SIGTERM.
            complain("error", &error);
            return ExitCode::from(FAILED);
        }
        let config = match self.target.leader_config() {
            Ok(config) => config.request_timeout(None).pool_size(1),
            Err(error) => {
                complain("error", &error);
                return ExitCode::from(UNREACHABLE);
            }
        };
        let connect = |database: &str| config.clone().connect(self.target.store(), database);
        let connected = {
            let _announced = announce_wait();
            connect(&self.database)
        };
        let pool = match connected {
            Ok(pool) => pool,
            Err(error) => {
                complain("error", &self.target.with_advice(error.into()));
                return ExitCode::from(UNREACHABLE);
            }
        };
        let default = if on_terminal { Mode::Table } else { Mode::List };
        let output = Output::new(
            io::BufWriter::with_capacity(OUTPUT_BUFFER, io::stdout()),
            self.mode.unwrap_or(default),
            self.headers.then_some(true),
        );
        let mut link = Link::new(pool, interrupt);
        link.announces_waits = interactive;
        let mut shell = Shell::new(link, &connect, &self.database, output);
        (shell.encoding, shell.bail) = (self.encoding, self.bail.then_some(true));
        shell.reads_terminal = reads_terminal;
        let done = if interactive {
            terminal::run(&mut shell)
        } else {
            self.run_input(&mut shell).and_then(|()| shell.finish())
        };
        if !interactive && shell.link.is_interrupted() {
            temporary::die_of(Signal::SIGINT);
        }
        match done {
            Ok(()) if shell.exit_status != 0 => ExitCode::from(shell.exit_status),
            Ok(()) if shell.failed && !interactive => ExitCode::from(FAILED),
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                // A reader that closes its pipe, such as `head`, is not an error worth printing.
                if error.kind() != io::ErrorKind::BrokenPipe {
                    complain("error: standard output", &error);
                }
                ExitCode::from(FAILED)
            }
        }
    }

    fn run_input(&self, shell: &mut Shell<'_, impl Write>) -> io::Result<()> {
        for text in self.commands.iter().chain(&self.sql) {
            if shell.run_text("-c", decode::text(text.as_bytes(), None))? == Next::End {
                return Ok(());
            }
        }
        for file in &self.files {
            let done = shell.run_file(file);
            if shell.conclude("error", done)? == Next::End {
                return Ok(());
            }
        }
        if self.takes_input() {
            shell.run_text("stdin", decode::text(io::stdin().lock(), self.encoding))?;
        }
        Ok(())
    }
}

/// Tells the user that there is no leader yet, unless the result is dropped within about a second.
fn announce_wait() -> Sender<Infallible> {
    let (connecting, ended) = bounded(0);
    std::thread::spawn(move || {
        if ended.recv_timeout(Duration::from_millis(950)) == Err(RecvTimeoutError::Timeout) {
            let limit = LEADER_TIMEOUT.as_secs();
            let text =
                format!("no leader yet: waiting up to {limit} s; `dq-server status` says why");
            complain("note", &text);
        }
    });
    connecting
}

impl<'s, W: Write> Shell<'s, W> {
    fn new(
        link: Link,
        connect: &'s dyn Fn(&str) -> dq_client::Result<Pool>,
        database: &str,
        mut output: Output<W>,
    ) -> Shell<'s, W> {
        output.interrupt = link.interrupt.clone();
        Shell {
            link,
            connect,
            database: database.to_owned(),
            database_checked: false,
            output,
            encoding: None,
            queue: Queue::default(),
            began_at: String::new(),
            timer: false,
            changes: false,
            bail: None,
            reads_terminal: false,
            has_typed_transaction: false,
            has_stopped_unasked: false,
            failed: false,
            exit_status: 0,
            skips_input: false,
            depth: 0,
        }
    }

    /// Runs the statements and commands of a file.
    fn run_file(&mut self, path: &Path) -> Result<Next, ShellError> {
        let name = path.display().to_string();
        let failed = |error: io::Error| ShellError::Statement(format!("{name}: {error}"));
        let file = File::open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.is_dir() {
            bail!("{name} is a directory");
        }
        if self.depth == DEPTH_MAX {
            bail!("{name}: .read is nested more than {DEPTH_MAX} deep");
        }
        if self.depth == 0 {
            self.has_typed_transaction = self.link.announces_waits && self.link.is_in_transaction();
        }
        self.depth += 1;
        let done = self.run_text(&name, decode::text(file, self.encoding));
        self.depth -= 1;
        Ok(done?)
    }

    /// Switches to another database of the cluster.
    fn open(&mut self, database: &str) -> Result<(), ShellError> {
        if self.link.is_in_transaction() {
            bail!("a transaction is open: end it with COMMIT or ROLLBACK first");
        }
        self.link.change_to((self.connect)(database)?);
        self.database = database.to_owned();
        self.database_checked = false;
        Ok(())
    }

    /// Runs a script. `name` identifies it in error messages.
    fn run_text(&mut self, name: &str, input: Text<impl Read>) -> io::Result<Next> {
        match self.run_lines(name, input)? {
            Next::Line => self.run_queue(name),
            Next::End => Ok(Next::End),
        }
    }

    fn run_lines(&mut self, name: &str, mut input: Text<impl Read>) -> io::Result<Next> {
        let mut splitter = Splitter::default();
        for number in 1.. {
            // Flush before blocking on input: the program at the other end of a pipe may be waiting for the effect.
            if !input.buffer().contains(&b'\n') && self.run_queue(name)? == Next::End {
                return Ok(Next::End);
            }
            let line = match read_line(&mut input, &splitter) {
                Ok(Some(line)) => line,
                Ok(None) => break,
                Err(error) => {
                    if self.run_queue(name)? == Next::Line {
                        self.conclude(&location(name, number), Err(error.to_string().into()))?;
                    }
                    return Ok(Next::End);
                }
            };
            if self.run_line(&mut splitter, &line, name, number)? == Next::End {
                self.explain_stop(
                    splitter.next().is_some() || !input.buffer().trim_ascii().is_empty(),
                );
                return Ok(Next::End);
            }
        }
        match splitter.rest() {
            Some(statement) => self.run_or_queue(statement, name),
            None => Ok(Next::Line),
        }
    }

    /// Runs one line: a command, or a part of one or more statements.
    fn run_line(
        &mut self,
        splitter: &mut Splitter,
        line: &str,
        name: &str,
        number: usize,
    ) -> io::Result<Next> {
        let start = splitter.is_empty().then(|| line.trim_start_matches(BOM));
        if start.is_some_and(|line| line.starts_with('#')) {
            return Ok(Next::Line);
        }
        if let Some(line) = start.filter(|line| line.starts_with('.')) {
            if self.run_queue(name)? == Next::End {
                return Ok(Next::End);
            }
            let done = self.check_interrupt().and_then(|()| self.command(line));
            self.skips_input |= done.is_err() && commands::leaves_database(line);
            return self.conclude(&location(name, number), done);
        }
        splitter.push(number, line);
        while let Some(statement) = splitter.next() {
            if self.run_or_queue(statement, name)? == Next::End {
                return Ok(Next::End);
            }
        }
        Ok(Next::Line)
    }

    fn run_or_queue(&mut self, statement: Statement, name: &str) -> io::Result<Next> {
        if self.can_wait(&statement) {
            self.queue.push(statement);
            return Ok(Next::Line);
        }
        match self.run_queue(name)? {
            Next::Line => self.run_statement(&statement, name),
            Next::End => Ok(Next::End),
        }
    }

    fn run_statement(&mut self, statement: &Statement, name: &str) -> io::Result<Next> {
        let location = location(name, statement.line);
        if let Err(error) = self.check_interrupt() {
            return self.conclude(&location, Err(error));
        }
        let commits = Effect::of(&statement.sql) == Effect::Commits;
        if !self.link.is_in_transaction() {
            self.began_at.clone_from(&location);
        }
        let begun = Instant::now();
        let output = &mut self.output;
        let explained = plan::explained(&statement.sql);
        let substitutes = sqlite3_dump::substitute(&statement.sql);
        let done = match substitutes.filter(|_| self.link.is_in_transaction()) {
            Some(all) => all.iter().try_for_each(|it| self.link.run(it, |_| Ok(()))),
            None => self
                .link
                .run_typed(&statement.sql, |rows, sends_null| match explained {
                    Explained::Plan => output.plan(rows),
                    Explained::Program => output.program(rows),
                    Explained::No => output.rows(rows, sends_null),
                }),
        };
        if done.is_ok() && self.link.is_interrupted() && (commits || may_write(&statement.sql)) {
            let outcome = if self.link.is_in_transaction() {
                "the write is part of the open transaction"
            } else {
                "the write was stored"
            };
            complain(&location, &format!("too late to cancel: {outcome}"));
        }
        if self.changes && done.is_ok() {
            self.write_changes()?;
        }
        if self.timer {
            let seconds = begun.elapsed().as_secs_f64();
            writeln!(self.output.out, "Run Time: real {seconds:.3}")?;
            self.output.out.flush()?;
        }
        self.output.out.step()?;
        match done {
            Err(ShellError::Statement(text)) => self.fail(&statement.sql, &location, text),
            done => self.conclude(&location, done.map(|()| Next::Line)),
        }
    }

    /// Fails if the user has interrupted the running input.
    fn check_interrupt(&self) -> Result<(), ShellError> {
        if self.link.is_interrupted() {
            bail!("interrupted");
        }
        Ok(())
    }

    /// Says why the rest of the input, if it has any, does not run.
    fn explain_stop(&mut self, has_rest: bool) {
        if std::mem::take(&mut self.has_stopped_unasked) && has_rest {
            complain(
                "note",
                &"the rest was not run; `.bail off` continues after errors",
            );
        }
    }

    /// Returns whether the current input comes from a terminal.
    fn is_typed(&self) -> bool {
        self.reads_terminal && self.depth == 0
    }

    fn write_changes(&mut self) -> io::Result<()> {
        let text = |count: Option<i64>| count.map_or("unknown".to_owned(), |it| it.to_string());
        let [changes, total] = self.link.changes().map(text);
        let out = &mut self.output.out;
        writeln!(out, "changes: {changes}   total_changes: {total}")?;
        out.flush()
    }

    /// Reports any error, and returns whether to continue.
    fn conclude(&mut self, location: &str, done: Result<Next, ShellError>) -> io::Result<Next> {
        match done {
            Ok(next) => Ok(next),
            Err(ShellError::Output(error)) => Err(error),
            Err(ShellError::Statement(mut text)) => {
                let stops = self.bail.unwrap_or(!self.is_typed());
                if stops && !(self.has_typed_transaction && self.depth > 0) {
                    text = self.link.roll_back_after(text);
                }
                // Keeps results and errors in order when both go to one terminal.
                self.output.out.flush()?;
                complain(location, &text);
                self.failed = true;
                // At the prompt, this ends what was entered at once, such as a pasted migration. Only the user's own
                // `.bail on` closes the prompt.
                let skips = self.bail.is_none() && (stops || self.link.announces_waits);
                self.has_stopped_unasked =
                    skips && !self.skips_input && !self.link.is_interrupted();
                self.skips_input |= skips || self.link.is_interrupted();
                // An interactive user can decide how to continue.
                let is_stranded = self.link.is_stranded() && !self.link.announces_waits;
                let ends = stops || self.skips_input || is_stranded;
                Ok(if ends { Next::End } else { Next::Line })
            }
        }
    }

    /// Finishes the input. A transaction that is still open is rolled back when the session closes.
    fn finish(&mut self) -> io::Result<()> {
        if let Err(error) = self.link.finish() {
            self.conclude(&self.began_at.clone(), Err(error))?;
        }
        self.output.out.flush()
    }
}

/// Formats a location for messages. Interactive input needs none.
fn location(name: &str, line: usize) -> String {
    match name {
        "" => "error".to_owned(),
        name => format!("{name}:{line}"),
    }
}

/// Writes to standard error, ignoring errors.
fn complain(location: &str, problem: &dyn fmt::Display) {
    let _ = writeln!(io::stderr(), "{location}: {problem}");
}

impl fmt::Display for ShellError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShellError::Statement(text) => f.write_str(text),
            ShellError::Output(error) => error.fmt(f),
        }
    }
}

impl From<String> for ShellError {
    fn from(text: String) -> ShellError {
        ShellError::Statement(text)
    }
}

impl From<io::Error> for ShellError {
    fn from(error: io::Error) -> ShellError {
        ShellError::Output(error)
    }
}

impl From<dq_client::Error> for ShellError {
    fn from(error: dq_client::Error) -> ShellError {
        ShellError::Statement(errors::explain(&error))
    }
}
