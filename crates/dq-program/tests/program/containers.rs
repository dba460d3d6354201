//! What an image without a shell needs: a health check without options, and errors and a log that explain themselves.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use dq_blackbox::assert_contains;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, free_address};
use dq_blackbox::testutil::{self, TIMEOUT, wait_for, wait_for_log};
use dq_blackbox::tls::{Authority, Flaw};
use tempfile::TempDir;

/// A copy of the program, since `health` would otherwise find the nodes of other tests too.
struct Image {
    dir: TempDir,
    processes: Vec<Child>,
}

impl Image {
    fn new() -> Image {
        let dir = TempDir::new().expect("a directory");
        let image = Image {
            dir,
            processes: Vec::new(),
        };
        // A file that this process had open for writing could leak into another test's child, and then not be executed.
        let built = Kind::Dq.program().expect("it is built");
        Command::new("cp")
            .arg(built)
            .arg(image.program())
            .succeeds();
        image
    }

    fn program(&self) -> PathBuf {
        self.dir.path().join("dq-server")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program());
        command.args(arguments);
        command
    }

    fn start(&mut self, command: &mut Command) {
        command
            .current_dir(self.dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.processes.push(command.spawn().expect("it starts"));
    }

    fn stop(&mut self) {
        for mut process in self.processes.drain(..) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.stop();
    }
}

#[track_caller]
fn wait_for_health(health: &mut Command, text: &str) {
    testutil::wait_until(
        TIMEOUT,
        || health.outcome(),
        |(is_ok, said)| *is_ok && said.contains(text),
    );
}

#[test]
fn health_finds_a_node_or_proxy_whose_options_are_arguments() {
    let mut image = Image::new();
    let files = Authority::new().issue(image.dir.path(), &["dq", "127.0.0.1"], Flaw::None);
    let [address, listen] = [(); 2].map(|()| free_address().expect("a port"));
    let health = |image: &Image| image.command(&["health"]);
    health(&image).fails_with("cannot find a node");

    let mut run = image.command(&["run", "--dir", "data", "--address", &address]);
    image.start(run.args(files.arguments()));
    wait_for_health(&mut health(&image), &format!("at {address} leads"));
    wait_for_health(health(&image).env("DQ_ADDRESS", &address), "leads");
    health(&image)
        .env("DQ_ADDRESS", &listen)
        .fails_with(&listen);

    let mut proxy = image.command(&["proxy", "--listen", &listen, "--server", &address]);
    proxy.args(files.arguments());
    image.start(&mut proxy);
    wait_for(TIMEOUT, "both", || {
        health(&image).outcome().1.contains("several")
    });
    image.stop();

    // The certificate is for the nodes, so the check must not present it to the proxy.
    let node = testutil::start(Kind::Dq, Options::quick(1).tls(&files));
    let mut proxy = image.command(&["proxy", "--listen", &listen, "--server", node.address()]);
    image.start(proxy.args(files.arguments()));
    wait_for_health(&mut health(&image), "the proxy is up, and reaches a leader");
    wait_for_health(health(&image).args(files.arguments()), "the proxy is up");
}

#[test]
#[ignore = "needs root"]
fn error_about_permissions_names_the_user_and_the_owner() {
    dq_blackbox::servers::needs_system("root");
    if !nix::unistd::geteuid().is_root() {
        return dq_blackbox::servers::skip("changing the user needs root");
    }
    let image = Image::new();
    let top = image.dir.path();
    fs::set_permissions(top, fs::Permissions::from_mode(0o755)).expect("set");
    let address = free_address().expect("a port");
    // The directory itself is not writable, or cannot be created.
    for dir in [top.to_owned(), top.join("data")] {
        let mut run = image.command(&["run", "--address", &address, "--dir"]);
        let (is_ok, said) = run.arg(dir).uid(1234).gid(5678).outcome();
        let owner = format!(
            "{} belongs to user 0 and group 0, with mode 755",
            top.display()
        );
        assert!(!is_ok);
        assert_contains!(said, "runs as user 1234 and group 5678", &owner);
    }
}

#[test]
fn log_states_the_memory_limit() {
    let node = testutil::single(&["--memory", "64M"]);
    let found = dq_os::memory::allowed("/".as_ref()).expect("known") >> 20;
    let line = format!("may use {found} MiB of memory, of which database pages get up to 64 MiB");
    wait_for_log(TIMEOUT, &node, &line);
}
