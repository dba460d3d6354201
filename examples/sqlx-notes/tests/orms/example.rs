//! Runs the example as its README does.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use dq_server::dq_client::{Cluster, Config, MemStore, Pool};

use crate::nodes::{wait_for, wait_for_voters};

/// A running instance, killed when it is dropped.
struct Instance {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Instance {
    fn start(dir: &Path, address: &str, peers: &[String]) -> Instance {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sqlx-notes"));
        command.arg(dir.join(address)).arg(address).args(peers);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("it starts");
        let output = BufReader::new(process.stdout.take().expect("it is piped"));
        Instance { process, output }
    }

    /// Types a note, and returns the line that the program prints.
    fn enter(&mut self, note: &str) -> String {
        let input = self.process.stdin.as_mut().expect("it is piped");
        writeln!(input, "{note}").expect("it reads");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("it prints text");
        line.trim_end().to_owned()
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        self.process.wait().expect("it has ended");
    }
}

fn free_addresses<const N: usize>() -> [String; N] {
    let free = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    free.map(|socket| socket.local_addr().expect("it is bound").to_string())
}

#[test]
fn single_instance_keeps_its_notes_and_restarts_beside_a_newer_release() {
    let dir = tempfile::tempdir().expect("a directory");
    let [address] = free_addresses();
    for (note, all) in [
        ("milk", r#"[(1, "milk")]"#),
        ("tea", r#"[(1, "milk"), (2, "tea")]"#),
    ] {
        let mut instance = Instance::start(dir.path(), &address, &[]);
        assert_eq!(instance.enter(note), all);
        let newer =
            "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
                     SELECT max(version) + 1, 'newer', TRUE, x'00', 0 FROM _sqlx_migrations";
        let pool = Pool::connect(MemStore::new([&address]), "notes").expect("a pool");
        pool.execute(newer, ()).expect("it is recorded");
        // Waiting closes its input.
        assert!(instance.process.wait().expect("it ends").success());
    }
}

#[test]
fn notes_survive_a_leader_crash() {
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = free_addresses::<3>();
    let start = |address: &String| Instance::start(dir.path(), address, &addresses);
    let mut instances: Vec<Instance> = addresses.iter().map(start).collect();
    wait_for_voters(&addresses);

    let mut notes = Vec::new();
    let mut write_on_each = |instances: &mut [Instance]| {
        for instance in instances {
            let id = notes.len() + 1;
            notes.push((id, format!("note {id}")));
            assert_eq!(instance.enter(&notes[id - 1].1), format!("{notes:?}"));
        }
    };
    write_on_each(&mut instances);

    let cluster = Cluster::new(Config::new(), MemStore::new(&addresses));
    let mut leader = None;
    wait_for("a node leads", || {
        let address = cluster
            .leader()
            .map(|leader| leader.address)
            .unwrap_or_default();
        leader = addresses.iter().position(|other| *other == address);
        leader.is_some()
    });
    drop(instances.remove(leader.expect("it was found")));
    write_on_each(&mut instances);
}
