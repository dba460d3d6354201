//! The packaged services: `dq-server` notifies systemd, and runs with the system calls that their units allow.

use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use dq_blackbox::needs;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, free_address};
use dq_blackbox::testutil::{Sql, TIMEOUT, single, wait_for};
use dq_client::{Config, MemStore};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const UNIT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../scripts/package/dq-server.service"
);
const PROXY_UNIT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../scripts/package/dq-proxy.service"
);
const UNDER_FILTER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/under_filter.py");

/// A process that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn systemd_is_notified_on_path_and_abstract_sockets() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("notify").display().to_string();
    for (variable, socket) in [
        (path.clone(), SocketAddr::from_pathname(&path)),
        (format!("@{path}"), SocketAddr::from_abstract_name(&path)),
    ] {
        let socket = UnixDatagram::bind_addr(&socket.expect("an address")).expect("bound");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let receive = || {
            let mut message = [0; 64];
            let size = socket.recv(&mut message).expect("a notification");
            String::from_utf8_lossy(&message[..size]).into_owned()
        };
        let data = tempfile::tempdir().expect("a directory");
        let child = dq_server(["run", "--address", &free_address().expect("a free port")])
            .arg("--dir")
            .arg(data.path())
            .env("NOTIFY_SOCKET", &variable)
            .spawn();
        let node = Running(child.expect("it starts"));
        assert_eq!(receive(), "READY=1\n", "{variable}");
        kill(Pid::from_raw(node.0.id().cast_signed()), Signal::SIGTERM).expect("it runs");
        assert_eq!(receive(), "STOPPING=1\n", "{variable}");
    }
}

#[test]
fn systemd_syscall_filter_allows_a_node_to_run() {
    if cfg!(not(target_arch = "x86_64")) || !Path::new("/usr/include/x86_64-linux-gnu").exists() {
        return dq_blackbox::servers::skip("the numbers of system calls are those of x86-64");
    }
    needs!("python3", "systemd-analyze");
    let dir = tempfile::tempdir().expect("a directory");
    let backups = dir.path().join("backups");
    fs::create_dir(&backups).expect("created");
    let address = free_address().expect("a free port");
    let log = fs::File::create(dir.path().join("log")).expect("created");
    // The databases do not fit into memory, so that pages are read from the disk.
    let child = Command::new("python3")
        .args([UNDER_FILTER, UNIT])
        .arg(Kind::Dq.program().expect("it is built"))
        .args(["run", "--memory", "8M", "--backup-every", "1s"])
        .args(["--address", &address])
        .arg("--dir")
        .arg(dir.path().join("data"))
        .arg("--backup-to")
        .arg(&backups)
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("it starts");
    let mut node = Running(child);
    let config = Config::new().acquire_timeout(TIMEOUT);
    let pool = config
        .connect(MemStore::new([address]), "db")
        .expect("connects");
    pool.run("CREATE TABLE t (body BLOB)");
    for _ in 0..8 {
        pool.run(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
             INSERT INTO t SELECT randomblob(4000) FROM n",
        );
    }
    let sum = pool.query("SELECT sum(length(body)) FROM t", (), |row| {
        row.get::<i64>(0)
    });
    let log = || fs::read_to_string(dir.path().join("log")).expect("it is text");
    assert_eq!(
        sum.unwrap_or_else(|error| panic!("{error}: {}", log())),
        [32_000_000]
    );
    wait_for(TIMEOUT, "a backup", || log().contains("is in"));

    let id = Pid::from_raw(node.0.id().try_into().expect("a process id"));
    kill(id, Signal::SIGTERM).expect("it runs");
    let ended = node.0.wait().expect("it ends");
    assert!(ended.success(), "{ended}: {}", log());
}

#[test]
fn proxy_runs_as_its_unit_says() {
    if cfg!(not(target_arch = "x86_64")) || !Path::new("/usr/include/x86_64-linux-gnu").exists() {
        return dq_blackbox::servers::skip("the numbers of system calls are those of x86-64");
    }
    needs!("python3", "systemd-analyze");
    let dir = tempfile::tempdir().expect("a directory");
    let binary = Kind::Dq.program().expect("it is built");
    let unit = fs::read_to_string(PROXY_UNIT).expect("it is text");
    let unit = unit.replace("/usr/bin/dq-server", &binary.to_string_lossy());
    let copy = dir.path().join("dq-proxy.service");
    fs::write(&copy, &unit).expect("written");
    let mut verify = Command::new("systemd-analyze");
    let (is_valid, findings) = verify.args(["verify", "--man=no"]).arg(copy).outcome();
    assert!(is_valid && !findings.contains("dq-proxy"), "{findings}");

    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("bound");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    // With credentials, it asks the kernel who connects.
    dq_blackbox::assert_contains!(
        unit,
        "\nRestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK "
    );
    let secret = dir.path().join("secret");
    Command::new(&binary).arg("secret").arg(&secret).succeeds();
    let node = single(&[&format!("--secret-file={}", secret.display())]);
    let address = free_address().expect("a free port");
    let start = unit.lines().find_map(|it| it.strip_prefix("ExecStart="));
    let script = format!(r#"exec python3 "$@" {}"#, start.expect("it is there"));
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh", UNDER_FILTER, PROXY_UNIT]);
    command.envs([("LISTEN", &*address), ("DQ_SERVER", node.address())]);
    command.env("DQ_SECRET_FILE", secret);
    let mut proxy = Running(command.env("NOTIFY_SOCKET", path).starts());
    let mut message = [0; 8];
    socket.recv(&mut message).expect("a notification");
    assert_eq!(&message, b"READY=1\n");

    let config = Config::new().acquire_timeout(TIMEOUT);
    let pool = config.connect(MemStore::new([address]), "db");
    pool.expect("connects").run("CREATE TABLE t (n)");
    kill(Pid::from_raw(proxy.0.id().cast_signed()), Signal::SIGTERM).expect("it runs");
    assert!(proxy.0.wait().expect("it ends").success());
}
