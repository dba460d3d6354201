//! Plain SQLite in a process of its own, which can be limited and killed like a node.
//!
//! The process reads a statement from each line of its input, and responds with a line that holds a number.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use dq_blackbox::memory_group::MemoryGroup;
use rusqlite::{Connection, OptionalExtension};
use tempfile::TempDir;

use super::store::Store;

/// Runs the process until its input ends. Commits are as durable as dq's.
pub(crate) fn serve(file: &Path) -> io::Result<()> {
    let db = Connection::open(file).map_err(io::Error::other)?;
    let settings = db.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL");
    settings.map_err(io::Error::other)?;
    for sql in io::stdin().lines() {
        let number = db.query_row(&sql?, (), |row| row.get::<_, i64>(0));
        let number = number.optional().map_err(io::Error::other)?;
        writeln!(io::stdout(), "{}", number.unwrap_or_default())?;
    }
    Ok(())
}

pub(super) struct Plain {
    child: Child,
    responses: BufReader<ChildStdout>,
    /// The control group's list of processes.
    members: PathBuf,
    dir: TempDir,
}

impl Plain {
    pub(super) fn new(parent: &Path, group: &MemoryGroup) -> io::Result<Plain> {
        let (dir, members) = (TempDir::with_prefix_in("sqlite-", parent)?, group.members());
        let (child, responses) = spawn(dir.path(), &members)?;
        Ok(Plain {
            child,
            responses,
            members,
            dir,
        })
    }
}

fn spawn(dir: &Path, members: &Path) -> io::Result<(Child, BufReader<ChildStdout>)> {
    // The process joins the group before the program starts, or its first memory would not count.
    let mut child = Command::new("sh")
        .args(["-ec", r#"echo $$ >"$0"; exec "$1" plain-sqlite "$2""#])
        .args([members, &std::env::current_exe()?, &dir.join("plain.db")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let responses = BufReader::new(child.stdout.take().expect("it is piped"));
    Ok((child, responses))
}

impl Store for Plain {
    fn execute(&mut self, sql: &str) -> io::Result<()> {
        self.query(sql).map(drop)
    }

    fn query(&mut self, sql: &str) -> io::Result<u64> {
        let input = self.child.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(format!("{sql}\n").as_bytes())?;
        let mut line = String::new();
        if self.responses.read_line(&mut line)? == 0 {
            let status = self.child.wait()?;
            return Err(io::Error::other(format!(
                "plain SQLite has ended with {status}"
            )));
        }
        line.trim().parse().map_err(io::Error::other)
    }

    /// SQLite does all of its work within statements.
    fn settle(&self) {}

    fn stop(&mut self) -> io::Result<()> {
        // Waiting closes the input.
        self.child.wait().map(drop)
    }

    fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.stop()
    }

    fn start(&mut self) -> io::Result<()> {
        (self.child, self.responses) = spawn(self.dir.path(), &self.members)?;
        Ok(())
    }

    fn pid(&self) -> u32 {
        self.child.id()
    }

    fn dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }
}

impl Drop for Plain {
    fn drop(&mut self) {
        // Its data is not needed any more.
        let _ = self.kill();
    }
}
