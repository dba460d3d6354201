//! Three processes of `go/v3/transactions` on three machines, with slow syncs.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use dq_blackbox::faults::namespace::address;

use super::Options;
use super::delays::{MEMORY, SlowSync, SyncCounter};
use super::results::Tally;
use crate::cluster::{Cluster, Member};
use crate::network::machines::Machines;

/// A library and its settings.
#[derive(Clone, Copy, Debug)]
pub(super) enum Subject {
    /// dq, with these environment variables.
    Dq(super::Settings),
    C {
        has_busy_timeout: bool,
    },
}

/// The application, and what it needs to run on either library.
pub(super) struct Programs<'a> {
    application: PathBuf,
    slow_sync: &'a SlowSync,
    /// The directory of dq's library.
    dq: &'a Path,
    /// The directory that has C dqlite under both sonames.
    c: PathBuf,
    /// The directory of the glibc and the other libraries that it needs.
    system: PathBuf,
    /// The loader of that glibc. Both libraries run with it, so that nothing else differs.
    loader: PathBuf,
    pub(super) c_version: String,
}

impl<'a> Programs<'a> {
    pub(super) fn build(
        options: &Options,
        dq: &'a Path,
        slow_sync: &'a SlowSync,
    ) -> io::Result<Self> {
        let upstream = &options.upstream;
        let missing = || {
            let dir = upstream.display();
            io::Error::other(format!("no C dqlite in {dir}: run scripts/fetch-upstream"))
        };
        let c_version = fs::read_to_string(upstream.join("version")).map_err(|_| missing())?;
        let library = upstream.join("libdqlite.so.1").canonicalize();
        let mut system = library.map_err(|_| missing())?;
        system.pop();
        let mut files = fs::read_dir(&system)?.flatten();
        let loader = files.find(|it| it.file_name().to_string_lossy().starts_with("ld-linux"));
        Ok(Programs {
            loader: loader.ok_or_else(missing)?.path(),
            application: build_application(&options.dir, dq)?,
            slow_sync,
            dq,
            c: upstream.canonicalize()?,
            system,
            c_version: c_version.trim().to_owned(),
        })
    }

    fn command(&self, subject: Subject, syncs: &SyncCounter) -> Command {
        let mut command = Command::new(&self.loader);
        let mut search = OsString::new();
        if let Subject::Dq(settings) = subject {
            command.envs(settings.iter().copied());
            search.extend([self.dq.as_os_str(), ":".as_ref()]);
        }
        search.extend([self.c.as_os_str(), ":".as_ref(), self.system.as_os_str()]);
        command
            .arg("--library-path")
            .arg(search)
            .arg(&self.application);
        self.slow_sync.apply(&mut command, syncs);
        if subject.has_busy_timeout() {
            command.arg("-busy-timeout=5s");
        }
        command
    }
}

impl Subject {
    pub(super) fn has_busy_timeout(self) -> bool {
        match self {
            Subject::Dq(_) => true,
            Subject::C { has_busy_timeout } => has_busy_timeout,
        }
    }
}

/// Builds against dq's header and library, because Debian 12's are too old for go-dqlite v3.
fn build_application(dir: &Path, library: &Path) -> io::Result<PathBuf> {
    let program = dir.canonicalize()?.join("transactions");
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let include = repository.join("crates/dq-capi/include");
    let built = Command::new("go")
        .args(["build", "-tags", "libsqlite3,nosqlite3", "-o"])
        .arg(&program)
        .arg("./transactions")
        .env("CGO_CFLAGS", format!("-O2 -I{}", include.display()))
        .env("CGO_LDFLAGS", format!("-L{}", library.display()))
        .current_dir(repository.join("compat-tests/go/v3"))
        .status()?;
    if !built.success() {
        let why = "go/v3/transactions cannot be built (Go 1.27 and the package libsqlite3-dev)";
        return Err(io::Error::other(why));
    }
    Ok(program)
}

pub(super) struct Application {
    cluster: Cluster,
    pub(super) machines: Arc<Machines>,
    pub(super) syncs: SyncCounter,
    acknowledged: usize,
}

impl Application {
    pub(super) fn start(
        programs: &Programs<'_>,
        subject: Subject,
        machines: Machines,
    ) -> io::Result<Application> {
        let hosts = [0, 1, 2].map(|at| address(at).to_string());
        let mut cluster = Cluster::new(Path::new(MEMORY), &hosts.each_ref().map(String::as_str))?;
        let syncs = SyncCounter::new(&machines)?;
        for (host, namespace) in hosts.iter().zip(&machines.namespaces) {
            let command = programs.command(subject, &syncs);
            namespace.within(|| cluster.add(command, format!("{host}:9000")))?;
        }
        Ok(Application {
            cluster,
            machines: Arc::new(machines),
            syncs,
            acknowledged: 0,
        })
    }

    /// Waits until all members vote, and returns the position of the leader.
    pub(super) fn leader(&self) -> io::Result<usize> {
        self.machines.namespaces[0].within(|| self.cluster.leader())
    }

    pub(super) fn member(&mut self, at: usize) -> &mut Member {
        &mut self.cluster.members[at % 3]
    }

    /// Starts a load with these numbers of writers on the members, beginning with the one at `first`.
    pub(super) fn begin(
        &mut self,
        load: &str,
        first: usize,
        writers: &[usize],
        duration: Duration,
    ) -> io::Result<()> {
        for (at, &count) in (first..).zip(writers) {
            let member = self.member(at);
            member.prepare(load, count, duration.as_secs_f64())?;
            member.response()?;
        }
        (first..first + writers.len()).try_for_each(|at| self.member(at).go())
    }

    /// Waits for the end of a member's load.
    pub(super) fn tally(&mut self, at: usize) -> io::Result<Tally> {
        let line = self.member(at).response()?;
        let numbers: Result<Vec<usize>, _> = line.split_whitespace().map(str::parse).collect();
        let Ok(&[in_time, errors, stuck, ref latencies @ ..]) = numbers.as_deref() else {
            return Err(io::Error::other(format!("unexpected results: {line}")));
        };
        self.acknowledged += latencies.len();
        Ok(Tally {
            in_time,
            errors,
            stuck,
            latencies_ms: latencies.iter().map(|&us| us as f64 / 1000.0).collect(),
        })
    }

    /// Checks through a member that no update is lost. One may be repeated, if its leader failed during the commit.
    pub(super) fn check(&mut self, at: usize) -> io::Result<()> {
        let stored = self.member(at).ask("total")?;
        let stored: usize = stored.trim().parse().map_err(io::Error::other)?;
        if stored < self.acknowledged {
            let lost = self.acknowledged - stored;
            return Err(io::Error::other(format!("{lost} updates are lost")));
        }
        Ok(())
    }
}
