//! Runs programs in Go with Debian's go-dqlite, and tests the retry loop of docs/CLIENTS.md.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dq_blackbox::servers::{Kind, Options, find_in_path_or_skip, skip};
use dq_blackbox::testutil::{self, leader_of, voters, wait_until_current};
use dq_blackbox::{needs, or_return};

use crate::pages::{CLIENTS, program};

const PACKAGES: &str = "/usr/share/gocode";

/// The compiler.
pub(crate) struct Go(PathBuf);

impl Go {
    /// Returns `None` if it or go-dqlite is missing, and says that the test is skipped.
    pub(crate) fn find() -> Option<Go> {
        let go = find_in_path_or_skip("go")?;
        let packages = Path::new(PACKAGES).join("src/github.com/canonical/go-dqlite");
        if !packages.is_dir() {
            skip("no golang-github-canonical-go-dqlite-dev");
            return None;
        }
        Some(Go(go))
    }

    /// Writes the files of a program to a directory, and returns the command that runs it.
    pub(crate) fn run(&self, directory: &Path, texts: impl Iterator<Item = String>) -> Command {
        let mut command = Command::new(&self.0);
        command.arg("run").current_dir(directory);
        for (number, text) in texts.enumerate() {
            let file = directory.join(format!("{number}.go"));
            fs::write(&file, text).expect("written");
            command.arg(file);
        }
        command.env("GO111MODULE", "off").env("GOPATH", PACKAGES);
        command
    }
}

#[test]
fn the_retry_loop_stores_nothing_twice() {
    needs!(Kind::Dq);
    let go = or_return!(Go::find());
    let mut servers = voters(&[Kind::Dq; 3], &Options::default());
    let proxy = testutil::proxy(&servers);
    let check = "fmt.Println(checkRetries(db, transact, errUnknownOutcome))";
    let main = program(CLIENTS, "go")
        .replace("127.0.0.1:9010", proxy.address())
        .replace("New(store)", "New(store, driver.WithDialFunc(dialFaulty))")
        .replace("fmt.Println(notes)", check);
    let (_, section) = (CLIENTS.split_once("### Transactions in Go")).expect("it is there");
    let texts = [
        &main,
        program(section, "go"),
        include_str!("../../go/recipes/checks.go"),
        include_str!("../../go/recipes/retries.go"),
    ];
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = go.run(directory.path(), texts.map(str::to_owned).into_iter());
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.expect("it starts");
    let mut input = child.stdin.take().expect("a pipe");
    let mut lines = Vec::new();
    for line in BufReader::new(child.stdout.take().expect("a pipe")).lines() {
        let line = line.expect("text");
        if line == "fail over" {
            let leader = leader_of(&servers);
            servers[leader].kill().expect("killed");
            servers[leader].start_again().expect("it starts");
            servers.iter().for_each(wait_until_current);
            writeln!(input).expect("it is waiting");
        }
        lines.push(line);
    }
    assert!(child.wait().expect("it ends").success());
    assert_eq!(lines, ["fail over", "fail over", "fail over", "<nil>"]);
}
