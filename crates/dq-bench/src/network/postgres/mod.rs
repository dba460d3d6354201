//! PostgreSQL on three machines: a primary, which commits once one of two standbys has the transaction.
//!
//! The servers trust every client, since only the benchmark's own namespaces can reach them.

mod client;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::faults::namespace::address;
use dq_blackbox::servers::find_in_path;
use dq_blackbox::testutil::TIMEOUT;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::machines::Machines;
pub(super) use client::Client;

/// PostgreSQL refuses to run as root, so it runs as `nobody`.
const USER: u32 = 65534;

const PORT: u16 = 5432;

const SETTINGS: &str = "listen_addresses = '*'
unix_socket_directories = ''
max_connections = 200
synchronous_standby_names = 'ANY 1 (*)'
";

const ACCESS: &str = "host all,replication all samenet trust\n";

/// The directory with PostgreSQL's programs.
pub(super) struct Programs(PathBuf);

impl Programs {
    /// Looks in PATH, and then for the newest version that Debian's packages have installed.
    pub(super) fn find() -> Option<Programs> {
        let of_debian = || {
            let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
            let programs = versions.map(|it| it.path().join("bin/postgres"));
            programs.filter(|it| it.is_file()).max()
        };
        let server = find_in_path("postgres").or_else(of_debian)?;
        Some(Programs(server.canonicalize().ok()?.parent()?.to_owned()))
    }

    /// Returns a name such as "PostgreSQL 15.1".
    pub(super) fn version(&self) -> io::Result<String> {
        let text = output(self.command("postgres").arg("--version"))?;
        let version = text.split_whitespace().nth(2).unwrap_or_default();
        Ok(format!("PostgreSQL {version}"))
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.0.join(name));
        // Variables such as PGPORT would redirect the programs.
        command.env_clear().uid(USER).gid(USER).current_dir("/");
        command
    }
}

/// Runs a program, and returns what it has printed.
fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output();
    let failure = |why: String| io::Error::other(format!("{command:?}, as user {USER}: {why}"));
    let output = output.map_err(|error| failure(error.to_string()))?;
    if !output.status.success() {
        return Err(failure(
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Three servers. Their data goes with them.
pub(super) struct Cluster<'m> {
    machines: &'m Machines,
    primary: u8,
    servers: Vec<Child>,
    dir: TempDir,
}

impl<'m> Cluster<'m> {
    /// Starts a server on each machine, and waits until both standbys count for commits.
    pub(super) fn start(
        programs: &Programs,
        machines: &'m Machines,
        primary: u8,
        parent: &Path,
    ) -> io::Result<Cluster<'m>> {
        let dir = TempDir::with_prefix_in("postgres-", parent)?;
        chown(dir.path(), Some(USER), Some(USER))?;
        let mut cluster = Cluster {
            machines,
            primary,
            servers: Vec::new(),
            dir,
        };
        let data = cluster.data(primary);
        output(
            programs
                .command("initdb")
                .arg("--username=postgres")
                .arg(&data),
        )?;
        // The standbys get both files with their copies.
        let settings = data.join("postgresql.conf");
        fs::write(&settings, fs::read_to_string(&settings)? + SETTINGS)?;
        fs::write(data.join("pg_hba.conf"), ACCESS)?;
        cluster.spawn(programs, primary)?;
        cluster.wait_for_standbys(0)?;
        for at in (0..3).filter(|at| *at != primary) {
            let mut copy = programs.command("pg_basebackup");
            copy.args([
                "--username=postgres",
                "--write-recovery-conf",
                "--checkpoint=fast",
            ])
            .args([
                format!("--host={}", address(primary)),
                format!("--port={PORT}"),
            ])
            .arg("--pgdata")
            .arg(cluster.data(at));
            machines.namespaces[usize::from(at)].within(|| output(&mut copy))?;
            cluster.spawn(programs, at)?;
        }
        cluster.wait_for_standbys(2)?;
        Ok(cluster)
    }

    /// Connects to the primary from a machine.
    pub(super) fn connect(&self, from: usize) -> io::Result<Client> {
        let primary = (address(self.primary), PORT).into();
        self.machines.namespaces[from].within(|| Client::connect(primary))
    }

    fn data(&self, at: u8) -> PathBuf {
        self.dir.path().join(at.to_string())
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn spawn(&mut self, programs: &Programs, at: u8) -> io::Result<()> {
        let mut command = programs.command("postgres");
        let log = File::options().create(true).append(true).open(self.log())?;
        command
            .args(["-p", &PORT.to_string(), "-D"])
            .arg(self.data(at))
            .stderr(log);
        let namespace = &self.machines.namespaces[usize::from(at)];
        self.servers.push(namespace.within(|| command.spawn())?);
        Ok(())
    }

    fn wait_for_standbys(&self, count: i64) -> io::Result<()> {
        let sql = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        let began = Instant::now();
        loop {
            let found = self
                .connect(self.primary.into())
                .and_then(|mut it| it.run(sql, None));
            if found.as_ref().is_ok_and(|found| *found == Some(count)) {
                return Ok(());
            }
            if began.elapsed() > TIMEOUT {
                let log = fs::read_to_string(self.log())?;
                let why =
                    format!("PostgreSQL has {found:?} standbys, not {count}; its log:\n{log}");
                return Err(io::Error::other(why));
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        for server in &mut self.servers {
            // Unlike SIGKILL, this also ends the server's children and frees its shared memory.
            let _ = kill(Pid::from_raw(server.id().cast_signed()), Signal::SIGQUIT);
            let _ = server.wait();
        }
    }
}
