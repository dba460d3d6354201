//! Three members of LXD on three machines, with slow syncs.
//!
//! The machines reach only each other. Each daemon also has its own user, mount and process namespaces, so it cannot change
//! the host, and leaves no mount or process behind.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use dq_blackbox::faults::namespace::address;
use dq_blackbox::testutil::{TIMEOUT, retry};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::api::{Api, Call};
use crate::app::delays::{MEMORY, SlowSync, SyncCounter};
use crate::network::machines::Machines;

const PASSWORD: &str = "only for this benchmark";

/// Runs in the daemon's user namespace, and the limit holds only there. LXD probes the kernel by entering a new network
/// namespace. It would be stuck in that one, since it has no right to return to its machine's.
const START: &str = "echo 0 >/proc/sys/user/max_net_namespaces; exec lxd";

/// The C library under LXD.
#[derive(Clone, Copy)]
pub(super) struct Library<'a> {
    /// The directory of dq's library, or `None` for the installed C dqlite.
    pub(super) dir: Option<&'a Path>,
    /// The environment variables that are set.
    pub(super) settings: crate::app::Settings,
}

pub(super) struct Lxd {
    daemons: Vec<Daemon>,
    pub(super) machines: Machines,
    pub(super) syncs: SyncCounter,
    dir: TempDir,
}

/// The `unshare` that takes a daemon with it when it is killed.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        // Its result is not needed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) fn member_name(at: usize) -> String {
    format!("member{at}")
}

fn member_address(at: usize) -> String {
    format!("{}:8443", address(at as u8))
}

/// Returns the version of the `lxd` in `PATH`.
pub(super) fn version() -> io::Result<String> {
    let output = Command::new("lxd").arg("--version").output();
    let output = output.ok().filter(|it| it.status.success());
    let why = "lxd does not run: `scripts/setup lxd` puts it in target/tools";
    let output = output.ok_or_else(|| io::Error::other(why))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Lxd {
    pub(super) fn start(
        library: Library<'_>,
        slow_sync: &SlowSync,
        machines: Machines,
    ) -> io::Result<Lxd> {
        let mut lxd = Lxd {
            daemons: Vec::new(),
            syncs: SyncCounter::new(&machines)?,
            machines,
            dir: tempfile::Builder::new().prefix("lxd").tempdir_in(MEMORY)?,
        };
        for at in 0..3 {
            let daemon = lxd.spawn(at, library, slow_sync)?;
            lxd.daemons.push(daemon);
        }
        for at in 0..3 {
            lxd.wait_until_ready(at)?;
            lxd.check_library(at, library)?;
            lxd.init(at)?;
        }
        retry(TIMEOUT, || lxd.leader());
        Ok(lxd)
    }

    fn member_dir(&self, at: usize) -> PathBuf {
        self.dir.path().join(member_name(at))
    }

    /// Returns a command that inherits no setting of dq, and no proxy.
    fn command(&self, at: usize, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", self.dir.path())
            .env("LXD_DIR", self.member_dir(at));
        command
    }

    fn spawn(&self, at: usize, library: Library<'_>, slow_sync: &SlowSync) -> io::Result<Daemon> {
        fs::create_dir(self.member_dir(at))?;
        let log = File::create(self.member_dir(at).join("output"))?;
        let mut command = self.command(at, "unshare");
        command
            .args(["--map-root-user", "--pid", "--mount-proc", "--kill-child"])
            .args(["sh", "-ec", START])
            .envs(library.dir.map(|dir| ("LD_LIBRARY_PATH", dir)))
            .envs(library.settings.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        slow_sync.apply(&mut command, &self.syncs);
        let namespace = &self.machines.namespaces[at];
        namespace.within(|| command.spawn()).map(Daemon)
    }

    fn wait_until_ready(&mut self, at: usize) -> io::Result<()> {
        let (api, ready) = (self.api(at), Call::new("GET", "/internal/ready"));
        let exit = retry(TIMEOUT, || match self.daemons[at].0.try_wait()? {
            None => api.call(&ready).map(|_| None),
            exit => Ok(exit),
        });
        let Some(status) = exit else { return Ok(()) };
        Err(self.failure(at, &format!("lxd ended with {status}")))
    }

    /// The loader falls back to the installed library without a word, which would compare C dqlite with itself.
    fn check_library(&self, at: usize, library: Library<'_>) -> io::Result<()> {
        let Some(dir) = library.dir else {
            return Ok(());
        };
        // The daemon is the first process of its namespace.
        let maps = format!("/proc/{}/root/proc/1/maps", self.daemons[at].0.id());
        let file = dir.join("libdqlite.so.0").display().to_string();
        if fs::read_to_string(maps)?.contains(&file) {
            Ok(())
        } else {
            Err(io::Error::other(format!("lxd has not loaded {file}")))
        }
    }

    /// Makes the first member a cluster with a storage pool, or lets a later one join it.
    fn init(&self, at: usize) -> io::Result<()> {
        let preseed = if at == 0 {
            let root = json!({"type": "disk", "path": "/", "pool": "local"});
            json!({
                "config": {
                    "core.https_address": member_address(0),
                    "core.trust_password": PASSWORD,
                    "images.auto_update_interval": "0",
                },
                "storage_pools": [{"name": "local", "driver": "dir"}],
                "profiles": [{"name": "default", "devices": {"root": root}}],
                "cluster": {"enabled": true, "server_name": member_name(0)},
            })
        } else {
            json!({"cluster": {
                "enabled": true,
                "server_name": member_name(at),
                "server_address": member_address(at),
                "cluster_address": member_address(0),
                "cluster_certificate": fs::read_to_string(self.member_dir(0).join("cluster.crt"))?,
                "cluster_password": PASSWORD,
            }})
        };
        let mut command = self.command(at, "lxd");
        command.args(["init", "--preseed"]).stdin(Stdio::piped());
        let mut init = self.machines.namespaces[at].within(|| command.spawn())?;
        if let Some(mut input) = init.stdin.take() {
            input.write_all(preseed.to_string().as_bytes())?;
        }
        match init.wait()? {
            status if status.success() => Ok(()),
            status => Err(self.failure(at, &format!("lxd init ended with {status}"))),
        }
    }

    /// Returns an error with the daemon's output, which is deleted with the cluster.
    fn failure(&self, at: usize, what: &str) -> io::Error {
        let log = fs::read_to_string(self.member_dir(at).join("output"));
        io::Error::other(format!("{what}:\n{}", log.unwrap_or_default()))
    }

    pub(super) fn api(&self, at: usize) -> Api {
        let socket = self.member_dir(at).join("unix.socket");
        Api { socket }
    }

    /// Returns the position of the leader. It is an error unless all three members vote.
    pub(super) fn leader(&self) -> io::Result<usize> {
        let list = Call::new("GET", "/1.0/cluster/members?recursion=1");
        let members = self.api(0).call(&list)?;
        let has_role = |at: usize, role: &str| {
            let mut all = members.as_array().into_iter().flatten();
            let member = all.find(|it| it["server_name"] == member_name(at));
            let roles = member.and_then(|it| it["roles"].as_array());
            roles.is_some_and(|roles| roles.contains(&Value::from(role)))
        };
        let leader = (0..3).find(|&at| has_role(at, "database-leader"));
        let leader = leader.filter(|_| (0..3).all(|at| has_role(at, "database")));
        leader.ok_or_else(|| io::Error::other(format!("not three voters with a leader: {members}")))
    }
}
