//! A program on the real go-dqlite and `database/sql`, which makes one call at a time for a test: `compat-tests/go/caller`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::servers::Server;
use crate::testutil::build_go_client;

/// The releases of go-dqlite that the program has.
pub const CLIENTS: [&str; 3] = ["go-dqlite-1", "go-dqlite-2", "go-dqlite-3"];

/// The result as Go prints it, or the error's code and message. The code is 0 if go-dqlite gives none.
pub type Answer = Result<String, (u64, String)>;

/// A parameter.
#[derive(Debug, Clone, Copy)]
pub enum Arg<'a> {
    Integer(i64),
    Text(&'a str),
}

/// The running program, which is killed when this is dropped.
#[derive(Debug)]
pub struct Caller {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Caller {
    /// Builds the program in `directory`, and starts it with a pool for the database `app`.
    pub fn start<'s>(
        directory: &str,
        client: &str,
        servers: impl IntoIterator<Item = &'s Server>,
    ) -> Caller {
        let program = build_go_client("caller", Path::new(directory));
        let addresses: Vec<_> = servers.into_iter().map(Server::address).collect();
        let mut child = Command::new(program.unwrap_or_else(|error| panic!("{error}")))
            .args([client, &addresses.join(","), "app"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Caller { child, output }
    }

    /// Begins a call. The program's source lists the methods.
    pub fn send(&mut self, method: &str, sql: &str, args: &[Arg<'_>]) {
        let hex = |text: &str| -> String { text.bytes().map(|it| format!("{it:02x}")).collect() };
        let mut fields = vec![method.to_owned(), hex(sql)];
        fields.extend(args.iter().map(|arg| match arg {
            Arg::Integer(number) => format!("i{number}"),
            Arg::Text(text) => format!("t{}", hex(text)),
        }));
        let input = self.child.stdin.as_mut().expect("a pipe");
        writeln!(input, "{}", fields.join("\t")).expect("it runs");
    }

    /// Waits for the end of a call.
    ///
    /// # Errors
    /// The call has failed.
    pub fn receive(&mut self) -> Answer {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("text");
        match line.trim_end_matches('\n').split_once(' ') {
            Some(("ok", result)) => Ok(result.to_owned()),
            Some(("error", error)) => {
                let (code, message) = error.split_once(' ').expect("a code");
                Err((code.parse().expect("a number"), message.to_owned()))
            }
            _ => panic!("the program has ended: {line:?}"),
        }
    }

    /// Makes a call.
    ///
    /// # Errors
    /// The call has failed.
    pub fn call(&mut self, method: &str, sql: &str, args: &[Arg<'_>]) -> Answer {
        self.send(method, sql, args);
        self.receive()
    }

    /// Makes a call without parameters that has to succeed, and returns its result.
    #[track_caller]
    pub fn ok(&mut self, method: &str, sql: &str) -> String {
        let answer = self.call(method, sql, &[]);
        answer.unwrap_or_else(|error| panic!("{method} {sql}: {error:?}"))
    }

    /// Makes a call that has to fail with this code, and returns the message.
    #[track_caller]
    pub fn fails(&mut self, code: u64, method: &str, sql: &str, args: &[Arg<'_>]) -> String {
        match self.call(method, sql, args) {
            Err((found, message)) if found == code => message,
            answer => panic!("{method} {sql} {args:?}: {answer:?} instead of code {code}"),
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
