//! Rows that the proxy holds back in go-dqlite's transactions, in memory and in files.

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};

use dq_blackbox::assert_contains;
use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::program::Run;
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{Sql, TIMEOUT, pool, proxy, single, start, wait_for};
use dq_blackbox::wire::{Wire, exec, query};
use dq_wire::header::response_type::ROWS;

use super::transactions::{ENDLESS, opened};

/// A proxy with 64 MiB of memory, of which rows take 2 MiB before they go to files.
struct SmallProxy {
    server: Server,
    _group: MemoryGroup,
}

impl SmallProxy {
    fn start_or_skip(node: &Server) -> Option<SmallProxy> {
        let group = MemoryGroup::new_or_skip(64 << 20)?;
        let options = Options {
            memory_group: Some(group.members()),
            ..Options::default()
        };
        Some(SmallProxy {
            server: Server::start_proxy([node], options).expect("starts"),
            _group: group,
        })
    }

    fn pid(&self) -> u32 {
        self.server.pid().expect("it runs")
    }

    /// Returns the file of a row, once it has content.
    fn file(&self) -> Option<PathBuf> {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("it runs");
        descriptors.flatten().map(|it| it.path()).find(|path| {
            fs::read_link(path).is_ok_and(|it| it.to_string_lossy().contains("/dq-proxy."))
                && path.metadata().is_ok_and(|it| it.len() > 0)
        })
    }
}

/// Opens a transaction that has written something.
fn writing(server: &Server) -> Wire {
    let mut wire = opened(server, b"volatile");
    wire.exec("CREATE TABLE IF NOT EXISTS t (n)");
    wire.exec("BEGIN; INSERT INTO t VALUES (1)");
    wire
}

/// Checks that the rest of a transaction is refused, and that none of it has been stored.
fn check_rolled_back(mut wire: Wire, node: &Server) {
    wire.refusal(&exec("INSERT INTO t VALUES (2)"));
    wire.refusal(&exec("COMMIT"));
    wire.exec("INSERT INTO t VALUES (4)");
    assert_eq!(pool([node], "app").number("SELECT sum(n) FROM t"), 4);
}

fn check_rows_equal(node: &Server, proxy: &Server) {
    let sizes = "VALUES (70000), (3), (20000000), (300000), (65000), (9000000)";
    let sql = format!(
        "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 210000)
        SELECT substr((SELECT group_concat(printf('%99d', n)) FROM c), 1, column1) FROM ({sizes})"
    );
    let responses = [node, proxy].map(|server| {
        let mut wire = opened(server, b"volatile");
        wire.exec("BEGIN");
        wire.send(&[query(&sql), exec("COMMIT")].concat())
            .expect("sent");
        let frames = std::iter::repeat_with(|| wire.response().expect("it is open"));
        let rows = frames.take_while(|frame| frame.header.kind == ROWS);
        Vec::from_iter(rows.map(|frame| frame.to_bytes())).concat()
    });
    assert!(responses[0].len() > 29_435_000 && responses[0] == responses[1]);
}

#[test]
fn rows_that_waited_in_memory_equal_the_nodes() {
    let node = single(&[]);
    check_rows_equal(&node, &proxy([&node]));
}

#[test]
#[ignore = "needs root"]
fn rows_that_waited_in_files_equal_the_nodes() {
    let node = single(&[]);
    if let Some(proxy) = SmallProxy::start_or_skip(&node) {
        check_rows_equal(&node, &proxy.server);
    }
}

#[test]
#[ignore = "needs root"]
fn row_that_exceeds_the_memory_is_held_back() {
    let mut node = single(&[]);
    let Some(proxy) = SmallProxy::start_or_skip(&node) else {
        return;
    };
    let mut wire = writing(&proxy.server);
    let sql = format!("{ENDLESS} SELECT zeroblob(80000000) FROM c");
    wire.send(&query(sql)).expect("sent");
    assert_eq!(wire.response().expect("it lives").failure(), None);
    node.kill().expect("killed");
    let mut frames = std::iter::repeat_with(|| wire.response().expect("it is open"));
    let failure = frames.find_map(|frame| frame.failure());
    assert_eq!(failure.expect("the rows are endless").0, 517);
}

#[test]
#[ignore = "needs root"]
fn row_that_fits_nowhere_ends_its_transaction_and_not_the_proxy() {
    let node = single(&[]);
    let Some(proxy) = SmallProxy::start_or_skip(&node) else {
        return;
    };
    (Command::new("prlimit").args(["--fsize=1000000", "--pid"]))
        .arg(proxy.pid().to_string())
        .succeeds();
    let mut wire = writing(&proxy.server);
    let (code, why) = wire.refusal(&query("SELECT zeroblob(80000000)"));
    assert_eq!(code, 13);
    assert_contains!(why, "no room for a row");
    check_rolled_back(wire, &node);
    // These begin in files, and go on in the memory that the failed row has given back.
    check_rows_equal(&node, &proxy.server);
}

#[test]
#[ignore = "needs root"]
fn damaged_file_ends_the_transaction_and_not_the_connection() {
    // A connection's bytes beyond the first 20 MB wait for this lock.
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock().expect("not poisoned");
    let shared = Arc::clone(&gate);
    let relay = Proxy::start_with(
        |link| link.forward_bytes(|_| {}),
        move |link| {
            if io::copy(&mut (&link.node).take(20_000_000), &mut &link.client)? == 20_000_000 {
                drop(shared.lock());
            }
            io::copy(&mut &link.node, &mut &link.client).map(drop)
        },
    );
    let node = start(Kind::Dq, relay.in_front_of(Options::default()));
    let Some(proxy) = SmallProxy::start_or_skip(&node) else {
        return;
    };
    let mut wire = writing(&proxy.server);
    wire.send(&query("SELECT zeroblob(21000000)"))
        .expect("sent");
    wait_for(TIMEOUT, "a file", || proxy.file().is_some());
    let file = OpenOptions::new()
        .write(true)
        .open(proxy.file().expect("the row is incomplete"));
    (file.expect("opened").write_all_at(b"x", 1000)).expect("written");
    drop(closed);
    let (code, why) = (wire.response().expect("it is open").failure()).expect("a failure");
    assert_eq!(code, 517);
    assert_contains!(why, "has lost a row");
    check_rolled_back(wire, &node);
}
