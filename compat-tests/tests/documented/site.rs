//! Runs commands of the manual on this machine.
//!
//! Each machine of the manual is a loopback address of this one, with directories of its own: 10.0.0.N becomes 127.X.Y.N.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use dq_blackbox::program::Run;
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::{TIMEOUT, retry, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// The machines of a test, and its share of the commands.
pub(crate) struct Site {
    documented: BTreeSet<String>,
    used: RefCell<BTreeSet<String>>,
    /// The first three numbers of the addresses.
    net: String,
    pub(crate) root: TempDir,
    nodes: BTreeMap<u8, Child>,
    /// What every shell begins with.
    exports: String,
}

impl Site {
    pub(crate) fn new(documented: BTreeSet<String>) -> Site {
        let site = Site {
            documented,
            used: RefCell::default(),
            net: dq_blackbox::free_network().expect("a network"),
            root: tempfile::tempdir().expect("a directory"),
            nodes: BTreeMap::new(),
            exports: String::new(),
        };
        assert!(site.documented.len() > 3, "{:?}", site.documented);
        for name in ["1", "2", "3", "4", "5", "backup", "mnt"] {
            fs::create_dir(site.root.path().join(name)).expect("created");
        }
        site
    }

    /// Returns a text with the addresses and paths of a machine.
    pub(crate) fn here(&self, machine: u8, text: &str) -> String {
        let (root, net) = (self.root.path().display(), &self.net);
        text.replace("10.0.0.", &format!("{net}."))
            .replace("127.0.0.1", &format!("{net}.1"))
            .replace("/var/lib/", &format!("{root}/{machine}/"))
            .replace("/etc/dq/", &format!("{root}/{machine}/"))
            .replace("/mnt/backup", &format!("{root}/mnt"))
            .replace(" /backup/", &format!(" {root}/backup/"))
            .replace("/tmp/dq-", &format!("{root}/dq-"))
    }

    /// Returns a documented command as one for this machine, with what stands for the reader's own values replaced.
    pub(crate) fn command(&self, machine: u8, command: &str, values: &[(&str, &str)]) -> String {
        assert!(
            self.documented.contains(command),
            "not documented: {command}"
        );
        self.used.borrow_mut().insert(command.to_owned());
        let mut text = command.to_owned();
        for (name, value) in values {
            assert!(text.contains(name), "{name} in {command}");
            text = text.replace(name, value);
        }
        self.here(machine, &text)
    }

    /// Sets a variable for all later commands, with `NAME=VALUE` as a shell reads it.
    pub(crate) fn export(&mut self, setting: &str) {
        self.exports += &format!("export {setting}; ");
    }

    pub(crate) fn shell(&self, text: &str) -> Command {
        let program = Kind::Dq.program().expect("it is built");
        let programs = program.parent().unwrap_or(Path::new(".")).display();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("{}{text}", self.exports)])
            .current_dir(&self.root)
            .env("PATH", format!("{programs}:.:{path}"))
            .env("HOME", self.root.path())
            .env_remove("DQ_SERVER")
            .env("DQ_NETWORK_LATENCY_MS", "20");
        command
    }

    /// Runs a documented command until it succeeds and prints these words. Returns its output.
    #[track_caller]
    pub(crate) fn expect(&self, command: &str, values: &[(&str, &str)], words: &[&str]) -> String {
        let words: Vec<String> = words.iter().map(|word| self.here(1, word)).collect();
        retry(TIMEOUT, || {
            let (code, text) = self.shell(&self.command(1, command, values)).ends();
            if code == Some(0) && words.iter().all(|word| text.contains(word)) {
                Ok(text)
            } else {
                Err(format!("{command}: {code:?}: {text}"))
            }
        })
    }

    /// Runs a command of the test's own, until it succeeds and prints this. Returns its output.
    #[track_caller]
    pub(crate) fn aside(&self, command: &str, words: &str) -> String {
        let run = || self.shell(&self.here(1, command)).streams();
        let (_, text, _) = wait_until(TIMEOUT, run, |(code, text, _)| {
            *code == Some(0) && text.contains(words)
        });
        text
    }

    /// Starts a node or another service on a machine by a documented command, with the machine's own address.
    pub(crate) fn start(&mut self, machine: u8, command: &str, values: &[(&str, &str)]) {
        let own = format!("--address 10.0.0.{machine}:");
        let mut values = values.to_vec();
        if command.contains("--address 10.0.0.1:") {
            values.push(("--address 10.0.0.1:", &own));
        }
        let command = self.command(machine, command, &values);
        self.adopt(machine, &mut self.shell(&format!("exec {command}")));
    }

    /// Starts a process as the node of a machine.
    pub(crate) fn adopt(&mut self, machine: u8, node: &mut Command) {
        let log = self.root.path().join(format!("{machine}.log"));
        let log = fs::File::options().append(true).create(true).open(log);
        let node = node.stdout(Stdio::null()).stderr(log.expect("a log"));
        let node = node.spawn();
        self.nodes.insert(machine, node.expect("there is a shell"));
    }

    /// Stops the node on a machine, as an operator does.
    pub(crate) fn stop(&mut self, machine: u8) {
        let mut node = self.nodes.remove(&machine).expect("it runs");
        let pid = Pid::from_raw(node.id().cast_signed());
        kill(pid, Signal::SIGTERM).expect("it runs");
        let ended = node.wait().expect("it ends");
        assert!(ended.success(), "{}", self.log(machine));
    }

    pub(crate) fn kill(&mut self, machine: u8) {
        let mut node = self.nodes.remove(&machine).expect("it runs");
        node.kill().expect("it runs");
        node.wait().expect("it ends");
    }

    /// Kills the node on a machine, and deletes its data.
    pub(crate) fn lose(&mut self, machine: u8) {
        self.kill(machine);
        fs::remove_dir_all(self.here(machine, "/var/lib/dq")).expect("removed");
    }

    pub(crate) fn log(&self, machine: u8) -> String {
        fs::read_to_string(self.root.path().join(format!("{machine}.log"))).unwrap_or_default()
    }

    /// Returns the id of the node on a machine.
    pub(crate) fn id(&self, machine: u8) -> String {
        let address = self.here(machine, &format!("10.0.0.{machine}:9000"));
        // The exit status is 1 while another member is down.
        let table = self.aside(&format!("{STATUS} || true"), &address);
        let line = table.lines().find(|line| line.contains(&address));
        let id = line.and_then(|line| line.split_whitespace().next());
        id.expect("a line begins with an id").to_owned()
    }

    pub(crate) fn check_all_are_used(&self) {
        let used = self.used.borrow();
        let unused: Vec<_> = self.documented.difference(&used).collect();
        assert!(unused.is_empty(), "not run: {unused:#?}");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for (machine, node) in &mut self.nodes {
            let _ = node.kill();
            let _ = node.wait();
            if std::thread::panicking() {
                let log = self.root.path().join(format!("{machine}.log"));
                eprintln!("{machine}: {}", fs::read_to_string(log).unwrap_or_default());
            }
        }
    }
}

pub(crate) const STATUS: &str = "dq-server status --server 10.0.0.1:9000";
pub(crate) const PEERS: &str = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --peers 10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000";
