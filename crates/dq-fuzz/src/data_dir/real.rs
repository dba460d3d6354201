//! Starts a real node, with threads and files, as an application would.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use dq_raft::disk::Disk;
use dq_raft::log::rebuild::{REBUILT_FILE, Rebuild};
use dq_raft::testing::sim_disk::SimDisk;
use dq_server::internals::{BOOTSTRAP_ID, Dial};
use dq_server::{BindAddr, Node, StartError};
use dq_wire::header::{Header, PROTOCOL_V1};
use dq_wire::request::Request;
use dq_wire::response::Response;

use super::initial::Files;
use crate::coverage::Coverage;
use crate::harness::{open, query, request};

/// How long to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A dialer whose connections are always refused.
#[derive(Debug)]
struct RefusingDialer;

impl Dial for RefusingDialer {
    fn dial(&self, _: &str, _: Duration) -> io::Result<OwnedFd> {
        Err(io::ErrorKind::ConnectionRefused.into())
    }
}

/// Returns the record of a rebuild that has just happened. With it, a damaged node refuses at once, instead of waiting 12 s for
/// members that do not exist.
fn recent_rebuild() -> Vec<u8> {
    let rebuild = Rebuild {
        time: UNIX_EPOCH.elapsed().expect("the clock is set").as_secs(),
        ..Rebuild::default()
    };
    let disk = SimDisk::default();
    rebuild.begin(&disk).expect("the disk works");
    disk.read(REBUILT_FILE, 4096).expect("it is recorded")
}

/// Starts a node on files, and sends it requests.
pub(super) fn start(files: &Files, recovery: bool, coverage: &mut Coverage) {
    let memory = Path::new("/dev/shm");
    let dir = if memory.is_dir() {
        tempfile::tempdir_in(memory)
    } else {
        tempfile::tempdir()
    }
    .expect("a directory can be made");
    std::fs::write(dir.path().join(REBUILT_FILE), recent_rebuild()).expect("a file can be made");
    for (name, content) in files {
        std::fs::write(dir.path().join(name), content).expect("a file can be made");
    }
    let started = Node::builder(dir.path())
        .id(BOOTSTRAP_ID)
        .address("127.0.0.1:9131")
        .roles(None)
        .bind(BindAddr::Abstract(Vec::new()))
        .network_latency(Duration::from_millis(20))
        .auto_recovery(recovery)
        .dialer(RefusingDialer)
        .start();
    match started {
        Ok(node) => {
            coverage.note("a real start");
            exercise(&node);
            // The node may already have stopped on an entry that cannot be applied.
            let _ = node.stop();
        }
        Err(error) => {
            coverage.note("a real start is refused");
            assert!(!error.to_string().is_empty());
            if matches!(error, StartError::Directory(_) | StartError::Recover(_)) && !recovery {
                for (name, content) in files {
                    let now = std::fs::read(dir.path().join(name)).unwrap_or_default();
                    assert!(
                        now == *content,
                        "startup modified {name} and then failed: {error}"
                    );
                }
            }
        }
    }
}

/// Asks who the leader is, then tries to read a database.
fn exercise(node: &Node) {
    let BindAddr::Abstract(name) = node.local_addr() else {
        return;
    };
    let Ok(mut stream) =
        SocketAddr::from_abstract_name(name).and_then(|addr| UnixStream::connect_addr(&addr))
    else {
        return;
    };
    let set_timeout = stream.set_read_timeout(Some(RESPONSE_TIMEOUT));
    set_timeout.expect("a socket has this option");
    let requests = [
        request(&Request::Leader),
        open(b"test.db"),
        query("SELECT * FROM sqlite_schema"),
        query("PRAGMA integrity_check(1)"),
    ];
    let bytes = [&PROTOCOL_V1.to_le_bytes()[..], &requests.concat()].concat();
    if stream.write_all(&bytes).is_err() {
        return;
    }
    for _ in &requests {
        let mut head = [0; Header::SIZE];
        if let Err(error) = stream.read_exact(&mut head) {
            // The node may exit if it cannot apply its log, but it must not hang.
            assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "no response");
            return;
        }
        let header = Header::decode(&head).expect("8 bytes");
        let mut body = Vec::new();
        let size = header.body_size();
        if (&stream).take(size).read_to_end(&mut body).is_err() || body.len() as u64 != size {
            return;
        }
        Response::decode(&header, &body).expect("responses can be decoded");
    }
}
