//! `exec --volume` and `dq-server volume`, through FUSE and real nodes. A plain directory is the oracle.
//!
//! `DQ_SEED` seeds the random tests, and `DQ_VOLUME_STEPS` and `DQ_VOLUME_KILLS` set their length.

mod bad_input;
mod calls;
mod full;
mod handover;
mod lifecycle;
mod mapping;
mod operations;
mod outsiders;
mod random;
mod sqlite;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;

use dq_blackbox::or_return;
use dq_blackbox::servers::needs_system;

use super::*;

/// For an instance that is killed, and then succeeded.
const SHORT_LEASE: &str = "--lease=3s";
/// For all others, so that a busy machine causes no takeover.
const LONG_LEASE: &str = "--lease=1h";

/// Returns `None` if the test is skipped.
pub(super) fn needs_fuse() -> Option<()> {
    needs_system("root and FUSE");
    let device = File::options().write(true).open("/dev/fuse");
    if device.is_err() || !nix::unistd::geteuid().is_root() {
        skip("the tests of volumes need root and /dev/fuse");
        return None;
    }
    Some(())
}

fn node() -> Option<Server> {
    needs_fuse().map(|()| testutil::single(&[]))
}

impl Machine {
    pub(super) fn with_volume<'s>(
        name: &str,
        servers: impl IntoIterator<Item = &'s Server>,
    ) -> Machine {
        let mut machine = Machine::new("--volume", []);
        machine.select(name, servers);
        machine
    }

    /// Changes the volume and the cluster, and keeps the directory.
    fn select<'s>(&mut self, name: &str, servers: impl IntoIterator<Item = &'s Server>) {
        let addresses: Vec<_> = servers.into_iter().map(Server::address).collect();
        self.options = vec![
            format!("--server={}", addresses.join(",")),
            format!("--volume={name}:{}", self.top().display()),
        ];
    }

    fn top(&self) -> PathBuf {
        self.root.path().join("db")
    }

    /// Starts an instance whose program only waits, so that the test itself can use the directory. The program first opens
    /// a file, or `exec` would take the test for a daemon.
    fn start(&self, options: &[&str]) -> Running {
        let script = "touch db/.new && rm db/.new; echo PROGRAM RUNS; read _";
        Running::start(self.sh(options, script))
    }

    #[track_caller]
    fn hold(&self, options: &[&str]) -> Running {
        self.start(options).active()
    }

    #[track_caller]
    fn stand_by(&self, options: &[&str]) -> Running {
        let standby = self.start(options);
        standby.expect("standing by");
        standby
    }

    /// Runs a script in the volume as an instance's program, and returns its output.
    #[track_caller]
    fn run(&self, options: &[&str], script: &str) -> String {
        self.sh(options, &format!("cd db; {script}")).succeeds()
    }
}

impl Running {
    #[track_caller]
    fn active(self) -> Running {
        self.expect("PROGRAM RUNS");
        self
    }

    #[track_caller]
    fn finish(mut self) {
        self.send("");
        assert_eq!(self.status(), Some(0));
    }

    /// Kills `exec`, which then stores nothing more.
    fn crash(self) {
        drop(self);
    }
}

/// Runs a script in a directory, and returns its output.
#[track_caller]
fn shell(dir: impl AsRef<Path>, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir).succeeds()
}

fn volume(server: &Server, arguments: &[&str]) -> Command {
    let mut command = dq_server(["volume"]);
    command.args(arguments).args(["--server", server.address()]);
    command
}

/// Returns the files that the cluster has now. Unlike a successor, this need not wait for a lease to expire.
#[track_caller]
fn export(server: &Server, name: &str) -> TempDir {
    let dir = TempDir::new().expect("a directory");
    volume(server, &["export", name]).arg(dir.path()).succeeds();
    dir
}

type Tree = BTreeMap<PathBuf, String>;

/// Describes everything below a directory, except for times.
fn tree(top: impl AsRef<Path>) -> Tree {
    let (mut found, mut pending) = (Tree::new(), vec![PathBuf::new()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(top.as_ref().join(&dir)).expect("listed") {
            let entry = entry.expect("an entry");
            let (name, it) = (
                dir.join(entry.file_name()),
                entry.metadata().expect("it exists"),
            );
            assert_eq!(entry.file_type().expect("a type"), it.file_type());
            let mut text = format!("{:o} {}:{}", it.mode(), it.uid(), it.gid());
            if it.is_dir() {
                pending.push(name.clone());
            } else {
                let content = match fs::read_link(entry.path()) {
                    Ok(target) => digest(target),
                    Err(_) => digest(fs::read(entry.path()).expect("read")),
                };
                text += &format!(", {} links, {} bytes, {content:x}", it.nlink(), it.len());
            }
            assert_eq!(found.insert(name, text), None, "a name is listed twice");
        }
    }
    found
}

fn tree_with_times(top: impl AsRef<Path>) -> Tree {
    let mut found = tree(&top);
    for (name, text) in &mut found {
        let it = top
            .as_ref()
            .join(name)
            .symlink_metadata()
            .expect("it exists");
        *text += &format!(", {}.{:09}", it.mtime(), it.mtime_nsec());
    }
    found
}

fn digest(content: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    hasher.finish()
}
