//! The time of a Django page on a plain file, through the extension and through the mount.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use dq_blackbox::program::dq_server;
use dq_blackbox::servers::sqlite_extension;

use super::Options;
use crate::document;
use crate::measurements::{median, median_ratio};

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../compat-tests/python/django_page.py"
);

#[derive(Clone, Copy, PartialEq)]
enum Access {
    File,
    Extension,
    Mount,
}

/// The rows: the name, the access to the database, and whether reads are local. The first is the baseline.
const SITES: [(&str, Access, bool); 5] = [
    ("Plain file, not replicated", Access::File, false),
    ("Extension", Access::Extension, false),
    ("Extension, local reads", Access::Extension, true),
    ("Mount", Access::Mount, false),
    ("Mount, local reads", Access::Mount, true),
];

/// Returns the table for programs that use the node at `address`.
pub(super) fn measure(options: &Options, python: &OsStr, address: &str) -> io::Result<String> {
    let parent = tempfile::tempdir_in(options.dir.canonicalize()?)?;
    let mut sites = Vec::new();
    for (at, (name, access, is_local)) in SITES.into_iter().enumerate() {
        if access == Access::Mount && options.no_mount {
            continue;
        }
        let dir = parent.path().join(at.to_string());
        std::fs::create_dir(&dir)?;
        let mut command = command(python, access, address, &dir);
        command.arg(SCRIPT).arg(dir.join(format!("forum{at}.db")));
        command.env_remove("DQ_SQLITE_READS");
        command.envs(is_local.then_some(("DQ_SQLITE_READS", "local")));
        sites.push(Site::start(name, command)?);
        // Preloading has no effect on a Python with a static SQLite, which would measure a plain file.
        if access != Access::File {
            let store = dq_client::MemStore::new([address]);
            dq_client::Pool::connect(store, &format!("forum{at}.db"))
                .and_then(|pool| pool.query_one::<i64>("SELECT count(*) FROM auth_user", ()))
                .map_err(|error| io::Error::other(format!("{name} bypasses dq: {error}")))?;
        }
    }
    let seconds = options.duration.as_secs_f64();
    let times = options
        .rounds
        .run(0..sites.len(), |at| sites[at].turn(seconds))?;
    let mut text = format!(
        "A page of 30 queries, served on a follower's machine. Medians of {} of {seconds} s.\n\n{}",
        options.rounds,
        document::head("Database", ["Time (ms)", "Ratio to the plain file"])
    );
    for (site, rounds) in sites.iter().zip(&times) {
        let (time, ratio) = (median(rounds.clone()), median_ratio(rounds, &times[0]));
        text += &document::row(site.name, [format!("{time:.1}"), format!("{ratio:.2}")]);
    }
    Ok(text)
}

/// Returns the command for a Python that has its databases in `dir`.
fn command(python: &OsStr, access: Access, address: &str, dir: &Path) -> Command {
    let mut command = Command::new(python);
    match access {
        Access::File => {}
        Access::Extension => {
            command.env("LD_PRELOAD", sqlite_extension());
            command.env("DQ_SERVER", address).env("DQ_SQLITE_DIR", dir);
        }
        Access::Mount => {
            command = dq_server(["exec", "--server", address, "--mount"]);
            command.arg(dir).arg("--").arg(python);
        }
    }
    command
}

/// A running script.
struct Site {
    name: &'static str,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Site {
    fn start(name: &'static str, mut command: Command) -> io::Result<Site> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let mut site = Site {
            name,
            output: BufReader::new(child.stdout.take().expect("it is piped")),
            child,
        };
        site.line()?;
        Ok(site)
    }

    /// Returns the milliseconds that a page takes.
    fn turn(&mut self, seconds: f64) -> io::Result<f64> {
        writeln!(self.child.stdin.as_mut().expect("it is piped"), "{seconds}")?;
        self.line()?.trim().parse().map_err(io::Error::other)
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.output.read_line(&mut line)? {
            0 => Err(io::Error::other(format!("{}: Django exited", self.name))),
            _ => Ok(line),
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // This closes the script's input, which ends it, and `exec` then unmounts.
        let _ = self.child.wait();
    }
}
