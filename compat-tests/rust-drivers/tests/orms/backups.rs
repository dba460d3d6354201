//! Three instances of the example back themselves up, and `dq-server` restores that.
//!
//! The binary is `DQ_BINARY`, or the one in the same target directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};
use std::{env, fs, thread};

use dq_server::dq_client::{Cluster, Config, MemStore};
use tempfile::TempDir;

use crate::example::{Instance, free_addresses};
use crate::waiting::{wait_for, wait_for_voters};

const EXAMPLE: &str = env!("CARGO_BIN_EXE_sqlx-notes");

/// A note that the service has acknowledged.
#[derive(Debug, Clone, Copy)]
struct Note {
    id: i64,
    sent: SystemTime,
    acknowledged: SystemTime,
}

struct Service {
    instances: [Mutex<Option<Instance>>; 3],
    addresses: [String; 3],
    notes: Mutex<Vec<Note>>,
    location: &'static str,
    /// The public key, if the backups are encrypted. The private one is in the file `key`.
    public_key: Option<String>,
    /// The whole environment of its processes.
    variables: Vec<(&'static str, String)>,
    dir: TempDir,
}

impl Service {
    fn new(location: &'static str) -> Service {
        Service {
            instances: Default::default(),
            addresses: free_addresses(),
            notes: Mutex::default(),
            location,
            public_key: None,
            variables: Vec::new(),
            dir: tempfile::tempdir().expect("a directory"),
        }
    }

    fn command(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Command {
        let mut command = Command::new(program.as_ref());
        command.env_clear().envs(self.variables.clone());
        command.current_dir(&self.dir).args(arguments);
        command
    }

    fn dq_server(&self, arguments: &[&str]) -> Command {
        let beside = Path::new(EXAMPLE).with_file_name("dq-server");
        self.command(
            env::var_os("DQ_BINARY").map_or(beside, PathBuf::from),
            arguments,
        )
    }

    fn spawn(&self, command: Command, index: usize) -> Instance {
        Instance::spawn(
            command,
            self.dir.path(),
            &self.addresses[index],
            &self.addresses,
        )
    }

    fn start(&self, index: usize) {
        let mut command = self.command(EXAMPLE, &["--backup-to", self.location]);
        if let Some(key) = &self.public_key {
            command.args(["--backup-encrypt-to", key]);
        }
        *self.instances[index].lock().unwrap() = Some(self.spawn(command, index));
    }

    /// Takes an instance out of the load. The others keep writing.
    fn take(&self, index: usize) -> Instance {
        self.instances[index]
            .lock()
            .unwrap()
            .take()
            .expect("it runs")
    }

    fn leader(&self) -> usize {
        let cluster = Cluster::new(Config::new(), MemStore::new(&self.addresses));
        let mut found = None;
        wait_for("a node leads", || {
            let address = cluster.leader().map(|it| it.address).unwrap_or_default();
            found = self.addresses.iter().position(|it| *it == address);
            found.is_some()
        });
        found.expect("it was found")
    }

    /// Tries to add a note through one instance.
    fn write(&self, index: usize) -> Option<Note> {
        let sent = SystemTime::now();
        let (status, id) = self.instances[index]
            .lock()
            .unwrap()
            .as_mut()?
            .request("POST /notes", "note");
        let note = (status == 200).then(|| Note {
            id: id.parse().expect("an id"),
            sent,
            acknowledged: SystemTime::now(),
        });
        self.notes.lock().unwrap().extend(note);
        note
    }

    /// Returns the ids of the restored notes, and the time of that state.
    fn restore(&self, when: &str) -> Result<(BTreeSet<i64>, SystemTime), String> {
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = self.dq_server(&["restore", when, self.location, "--to"]);
        command.arg(dir.path().join("out"));
        let printed = output(command.args(self.public_key.as_ref().map(|_| "--identity=key")))?;
        let (_, time) = printed.split_once("restored to ").expect("it has the time");
        let read = || -> rusqlite::Result<_> {
            let db = rusqlite::Connection::open(dir.path().join("out/notes"))?;
            db.prepare("SELECT id FROM note")?
                .query_map((), |row| row.get(0))?
                .collect()
        };
        let ids = read().map_err(|error| error.to_string())?;
        Ok((ids, humantime::parse_rfc3339(time.trim()).expect("a time")))
    }

    /// Adds a note through one instance, and returns the latest state once the backup has that note.
    fn save(&self, index: usize) -> (BTreeSet<i64>, SystemTime) {
        let (mut note, mut state) = (None, None);
        wait_for("a note is backed up", || {
            thread::sleep(Duration::from_millis(200));
            note = note.or_else(|| self.write(index));
            state = self
                .restore("--latest")
                .inspect_err(|why| println!("{why}"))
                .ok();
            note.zip(state.as_ref())
                .is_some_and(|(note, (ids, _))| ids.contains(&note.id))
        });
        state.expect("it was restored")
    }

    /// Kills the leader, and restarts each instance. Returns what the backup had in between.
    fn disrupt(&self) -> Vec<(BTreeSet<i64>, SystemTime)> {
        let mut states = vec![self.save(0)];
        let leader = self.leader();
        drop(self.take(leader));
        states.push(self.save((leader + 1) % 3));
        self.start(leader);
        states.push(self.save(leader));
        for index in 0..3 {
            self.take(index).terminate();
            self.start(index);
            states.push(self.save(index));
        }
        states
    }

    fn check_backups_under_load(&self) {
        (0..3).for_each(|index| self.start(index));
        wait_for_voters(&self.addresses);
        let states = thread::scope(|scope| {
            let disrupting = scope.spawn(|| self.disrupt());
            thread::scope(|load| {
                for index in 0..3 {
                    let disrupting = &disrupting;
                    load.spawn(move || {
                        while !disrupting.is_finished() {
                            self.write(index);
                            thread::sleep(Duration::from_millis(20));
                        }
                    });
                }
            });
            disrupting.join().expect("no panic")
        });
        let leader = self.leader();
        wait_for("a last note", || self.write(leader).is_some());
        (1..=3).for_each(|offset| self.take((leader + offset) % 3).terminate());

        let notes = self.notes.lock().unwrap();
        let (latest, _) = self.restore("--latest").expect("it is restored");
        assert!(notes.iter().all(|note| latest.contains(&note.id)));
        for (ids, time) in states {
            let at = format!("--at={}", humantime::format_rfc3339_millis(time));
            for note in notes.iter() {
                // A state gets its time within 5 s of being confirmed, rounded to a millisecond.
                let is_earlier = note.acknowledged + Duration::from_secs(5) < time;
                let is_later = note.sent > time + Duration::from_millis(1);
                let is_wrong = if ids.contains(&note.id) {
                    is_later
                } else {
                    is_earlier
                };
                assert!(!is_wrong, "{note:?} with {at}");
            }
            assert_eq!(self.restore(&at), Ok((ids, time)));
        }
    }
}

/// Returns a command's standard output, or if it fails, its standard error.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    output
        .status
        .success()
        .then(|| text(&output.stdout))
        .ok_or_else(|| text(&output.stderr))
}

#[test]
fn backups_in_a_directory_survive_faults_and_rebuild_the_cluster() {
    let service = Service::new("backups");
    let dir = service.dir.path();
    fs::create_dir(dir.join("backups")).expect("created");
    service.check_backups_under_load();
    let (before, _) = service.restore("--latest").expect("it is restored");

    // These are the manual's steps after all machines are lost.
    for address in &service.addresses {
        fs::remove_dir_all(dir.join(address)).expect("removed");
    }
    let servers = [0, 1, 2].map(|index| service.spawn(service.dq_server(&["run"]), index));
    wait_for_voters(&service.addresses);
    let restore = [
        "restore",
        "--server",
        &service.addresses[0],
        "--latest",
        "backups",
    ];
    output(&mut service.dq_server(&restore)).expect("it is restored");
    fs::remove_file(dir.join("backups/dq-cluster")).expect("removed");
    servers.into_iter().for_each(Instance::terminate);
    (0..3).for_each(|index| service.start(index));
    let (after, _) = service.save(0);
    assert!(after.is_superset(&before) && after.len() > before.len());
}

/// Needs `age-keygen`, and moto in `DQ_PYTHON`. `scripts/soak` runs it, since its features take minutes to build.
#[test]
#[cfg(all(feature = "s3", feature = "encryption"))]
fn encrypted_backups_in_s3_survive_faults() {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    // `tests` is a link from the copy of the package that Cargo builds.
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/../../python/s3_server.py"
    );
    let mut python = Command::new(env::var_os("DQ_PYTHON").expect("DQ_PYTHON is set"));
    // It exits when its input is closed.
    python
        .args(["-B", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut moto = python.spawn().expect("it starts");
    let url = BufReader::new(moto.stdout.as_mut().expect("piped"))
        .lines()
        .next();

    let mut service = Service::new("s3://bucket/p");
    service.variables = vec![
        (
            "AWS_ENDPOINT_URL_S3",
            url.expect("moto runs").expect("text"),
        ),
        ("AWS_ACCESS_KEY_ID", "dummy".into()),
        ("AWS_SECRET_ACCESS_KEY", "dummy".into()),
        ("AWS_EC2_METADATA_DISABLED", "true".into()),
    ];
    let keygen = |option| {
        output(
            Command::new("age-keygen")
                .arg(option)
                .arg(service.dir.path().join("key")),
        )
    };
    service.public_key = Some(keygen("-o").and_then(|_| keygen("-y")).expect("a key"));
    service.check_backups_under_load();

    service.public_key = None;
    let refusal = service.restore("--latest").expect_err("it needs the key");
    assert!(refusal.contains("encrypted"), "{refusal}");
    moto.wait().expect("it ends");
}
