//! The clients of the walk that need neither root nor other programs.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::Follower;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::testutil::{TIMEOUT, retry, wait_until};
use dq_client::{Config, MemStore};
use tempfile::TempDir;

use super::Walk;

/// Waits until a client that runs by itself knows of these members, or has read the row with this token.
pub(crate) type Observer = Box<dyn FnMut(&[u64], i64)>;

/// A client that lives as long as the walk.
pub(crate) struct Client {
    pub(super) name: &'static str,
    /// Runs a statement. The walk checks whether it took effect.
    pub(super) execute: Box<dyn FnMut(&str)>,
}

impl Client {
    fn pool(name: &'static str, config: Config, addresses: &[String]) -> Client {
        let pool = config.connect_lazy(MemStore::new(addresses), "app");
        let execute = Box::new(move |sql: &str| eprintln!("{name}: {:?}", pool.execute(sql, ())));
        Client { name, execute }
    }

    /// Starts a program that takes input as `sqlite3` does.
    pub(crate) fn shell(name: &'static str, mut command: Command) -> Client {
        let mut shell = Shell(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .starts(),
        );
        writeln!(shell.0.stdin.as_mut().expect("piped"), ".bail off").expect("it runs");
        let mut lines = BufReader::new(shell.0.stdout.take().expect("piped")).lines();
        let execute = Box::new(move |sql: &str| {
            let input = shell.0.stdin.as_mut().expect("piped");
            writeln!(input, "{sql}\n.print done").expect("it runs");
            assert!(
                lines.any(|line| line.expect("text") == "done"),
                "{name} has ended"
            );
        });
        Client { name, execute }
    }
}

struct Shell(Child);

impl Drop for Shell {
    /// Waiting closes its input.
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

/// A client can only learn of members while it is in use. So those that sleep, or refresh their list at their own pace,
/// get all addresses, and the others only those of the first members.
pub(super) fn add(walk: &mut Walk) {
    let (first, all) = (&walk.addresses[..walk.members.len()], &walk.addresses);
    let shell = || dq_server(["sql", "--database", "app", "--server", &all.join(",")]);
    let eager = Config::new().refresh_interval(Duration::ZERO);
    walk.active.push(Client::pool("a pool", eager, first));
    walk.active.push(Client::shell("a shell", shell()));
    walk.idle
        .push(Client::pool("an idle pool", Config::new(), all));
    walk.idle.push(Client::shell("an idle shell", shell()));

    let dir = TempDir::new().expect("a directory");
    let location = Location::directory(dir.path());
    let running = (Follower::start(&location, &first[0], "20ms", &[]), dir);
    running.0.wait_for_log(" is in /");
    walk.observers.push(Box::new(move |members, token| {
        let (_, dir) = &running;
        // The store knows a cluster without an identity by its members.
        let read = || fs::read_to_string(dir.path().join("dq-cluster")).expect("claimed");
        wait_until(TIMEOUT, read, |owner| {
            let is_listed = |id: &u64| owner.contains(&format!("\n{id} "));
            !owner.starts_with('-') || members.iter().all(is_listed)
        });
        retry(TIMEOUT, || match location.restore(None)?.0.get("app") {
            Some(rows) if rows.contains_key(&token) => Ok(()),
            _ => Err(format!("the backup lacks row {token}")),
        });
    }));
}
