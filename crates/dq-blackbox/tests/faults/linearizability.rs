//! Linearizability of real clusters under crashes, process pauses, partitions, bad networks and a full disk.
//!
//! For a longer run or another seed:
//!
//! ```text
//! DQ_FAULTS_SECONDS=3600 DQ_SEED=7 cargo test --workspace --test faults \
//!     three_nodes_under_faults_are_linearizable_with_quorum_reads -- --nocapture
//! ```

use std::path::Path;
use std::time::{Duration, Instant};

use dq_blackbox::faults::checked::{SCRATCH, check, checker, in_networks, under_faults};
use dq_blackbox::faults::history::{Action, History, OpOutcome, Operation};
use dq_blackbox::faults::{self, Testbed};
use dq_blackbox::servers::{Kind, find_in_path_or_skip};
use dq_blackbox::testutil::{Sql, build_go};
use dq_blackbox::{assert_contains, or_return};
use dq_client::{Connection, MemStore, Member, NodeStore};

fn on_dq(nodes: usize, reads: &str, seconds: u64, seed: u64) {
    under_faults(&vec![Kind::Dq; nodes], false, reads, seconds, seed);
}

#[test]
fn three_nodes_under_faults_are_linearizable_with_quorum_reads() {
    on_dq(3, "quorum", 45, 1);
}

#[test]
fn three_nodes_under_faults_are_linearizable_with_lease_reads() {
    on_dq(3, "lease", 45, 2);
}

#[test]
fn five_nodes_under_faults_are_linearizable_with_quorum_reads() {
    on_dq(5, "quorum", 30, 3);
}

/// Keeps a client from learning of other members. It would otherwise find the successor, and give up on its request.
struct OnlyNode(MemStore);

impl NodeStore for OnlyNode {
    fn get(&self) -> dq_client::Result<Vec<Member>> {
        self.0.get()
    }

    fn set(&self, _: &[Member]) -> dq_client::Result<()> {
        Ok(())
    }
}

/// Suspends a leader. When it resumes, partitioned by then, it finds a read that was sent after its successor
/// acknowledged a write. Unless it confirms its leadership first, the result is stale.
fn deposed_in_its_sleep(reads: &str, explained: bool) {
    let checker = or_return!(checker());
    let path = Path::new(SCRATCH).join(format!("deposed-{reads}.jsonl"));
    let history = History::create(&path).expect("the history can be made");
    if !in_networks(&[Kind::Dq], || ask_the_deposed(reads, &history)) {
        return;
    }
    history.finish().expect("the history can be written");
    let (code, text) = check(checker, &path);
    assert_eq!(code, Some(i32::from(!explained)), "{reads}: {text}");
    let _ = std::fs::remove_file(path);
}

fn ask_the_deposed(reads: &str, history: &History) {
    let testbed = Testbed::start(3, 0, &["--roles", "off", "--reads", reads], 1);
    let leader = testbed.leader(Duration::from_secs(20)).expect("one leads");
    let record = |process, action, invoked| {
        history.record(&Operation {
            process,
            action,
            key: 1,
            outcome: OpOutcome::Ok,
            old: false,
            invoked,
            returned: history.now(),
        });
    };
    let sql = "INSERT OR REPLACE INTO registers VALUES (1, ?)";
    let addresses = testbed.addresses();
    let pool = faults::connect(&faults::short_timeouts(), &addresses, "deposed");
    pool.run("CREATE TABLE registers (id INTEGER PRIMARY KEY, value)");
    let invoked = history.now();
    pool.run_with(sql, (1,));
    record(0, Action::Write(1), invoked);

    let long_timeout = faults::short_timeouts().request_timeout(Some(Duration::from_secs(10)));
    let one = &addresses[leader..=leader];
    let ask = |connection: &mut Connection| {
        connection.query_row("SELECT value FROM registers", (), |row| row.get::<i64>(0))
    };
    let only = OnlyNode(MemStore::new(one));
    let readers = long_timeout.connect(only, "deposed").expect("it leads");
    let mut reader = readers.get().expect("a connection");
    assert_eq!(ask(&mut reader).expect("read"), Some(1));

    testbed.cut_from_nodes(leader, true, true);
    testbed.servers[leader].pause().expect("it can be frozen");
    let others = testbed.addresses_without(leader);
    let successor = faults::connect(&faults::short_timeouts(), &others, "deposed");
    let deadline = Instant::now() + Duration::from_secs(30);
    let written = loop {
        let invoked = history.now();
        match successor.execute(sql, (2,)) {
            Ok(_) => break invoked,
            Err(error) => assert!(Instant::now() < deadline, "no successor: {error}"),
        }
    };
    record(0, Action::Write(2), written);

    std::thread::scope(|scope| {
        let invoked = history.now();
        let response = scope.spawn(|| ask(&mut reader));
        // Long enough for the read to have arrived when the node wakes up.
        std::thread::sleep(Duration::from_millis(200));
        testbed.servers[leader].resume().expect("it resumes");
        if let Ok(value) = response.join().expect("no panic") {
            record(1, Action::Read(value), invoked);
        }
    });
}

#[test]
fn deposed_leader_serves_no_stale_quorum_read() {
    deposed_in_its_sleep("quorum", true);
}

#[test]
fn deposed_leader_serves_no_stale_lease_read() {
    deposed_in_its_sleep("lease", true);
}

/// The behaviour of C dqlite, which shows that this test can fail.
#[test]
fn deposed_leader_serves_stale_unconfirmed_reads() {
    deposed_in_its_sleep("leader", false);
}

#[test]
fn checker_can_be_built_and_run_concurrently() {
    let go = or_return!(find_in_path_or_skip("go"));
    let directory = tempfile::tempdir().expect("a directory");
    let history = directory.path().join("history.jsonl");
    std::fs::write(&history, "").expect("it can be written");
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let checker =
                    build_go(&go, "linearize", directory.path()).expect("it can be built");
                // Another test may still be building it.
                for _ in 0..50 {
                    let (code, text) = check(&checker, &history);
                    assert_eq!(code, Some(0), "{text}");
                }
            });
        }
    });
}

#[test]
fn checker_rejects_non_linearizable_histories() {
    let checker = or_return!(checker());
    let verdict = |name: &str, lines: &[&str]| {
        let path = Path::new(SCRATCH).join(format!("history-{name}.jsonl"));
        std::fs::write(&path, lines.join("\n")).expect("it can be written");
        let verdict = check(checker, &path);
        let _ = std::fs::remove_file(path);
        verdict
    };
    let write =
        r#"{"process":1,"kind":"write","key":"r1","value":7,"outcome":"ok","invoke":1,"return":2}"#;
    let stale = r#"{"process":2,"kind":"read","key":"r1","value":null,"outcome":"ok","invoke":3,"return":4}"#;
    let (code, text) = verdict("stale", &[write, stale]);
    assert_eq!(code, Some(1), "{text}");
    assert_contains!(text, "key r1: NOT linearizable");

    // The same read is valid while the write is under way, and if its outcome is unknown.
    let during = stale.replace(r#""invoke":3"#, r#""invoke":2"#);
    assert_eq!(verdict("during", &[write, &during]).0, Some(0));
    let unknown = write.replace("\"ok\"", "\"unknown\"");
    assert_eq!(verdict("unknown", &[&unknown, stale]).0, Some(0));

    // But once the value has been seen it stays.
    let seen = stale.replace("null", "7");
    let late = |line: &str| line.replace(":3,", ":5,").replace(":4}", ":6}");
    let later = late(stale);
    assert_eq!(verdict("back", &[&unknown, &seen, &later]).0, Some(1));

    // Two clients that both replaced the same value.
    let cas = |process: u8, value: u8| {
        format!(
            r#"{{"process":{process},"kind":"cas","key":"r1","value":{value},"expected":7,"swapped":true,"outcome":"ok","invoke":3,"return":4}}"#
        )
    };
    assert_eq!(verdict("cas", &[write, &cas(1, 8)]).0, Some(0));
    assert_eq!(verdict("cas2", &[write, &cas(1, 8), &cas(2, 9)]).0, Some(1));
    // A stale read must have been true at some point.
    let older = seen.replace("\"outcome\"", "\"old\":true,\"outcome\"");
    let again = write
        .replace(":7,", ":8,")
        .replace(":1,\"r", ":3,\"r")
        .replace(":2}", ":4}");
    let of_seven = late(&older);
    assert_eq!(verdict("old", &[write, &again, &of_seven]).0, Some(0));
    let proven = of_seven.replace("\"old\":true,", "");
    assert_eq!(verdict("proven", &[write, &again, &proven]).0, Some(1));
    let never = of_seven.replace(":7,", ":9,");
    assert_eq!(verdict("never", &[write, &again, &never]).0, Some(1));
    // A value that was seen has been written, so it stays.
    let seen_early = older.replace(":3,", ":2,");
    assert_eq!(verdict("early", &[&unknown, &seen_early]).0, Some(0));
    let gone = verdict("gone-again", &[&unknown, &seen_early, &later]);
    assert_eq!(gone.0, Some(1), "{}", gone.1);
    let written = write.replace("\"outcome\"", "\"old\":true,\"outcome\"");
    assert_eq!(verdict("written", &[&written]).0, Some(2));

    // An acknowledged element that is gone.
    let added = write.replace("write", "add").replace(":7,", ":1,");
    let gone = stale.replace("read", "has");
    assert_eq!(verdict("gone", &[&added, &gone]).0, Some(1));

    assert_eq!(verdict("nonsense", &["{}"]).0, Some(2));
}
