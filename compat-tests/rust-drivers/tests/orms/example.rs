//! Runs the example as its README does.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use dq_server::dq_client::{Cluster, Config, MemStore, Pool};
use sqlx::Connection;
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection};

use crate::cluster::TIMEOUT;
use crate::waiting::{rounds, wait_for, wait_for_voters};

/// A running instance, killed when it is dropped.
pub(crate) struct Instance {
    process: Child,
    log: PathBuf,
}

impl Instance {
    /// Starts an instance whose working directory is `dir`.
    fn start(dir: &Path, address: &str, peers: &[String]) -> Instance {
        let command = Command::new(env!("CARGO_BIN_EXE_sqlx-notes"));
        Instance::spawn(command, dir, address, peers)
    }

    /// Like [`Instance::start`], for a command that has further options, or for `dq-server run`.
    pub(crate) fn spawn(
        mut command: Command,
        dir: &Path,
        address: &str,
        peers: &[String],
    ) -> Instance {
        command.args([
            "--dir",
            address,
            "--address",
            address,
            "--http",
            "127.0.0.1:0",
        ]);
        if !peers.is_empty() {
            command.args(["--peers", &peers.join(",")]);
        }
        let log = dir.join(format!("{address}.log"));
        command.stderr(File::create(&log).expect("a file"));
        let process = command
            .current_dir(dir)
            .env_remove("RUST_LOG")
            .spawn()
            .expect("it starts");
        Instance { process, log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("it is text")
    }

    /// Waits until the instance serves, and returns the status and the body of its response.
    pub(crate) fn request(&mut self, line: &str, body: &str) -> (u16, String) {
        let mut http = None;
        wait_for("it serves", || {
            let (ended, log) = (self.process.try_wait().expect("a child"), self.log());
            assert_eq!(ended, None, "{log}");
            let rest = log.split_once("serving http://").map(|(_, rest)| rest);
            http = rest.and_then(|rest| Some(rest.split_once('/')?.0.to_owned()));
            http.is_some()
        });
        let mut stream = TcpStream::connect(http.expect("it was found")).expect("it listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let request = format!(
            "{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("it responds");
        let (head, body) = response.split_once("\r\n\r\n").expect("HTTP");
        (head[9..12].parse().expect("a status"), body.to_owned())
    }

    /// Repeats a request that was turned away for want of a leader, as a load balancer would.
    pub(crate) fn ask(&mut self, line: &str, body: &str) -> String {
        let mut response = (0, String::new());
        wait_for("it has caught up", || {
            response = self.request(line, body);
            response.0 != 503
        });
        assert_eq!(response.0, 200, "{}", self.log());
        response.1
    }

    pub(crate) fn terminate(mut self) {
        let kill = format!("kill -TERM {}", self.process.id());
        Command::new("sh")
            .args(["-c", &kill])
            .status()
            .expect("a shell");
        assert!(
            self.process.wait().expect("it ends").success(),
            "{}",
            self.log()
        );
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        self.process.wait().expect("it has ended");
    }
}

pub(crate) fn free_addresses<const N: usize>() -> [String; N] {
    let free = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    free.map(|socket| socket.local_addr().expect("it is bound").to_string())
}

/// Writes the file of the service as it was before dq. Its one note and 2 MB of other data are only in the WAL.
fn write_old_file(path: &Path) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = SqliteConnectOptions::new()
            .filename(path)
            .create_if_missing(true);
        let mut db = SqliteConnection::connect_with(&options)
            .await
            .expect("a file");
        sqlx::migrate!().run(&mut db).await.expect("it migrates");
        db.close().await.expect("it closes");
    });
    let db = rusqlite::Connection::open(path).expect("it opens");
    let keep_wal = rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
    db.set_db_config(keep_wal, true).expect("it is supported");
    let sql = "PRAGMA journal_mode = WAL; CREATE TABLE other AS SELECT randomblob(2000000);
               INSERT INTO note VALUES (1, 'old')";
    db.execute_batch(sql).expect("it is written");
}

#[test]
fn single_instance_keeps_its_notes_and_restarts_beside_a_newer_release() {
    let dir = tempfile::tempdir().expect("a directory");
    let [address] = free_addresses();
    for (note, all) in [
        ("milk", r#"[[1,"milk"]]"#),
        ("tea", r#"[[1,"milk"],[2,"tea"]]"#),
    ] {
        let mut instance = Instance::start(dir.path(), &address, &[]);
        instance.ask("POST /notes", note);
        assert_eq!(instance.ask("GET /notes", ""), all);
        let newer =
            "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
                     SELECT max(version) + 1, 'newer', TRUE, x'00', 0 FROM _sqlx_migrations";
        let pool = Pool::connect(MemStore::new([&address]), "notes").expect("a pool");
        pool.execute(newer, ()).expect("it is recorded");
        instance.terminate();
    }
}

/// As in a new pod, the node's own address leads nowhere, and its peers are missing.
#[test]
fn instance_binds_elsewhere_and_stops_before_it_is_ready() {
    let dir = tempfile::tempdir().expect("a directory");
    let [address, peer, bind] = free_addresses();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sqlx-notes"));
    command.args(["--bind", &bind]);
    let instance = Instance::spawn(command, dir.path(), &address, &[address.clone(), peer]);
    wait_for("it listens", || TcpStream::connect(&bind).is_ok());
    instance.terminate();
}

#[test]
fn notes_survive_a_leader_crash_and_are_never_stale() {
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = free_addresses::<3>();
    let start = |address: &String| Instance::start(dir.path(), address, &addresses);
    let mut instances: Vec<Instance> = addresses.iter().map(start).collect();
    wait_for_voters(&addresses);

    let mut notes = Vec::new();
    let mut write_on_each = |instances: &mut [Instance]| {
        for writer in 0..instances.len() {
            let id = notes.len() + 1;
            notes.push(format!(r#"[{id},"note {id}"]"#));
            assert_eq!(
                instances[writer].ask("POST /notes", &format!("note {id}")),
                id.to_string()
            );
            for reader in &mut *instances {
                assert_eq!(
                    reader.ask("GET /notes", ""),
                    format!("[{}]", notes.join(","))
                );
            }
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

    instances.truncate(1);
    let last = &mut instances[0];
    assert_eq!(last.request("GET /notes", "").0, 503);
    assert_eq!(last.request("GET /livez", "").0, 200);
    assert!(last.ask("GET /metrics", "").contains("dq_requests_total"));
}

#[test]
fn imported_file_reaches_the_instances_that_join() {
    let dir = tempfile::tempdir().expect("a directory");
    write_old_file(&dir.path().join("notes.db"));
    let addresses = free_addresses::<3>();
    let mut first = Instance::start(dir.path(), &addresses[0], &[]);
    first.ask("GET /readyz", "");
    let mut others = [1, 2].map(|index| Instance::start(dir.path(), &addresses[index], &addresses));
    wait_for_voters(&addresses);
    first.terminate();
    for other in &mut others {
        assert_eq!(other.ask("GET /notes", ""), r#"[[1,"old"]]"#);
    }
}

#[test]
fn import_survives_a_kill_at_any_moment() {
    let (kills, mut duration) = (4 * rounds(), None::<Duration>);
    // The first run measures the import, and the others spread their kills over that time.
    for kill in 0..=kills {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, [address]) = (dir.path().join("notes.db"), free_addresses());
        write_old_file(&file);
        let content =
            |dir: &Path| ["notes.db", "notes.db-wal"].map(|it| fs::read(dir.join(it)).expect(it));
        let (original, scratch) = (content(dir.path()), dir.path().join("notes.db.dq-scratch"));

        let instance = Instance::start(dir.path(), &address, &[]);
        wait_for("the import begins", || scratch.exists() || !file.is_file());
        let began = Instant::now();
        match duration {
            Some(duration) => thread::sleep(duration * (kill - 1) / (kills - 1)),
            None => wait_for("the import ends", || !file.is_file()),
        }
        duration.get_or_insert(began.elapsed());
        drop(instance);

        let mut instance = Instance::start(dir.path(), &address, &[]);
        assert_eq!(instance.ask("GET /notes", ""), r#"[[1,"old"]]"#);
        assert!(content(&dir.path().join("dq-imported")) == original);
        assert!(!file.exists() && !scratch.exists());
    }
}

#[test]
fn empty_database_beside_a_file_of_its_name_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let [address] = free_addresses();
    let (file, aside) = (dir.path().join("notes"), dir.path().join("aside"));
    write_old_file(&file);
    let mut instance = Instance::start(dir.path(), &address, &[]);
    assert!(!instance.process.wait().expect("it ends").success());
    assert!(instance.log().contains("./notes was not imported"));

    // Once the database has tables, the file is no obstacle.
    for (from, to) in [(&file, &aside), (&aside, &file)] {
        fs::rename(from, to).expect("moved");
        let mut instance = Instance::start(dir.path(), &address, &[]);
        assert_eq!(instance.ask("GET /notes", ""), "[]");
    }
}

#[test]
fn migration_lock_ends_with_its_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = free_addresses::<2>();
    let builder = dq_server::Node::builder(dir.path().join("first"));
    let node = builder.address(&addresses[0]).start().expect("it starts");
    // The instance's migrator waits for this transaction, and holds the lock meanwhile.
    let mut blocker = node.pool("notes").get().expect("a connection");
    blocker.execute("BEGIN IMMEDIATE", ()).expect("it begins");
    let instance = Instance::start(dir.path(), &addresses[1], &addresses);
    wait_for("it has the lock", || {
        instance.log().contains("starts empty")
    });
    let next = thread::spawn(move || dq_sqlite::lock(&node, "migrations").map(drop));
    drop(instance);
    wait_for("the lock is free", || next.is_finished());
    assert_eq!(next.join().expect("no panic"), Ok(()));
}
