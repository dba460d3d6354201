//! Runs nodes as child processes, on free loopback ports and in temporary directories.
//!
//! ```text
//!   Server ── process ──> c-node --id --address --dir      (C dqlite, the library in DQLITE_LIB)
//!     │                or dq-server run --id --address --dir         (dq, the program in DQ_BINARY)
//!     └── TempDir: data/   the node's directory, kept across restarts of the same `Server`
//!                  log     stdout and stderr of every start, quoted when a start fails
//! ```
//!
//! Invariants:
//! - A started server accepts connections and has responded to a LEADER request. After [`Server::start_single`] it is
//!   also the leader.
//! - Every wait has a deadline. A node that dies during startup is reported as an error that includes its log, not as a
//!   timeout.
//! - Dropping a `Server` kills the process and removes the directory.

mod probe;
mod programs;
mod proxy;

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use tempfile::TempDir;

pub use crate::ports::free_address;
use crate::testutil::TIMEOUT;
use crate::tls;
use probe::ask_leader;
pub use probe::{probe_leader, probe_leader_briefly};
pub use programs::{
    Kind, Substitute, c_library, find_in_path, find_in_path_or_skip, needs_system, notes_example,
    skip, sqlite_extension,
};

/// The polling interval.
const POLL: Duration = Duration::from_millis(10);

/// Settings of a node; `Default` is node 1 with the library's own defaults.
#[derive(Debug, Clone)]
pub struct Options {
    /// Node id; 1 bootstraps a cluster on a fresh directory.
    pub id: u64,
    /// `127.0.0.1:PORT`; a free port if `None`.
    pub address: Option<String>,
    /// Parent of the temporary directory; the system's choice if `None`.
    pub parent_dir: Option<PathBuf>,
    /// Network latency setting; with C it scales the election and heartbeat timeouts.
    pub latency_ms: Option<u32>,
    /// Write queue timeout.
    pub busy_timeout_ms: Option<u32>,
    /// Without a timeout, `dq-server` uses its own default instead of C dqlite's, which is 0.
    pub has_own_busy_timeout: bool,
    /// Extra arguments for `dq-server`. The default turns off automatic role assignment, to match C dqlite.
    pub arguments: Vec<String>,
    /// Extra arguments for `c-node`.
    pub c_arguments: Vec<String>,
    /// The open file limit; inherited from this process if `None`.
    pub open_files_max: Option<u32>,
    /// The `cgroup.procs` file of a [cgroup](crate::memory_group::MemoryGroup) that the process joins before it starts.
    pub memory_group: Option<PathBuf>,
    /// Environment variables, in addition to the inherited ones.
    pub environment: Vec<(OsString, OsString)>,
    /// The node's certificate, which this module also uses for its own requests; no TLS if `None`.
    pub tls: Option<tls::Files>,
    /// The program to run instead of [`Kind::program`].
    pub substitute: Option<Substitute>,
    /// The startup timeout.
    pub deadline: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            id: 1,
            address: None,
            parent_dir: None,
            latency_ms: None,
            busy_timeout_ms: None,
            has_own_busy_timeout: false,
            arguments: ["--roles", "off"].map(str::to_owned).to_vec(),
            c_arguments: Vec::new(),
            open_files_max: None,
            memory_group: None,
            environment: Vec::new(),
            tls: None,
            substitute: None,
            deadline: TIMEOUT,
        }
    }
}

impl Options {
    /// Returns the settings of a node with short timeouts: an election takes about 300 ms.
    pub fn quick(id: u64) -> Options {
        Options::default().id(id).latency_ms(20)
    }

    /// Like [`Options::quick`], but with automatic role assignment.
    pub fn with_roles(id: u64) -> Options {
        Options {
            arguments: Vec::new(),
            ..Options::quick(id)
        }
    }

    /// Returns the settings that users of `dq-server run` get by default.
    pub fn stock(id: u64) -> Options {
        Options {
            id,
            arguments: Vec::new(),
            has_own_busy_timeout: true,
            ..Options::default()
        }
    }

    pub fn id(self, id: u64) -> Options {
        Options { id, ..self }
    }

    pub fn latency_ms(mut self, latency_ms: u32) -> Options {
        self.latency_ms = Some(latency_ms);
        self
    }

    pub fn parent_dir(mut self, dir: &Path) -> Options {
        self.parent_dir = Some(dir.to_owned());
        self
    }

    pub fn open_files_max(mut self, count: u32) -> Options {
        self.open_files_max = Some(count);
        self
    }

    pub fn tls(mut self, files: &tls::Files) -> Options {
        self.tls = Some(files.clone());
        self
    }

    /// Adds arguments for `dq-server`.
    pub fn with(mut self, arguments: &[&str]) -> Options {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Returns a command that runs a program with these options' limits.
    fn command(&self, program: &Path) -> Command {
        let files = (self.open_files_max).map(|count| format!("ulimit -n {count}"));
        let group = self.memory_group.as_ref();
        let group = group.map(|members| format!("echo $$ > {}", members.display()));
        let limits: Vec<String> = files.into_iter().chain(group).collect();
        if limits.is_empty() {
            return Command::new(program);
        }
        let mut shell = Command::new("sh");
        let limited = format!("set -e; {}; exec \"$0\" \"$@\"", limits.join("; "));
        shell.args(["-c", &limited]).arg(program);
        shell
    }
}

/// Lets a program listen beyond loopback without credentials. Such an address is in a network namespace of a test or benchmark.
fn allow_plain_at(address: &str, command: &mut Command) {
    let address = address.parse::<std::net::SocketAddr>();
    if address.is_ok_and(|it| !it.ip().is_loopback()) {
        command.env("DQ_INSECURE", "true");
    }
}

/// A node in a child process, running or not.
#[derive(Debug)]
pub struct Server {
    kind: Kind,
    options: Options,
    address: String,
    dir: TempDir,
    child: Option<Child>,
}

impl Server {
    /// Starts a node and waits until it responds to requests.
    ///
    /// # Errors
    /// The program is missing, the process exits, or it does not respond within [`Options::deadline`].
    pub fn start(kind: Kind, options: Options) -> io::Result<Server> {
        let dir = match &options.parent_dir {
            Some(parent) => TempDir::with_prefix_in("dq-node-", parent)?,
            None => TempDir::with_prefix("dq-node-")?,
        };
        let data = dir.path().join("data");
        fs::create_dir(&data)?;
        let joins = |argument: &String| argument == "--join" || argument == "--peers";
        let alone = options.id == 1 && !options.arguments.iter().any(joins);
        let address = match &options.address {
            Some(address) => address.clone(),
            None => free_address()?,
        };
        let mut server = Server {
            kind,
            options,
            address,
            dir,
            child: None,
        };
        // A substitute may not know today's formats, so it creates its own directory.
        if kind == Kind::Dq && alone && server.options.substitute.is_none() {
            // Bootstrap here, to skip the wait in which `dq-server` listens for members of an existing cluster.
            let options = dq_raft::RecoverOptions::default();
            let term = dq_raft::log::generation::skip_ahead(0, 4710);
            dq_raft::DataDir::open(&data)
                .map_err(io::Error::other)?
                .bootstrap_in_term(server.id(), &server.address, term, &options)
                .map_err(io::Error::other)?;
        }
        server.start_again()?;
        Ok(server)
    }

    /// Starts node 1 on a fresh directory and waits until it leads.
    ///
    /// # Errors
    /// As [`Server::start`], or it does not become leader within [`TIMEOUT`].
    pub fn start_single(kind: Kind) -> io::Result<Server> {
        let server = Server::start(kind, Options::default())?;
        server.wait_leader(&server.address)?;
        Ok(server)
    }

    /// Switches the implementation for the next start, keeping the directory and address.
    ///
    /// # Errors
    /// The process is still running.
    pub fn change_kind(&mut self, kind: Kind) -> io::Result<()> {
        if self.child.is_some() {
            return Err(io::Error::other("the server still runs"));
        }
        self.kind = kind;
        Ok(())
    }

    /// Replaces the extra arguments of `dq-server` for the next start.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.options.arguments = arguments;
    }

    /// Replaces the extra environment variables for the next start.
    pub fn set_environment(&mut self, environment: Vec<(OsString, OsString)>) {
        self.options.environment = environment;
    }

    /// Replaces the program for the next start.
    pub fn set_substitute(&mut self, substitute: Option<Substitute>) {
        self.options.substitute = substitute;
    }

    /// Changes the network latency setting for the next start.
    pub fn set_latency_ms(&mut self, latency_ms: Option<u32>) {
        self.options.latency_ms = latency_ms;
    }

    /// Restarts the process on the same directory and address, after a stop or a kill.
    ///
    /// # Errors
    /// As [`Server::start`]; also if the process still runs.
    pub fn start_again(&mut self) -> io::Result<()> {
        if self.child.is_some() {
            return Err(io::Error::other("the server runs already"));
        }
        let program = match &self.options.substitute {
            Some(Substitute::Build(path) | Substitute::Notes(path)) => path.clone(),
            None => self
                .kind
                .program()
                .ok_or_else(|| io::Error::other(format!("no program for {:?}", self.kind)))?,
        };
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path())?;
        let mut command = self.options.command(&program);
        self.add_arguments(&mut command);
        command.envs(self.options.environment.iter().cloned());
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        self.child = Some(command.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", program.display()))
        })?);
        self.wait_for_response()
    }

    /// Asks the node for the leader's address, which is empty if it knows of no leader.
    ///
    /// # Errors
    /// As [`probe_leader`]; with TLS, also if the handshake fails.
    pub fn probe_leader(&self) -> io::Result<String> {
        let mut arguments = self.options.arguments.iter();
        let option = arguments.find_map(|it| it.strip_prefix("--secret-file="));
        let mut environment = self.options.environment.iter();
        let variable = environment.find(|(name, _)| name == "DQ_SECRET_FILE");
        let secret = option.or_else(|| variable?.1.to_str());
        let config = match (&self.options.tls, secret) {
            (Some(files), _) => files.config(),
            (None, Some(file)) => {
                dq_tls::TlsConfig::from_secret_file(file).map_err(io::Error::other)?
            }
            (None, None) => return probe_leader(&self.address),
        };
        ask_leader(tls::connect(&config, &self.address)?)
    }

    /// Waits until this node reports `address` as the leader.
    ///
    /// # Errors
    /// That does not happen within [`TIMEOUT`].
    pub fn wait_leader(&self, address: &str) -> io::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.probe_leader();
            if leader.as_ref().is_ok_and(|leader| leader == address) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(self.failure(&format!(
                    "the deadline expired with {leader:?} as the leader, not {address}"
                )));
            }
            thread::sleep(POLL);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// It does not exit within [`TIMEOUT`], in which case it is killed, or its exit status is not 0.
    pub fn stop(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGTERM)?;
        let deadline = Instant::now() + TIMEOUT;
        while let Some(child) = &mut self.child {
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return if status.success() {
                    Ok(())
                } else {
                    Err(self.failure(&format!("exited with {status}")))
                };
            }
            if Instant::now() > deadline {
                self.kill()?;
                return Err(self.failure("the deadline for stopping after SIGTERM expired"));
            }
            thread::sleep(POLL);
        }
        Ok(())
    }

    /// Kills the process with SIGKILL, to simulate a crash.
    ///
    /// # Errors
    /// The signal cannot be sent.
    pub fn kill(&mut self) -> io::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Suspends the process with SIGSTOP. Its sockets stay open.
    ///
    /// # Errors
    /// The process is not running.
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        // SIGSTOP is delivered to one thread, which then stops the others. They keep running until that thread is
        // scheduled, so wait until the whole process has stopped. nix has no `waitid` for macOS.
        #[cfg(target_os = "linux")]
        {
            use nix::sys::wait::{Id, WaitPidFlag, waitid};

            let stopped = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
            waitid(Id::Pid(self.process()?), stopped)?;
        }
        Ok(())
    }

    /// Resumes a suspended process with SIGCONT.
    ///
    /// # Errors
    /// The process is not running.
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Sends SIGHUP, which makes `dq-server` reload its certificates.
    ///
    /// # Errors
    /// The process is not running.
    pub fn reload(&self) -> io::Result<()> {
        self.signal(Signal::SIGHUP)
    }

    /// Returns the kind of this server.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the node id.
    pub fn id(&self) -> u64 {
        self.options.id
    }

    /// Returns the address that it listens on and advertises.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the process id while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns a memory counter from `/proc/PID/status` in KiB, such as `VmRSS`, or `VmHWM` for the peak.
    ///
    /// # Errors
    /// The process is not running, or there is no such counter.
    pub fn memory_kib(&self, name: &str) -> io::Result<u64> {
        let pid = self.pid().ok_or(io::ErrorKind::NotFound)?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let value = line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
        value.ok_or_else(|| io::Error::other(format!("no {name} in {status}")))
    }

    /// Returns the exit status if the process has exited on its own.
    ///
    /// # Errors
    /// The status cannot be queried.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.as_mut().map_or(Ok(None), Child::try_wait)
    }

    /// Returns the process's output, including that from before restarts.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    fn add_arguments(&self, command: &mut Command) {
        if let Some(Substitute::Notes(_)) = self.options.substitute {
            command.args(["--address", &self.address]);
            command.arg("--dir").arg(self.data_dir());
            command.args(&self.options.arguments);
            if let Some(tls::Files { cert, key, ca }) = &self.options.tls {
                command.arg("--tls").args([cert, key, ca]);
            }
            return;
        }
        let (latency, busy_timeout) = match self.kind {
            Kind::C => ("--latency", "--busy-timeout"),
            Kind::Dq => ("--network-latency-ms", "--busy-timeout-ms"),
        };
        if self.kind == Kind::Dq {
            command.arg("run");
            if !self.options.has_own_busy_timeout {
                command.env("DQ_BUSY_TIMEOUT_MS", "0");
            }
            if self.options.tls.is_none() {
                allow_plain_at(&self.address, command);
            }
        }
        command.args(["--id", &self.options.id.to_string()]);
        command.args(["--address", &self.address]);
        command.arg("--dir").arg(self.data_dir());
        if let Some(latency_ms) = self.options.latency_ms {
            command.args([latency, &latency_ms.to_string()]);
        }
        if let Some(busy_timeout_ms) = self.options.busy_timeout_ms {
            command.args([busy_timeout, &busy_timeout_ms.to_string()]);
        }
        command.args(match self.kind {
            Kind::C => &self.options.c_arguments,
            Kind::Dq => &self.options.arguments,
        });
        command.args(self.options.tls.iter().flat_map(tls::Files::arguments));
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        signal::kill(self.process()?, signal).map_err(io::Error::from)
    }

    fn process(&self) -> io::Result<Pid> {
        let pid = self.pid().map(|pid| Pid::from_raw(pid.cast_signed()));
        pid.ok_or_else(|| io::Error::other("the server does not run"))
    }

    fn wait_for_response(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + self.options.deadline;
        while self.probe_leader().is_err() {
            if let Some(status) = self.exit_status()? {
                self.child = None;
                let what = format!("exited with {status} before it answers requests");
                return Err(self.failure(&what));
            }
            if Instant::now() > deadline {
                return Err(self.failure("the deadline for its first response expired"));
            }
            thread::sleep(POLL);
        }
        Ok(())
    }

    fn failure(&self, what: &str) -> io::Error {
        io::Error::other(format!(
            "{:?} node {} at {}: {what}; its log:\n{}",
            self.kind,
            self.options.id,
            self.address,
            self.log()
        ))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Nothing else can be done if even SIGKILL fails.
        let _ = self.kill();
    }
}
