//! Data directories that are corrupt or belong to another node. Startup must name the file and the remedy, change
//! nothing and exit with a non-zero status, as `dq-server check` predicts. Similar but valid directories must start.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use dq_blackbox::conformance::Connection;
use dq_blackbox::directory::{self, Files, check_as, files, restore};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, lead_again, pool, single, voters};
use dq_blackbox::{assert_contains, needs};
use dq_wire::disk::names::FileName;
use dq_wire::disk::segment::{Batches, SEGMENT_HEAD};

const ROWS: i64 = 300;

fn count(server: &Server) -> i64 {
    pool([server], "directories").number("SELECT count(*) FROM t")
}

fn fill(server: &Server) {
    let pool = pool([server], "directories");
    pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY, b)");
    for a in 0..ROWS {
        pool.run_with("INSERT INTO t VALUES (?, hex(randomblob(400)))", (a,));
    }
}

/// Starts a node with another id and address on a server's directory. It has to fail by itself. Returns its last line.
fn start_as(server: &Server, id: u64, address: &str) -> String {
    let mut child = dq_server(["run", "--id", &id.to_string()])
        .args(["--address", address, "--dir"])
        .arg(server.data_dir())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    let deadline = Instant::now() + TIMEOUT;
    while child.try_wait().expect("it can be asked").is_none() {
        if Instant::now() > deadline {
            child.kill().expect("it can be killed");
            child.wait().expect("it ends");
            panic!("the deadline expired, and the node still runs");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let output = child.wait_with_output().expect("it has ended");
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{log}");
    log.lines().last().expect("it says something").to_owned()
}

/// Checks that a start as this node is refused with these words, as `check` predicts, and changes
/// nothing.
fn is_refused_as(server: &Server, id: u64, address: &str, words: &[&str]) {
    let dir = server.data_dir();
    let before = directory::content(&dir);
    let (starts, text) = check_as(&dir, Some((id, address)));
    assert!(!starts, "{text}");
    let last = start_as(server, id, address);
    for word in words {
        assert_contains!(text, word);
        assert_contains!(last, word);
    }
    assert!(last.contains(&*dir.to_string_lossy()), "{last}");
    assert!(directory::content(&dir) == before, "nothing was changed");
}

#[test]
fn foreign_directory_is_rejected_unmodified() {
    let mut server = single(&[]);
    fill(&server);
    server.stop().expect("stops");
    let other = free_address().expect("a port");
    let member = format!("node 1 at {}", server.address());
    let words = ["dq-node: ", "directory of node 1", &member, "give node 5"];
    is_refused_as(&server, 5, &other, &words);
    is_refused_as(&server, 5, server.address(), &words);
    let (starts, text) = check_as(&server.data_dir(), Some((1, server.address())));
    assert!(starts && text.contains(&member), "{text}");
    server.start_again().expect("node 1 starts");
    assert_eq!(count(&server), ROWS);
    // After a crash there would be something to repair, which is not done either.
    server.kill().expect("killed");
    is_refused_as(&server, 5, &other, &words);
    // The operator can overrule the refusal with the file.
    fs::write(server.data_dir().join("dq-node"), "5").expect("written");
    assert!(check_as(&server.data_dir(), Some((5, &other))).0);
}

#[test]
#[ignore = "needs C dqlite"]
fn foreign_c_directory_is_rejected() {
    needs!(Kind::C);
    let mut server = Server::start_single(Kind::C).expect("starts");
    fill(&server);
    server.kill().expect("killed");
    server.change_kind(Kind::Dq).expect("it is down");
    // C dqlite writes no id, but no other server has this address.
    let words = ["dq-node: ", "another node", "node 1 at ", "write 5 into"];
    is_refused_as(&server, 5, server.address(), &words);
    lead_again(&mut server);
    assert_eq!(count(&server), ROWS);
}

#[test]
fn removed_node_still_starts() {
    let mut servers = voters(&[Kind::Dq; 2], &Options::quick(1));
    fill(&servers[0]);
    cluster(&servers[..1]).remove(2).expect("leaves");
    let removed = &mut servers[1];
    removed.kill().expect("killed");
    removed.start_again().expect("it starts");
    removed.stop().expect("it stops");
    // In directories from before this file existed, the log reveals the owner.
    fs::remove_file(removed.data_dir().join("dq-node")).expect("removed");
    removed.start_again().expect("it starts");
}

#[test]
fn locked_directory_is_rejected_and_its_node_continues() {
    let server = single(&[]);
    fill(&server);
    let process = format!("process {}", server.pid().expect("it runs"));
    let other = free_address().expect("a port");
    let before = directory::content(&server.data_dir());
    for id in [1, 5] {
        let last = start_as(&server, id, &other);
        let lock = server.data_dir().join("dqlite-lock");
        assert_contains!(last, &*lock.to_string_lossy(), &process, "stop that node");
    }
    assert!(directory::content(&server.data_dir()) == before);
    let (_, text) = directory::check(&server);
    let locked = format!("dqlite-lock: locked by {process}");
    assert_contains!(text, &locked);
    assert_eq!(count(&server), ROWS);
}

#[test]
fn corrupt_snapshots_are_reported_unmodified() {
    // Two snapshots, and a log that begins after the first entries.
    let mut server = single(&["--snapshot-threshold=50", "--snapshot-trailing=50"]);
    fill(&server);
    server.stop().expect("stops");
    let dir = server.data_dir();
    let (content, names) = (files(&dir), directory::snapshots(&dir));
    let [older @ .., newest] = &names[..] else {
        panic!("there is none");
    };
    assert!(!older.is_empty(), "older ones are kept: {names:?}");
    let meta = |name: &String| format!("{name}.meta");
    let older: Vec<String> = older.iter().flat_map(|o| [o.clone(), meta(o)]).collect();
    let and_older = |more: &[String]| [&older[..], more].concat();
    assert!(!content.contains_key("0000000000000001-0000000000000001"));

    type Harm<'a> = Box<dyn Fn(&mut Files) + 'a>;
    let flip = |name: String, at: usize| -> Harm<'_> {
        Box::new(move |files| files.get_mut(&name).expect("it is there")[at] ^= 0x10)
    };
    let cut = |name: String, to: usize| -> Harm<'_> {
        Box::new(move |files| files.get_mut(&name).expect("it is there").truncate(to))
    };
    let lose = |lost: Vec<String>| -> Harm<'_> {
        Box::new(move |files| files.retain(|name, _| !lost.contains(name)))
    };
    let size = content[newest].len();
    let all = and_older(&[newest.clone(), meta(newest)]);
    let data = || newest.clone();
    let harms: Vec<(&str, Harm<'_>, String)> = vec![
        ("a bit of the data", flip(data(), size / 2), data()),
        ("a bit of their checksum", flip(data(), size - 1), data()),
        ("half of the data", cut(data(), size / 2), data()),
        ("no data in the file", cut(data(), 0), data()),
        ("a bit of the members", flip(meta(newest), 40), meta(newest)),
        ("half of the members", cut(meta(newest), 30), meta(newest)),
        ("all snapshots", lose(all), "is a snapshot missing?".into()),
        (
            "members of the newest, and all of the older",
            lose(and_older(&[meta(newest)])),
            format!("two files is missing: only {newest} exists"),
        ),
        (
            "data of the newest, and all of the older",
            lose(and_older(&[data()])),
            format!("two files is missing: only {} exists", meta(newest)),
        ),
    ];
    for (what, harm, says) in harms {
        let mut harmed = content.clone();
        harm(&mut harmed);
        lose(older.clone())(&mut harmed);
        restore(&dir, &harmed);
        println!("{what}");
        let refusal = directory::is_refused(&mut server, &says);
        assert_contains!(refusal, "needs a backup", "nothing was changed");
    }
    // The older snapshot is only a fallback, so its loss does not prevent startup.
    for lost in [&older[..1], &older[1..2], &older[..]] {
        let mut harmed = content.clone();
        lose(lost.to_vec())(&mut harmed);
        restore(&dir, &harmed);
        assert!(directory::check(&server).0);
        lead_again(&mut server);
        assert_eq!(count(&server), ROWS);
        server.stop().expect("stops");
    }
}

#[test]
fn corrupt_snapshot_is_replaced_by_the_older_one_and_the_log() {
    let mut server = single(&["--snapshot-threshold=50"]);
    fill(&server);
    server.stop().expect("stops");
    let dir = server.data_dir();
    let content = files(&dir);
    let newest = directory::snapshots(&dir).pop().expect("there is one");
    for name in [format!("{newest}.meta"), newest] {
        let mut harmed = content.clone();
        harmed.get_mut(&name).expect("it is there")[content[&name].len() / 2] ^= 0x10;
        restore(&dir, &harmed);
        let (starts, text) = directory::check(&server);
        assert!(starts, "{text}");
        let out = tempfile::tempdir().expect("a directory");
        dq_server(["backup", "--dir"])
            .args([&dir, &out.path().join("backup")])
            .succeeds();
        assert!(files(&dir) == harmed, "reading changes nothing");

        lead_again(&mut server);
        assert_eq!(count(&server), ROWS);
        server.stop().expect("stops");
        assert_contains!(server.log(), "setting a corrupt snapshot aside");
        let is_kept = |(file, bytes): (String, Vec<u8>)| {
            file.starts_with("corrupt-") && bytes == harmed[&name]
        };
        assert!(files(&dir).into_iter().any(is_kept));
    }
}

#[test]
fn corrupt_segment_behind_a_sound_snapshot_is_set_aside() {
    let mut server = single(&["--snapshot-threshold=50"]);
    fill(&server);
    server.stop().expect("stops");
    let dir = server.data_dir();
    let mut harmed = files(&dir);
    let mut first = harmed.first_entry().expect("there is a segment");
    first.get_mut()[50] ^= 1;

    let mut without_snapshots = harmed.clone();
    for name in directory::snapshots(&dir) {
        without_snapshots
            .get_mut(&name)
            .expect("it is there")
            .truncate(100);
    }
    restore(&dir, &without_snapshots);
    directory::is_refused(&mut server, "snapshot-");

    restore(&dir, &harmed);
    let (starts, text) = directory::check(&server);
    assert!(starts && text.contains("CORRUPT"), "{text}");
    lead_again(&mut server);
    assert_eq!(count(&server), ROWS);
    assert_contains!(server.log(), "setting a corrupt segment aside");
}

#[test]
fn copy_over_an_earlier_copy_is_rejected_unmodified() {
    copy_twice(false);
    copy_twice(true);
}

/// Copies a directory while its node runs, and again after it has stopped. Unless the node `restarts` first, its open
/// segment has the database's whole history.
fn copy_twice(restarts: bool) {
    let mut server = single(&[]);
    let dir = server.data_dir();
    let insert = |server: &Server| {
        for _ in 0..5 {
            pool([server], "directories").run("INSERT INTO t VALUES (1)");
        }
    };
    pool([&server], "directories").run("CREATE TABLE t (a)");
    if restarts {
        server.stop().expect("stops");
        lead_again(&mut server);
    }
    insert(&server);
    let while_running = files(&dir);
    insert(&server);
    server.stop().expect("stops");
    let original = files(&dir);

    restore(&dir, &while_running);
    lead_again(&mut server);
    assert_eq!(count(&server), 5);
    server.stop().expect("stops");
    let tried = files(&dir);

    for (mut mixed, says) in [
        (while_running, "does not continue the log"),
        (tried, "overlap"),
    ] {
        mixed.extend(original.clone());
        restore(&dir, &mixed);
        let refusal = directory::is_refused(&mut server, says);
        assert_contains!(refusal, "copy it again into an empty one");
    }
    restore(&dir, &original);
    lead_again(&mut server);
    assert_eq!(count(&server), 10);
}

#[test]
fn copy_that_missed_a_segment_fails_the_check() {
    let mut server = single(&[]);
    let dir = server.data_dir();
    pool([&server], "directories").run("CREATE TABLE t (a)");
    for _ in 0..2 {
        server.stop().expect("stops");
        lead_again(&mut server);
        pool([&server], "directories").run("INSERT INTO t VALUES (1)");
    }
    server.kill().expect("killed");
    fs::write(dir.join("notes.txt"), "").expect("written");
    assert_contains!(
        directory::check(&server).1,
        "Intact.",
        ": 1 entry of",
        "dq-cluster: part of the node's state",
        "notes.txt: not part of the log"
    );

    // A program that copies a running node's files misses a segment that is renamed meanwhile.
    let closed = directory::names(&dir)
        .into_iter()
        .rfind(|it| it.starts_with('0'));
    let closed = closed.expect("there is a segment");
    fs::remove_file(dir.join(closed)).expect("removed");
    let (starts, text) = directory::check(&server);
    assert!(!starts && !text.contains("Intact."), "{text}");
    assert_contains!(text, "open-1 does not fit", "copy it again");
}

#[test]
fn earlier_copy_is_noticed_after_its_entries_were_pruned() {
    // The transaction that creates a database has no fingerprint.
    copy_and_prune(false, "CREATE TABLE t AS SELECT 1 AS a");
    copy_and_prune(true, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
}

fn copy_and_prune(restarts: bool, first_row: &str) {
    let mut server = single(&["--snapshot-threshold=16", "--snapshot-trailing=16"]);
    if restarts {
        server.stop().expect("stops");
        lead_again(&mut server);
    }
    // This database keeps a single page, so the segment's first transaction fits at any time.
    pool([&server], "other").run("PRAGMA user_version = 1");
    let (dir, pool) = (server.data_dir(), pool([&server], "directories"));
    pool.run(first_row);
    let mut mixed = files(&dir);
    // All entries of the copy come before the first snapshot.
    let is_pruned = || {
        let oldest = directory::names(&dir).into_iter().min();
        let oldest = oldest.and_then(|name| FileName::parse(&name));
        matches!(oldest, Some(FileName::ClosedSegment { first: 16.., .. }))
    };
    let (begun, mut rows) = (Instant::now(), 1);
    while !is_pruned() {
        assert!(
            begun.elapsed() < TIMEOUT,
            "the deadline for pruning has expired"
        );
        pool.run("INSERT INTO t VALUES (1)");
        rows += 1;
    }
    drop(pool);
    server.stop().expect("stops");
    mixed.extend(files(&dir));
    restore(&dir, &mixed);
    directory::is_refused(&mut server, "open-1 does not continue the log");

    fs::remove_file(dir.join("open-1")).expect("removed");
    lead_again(&mut server);
    assert_eq!(count(&server), rows);
}

#[test]
fn repeated_change_is_not_taken_for_an_earlier_copy() {
    let mut server = single(&[]);
    let dir = server.data_dir();
    let pool = pool([&server], "directories");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (5)");
    // As a dqlite client, because a pool's receipts would make each entry unique.
    let mut client = Connection::open(server.address(), TIMEOUT).expect("connects");
    client.ask(r#"OPEN "directories" 0 """#).expect("opens");
    for _ in 0..3 {
        let update = client.ask(r#"EXEC_SQL "UPDATE t SET a = -a""#);
        update.expect("responds");
    }
    drop((pool, client));
    server.stop().expect("stops");

    // Split the last segment so that both the first and the third update begin one.
    let mut content = files(&dir);
    let name = content.keys().rfind(|name| name.starts_with('0'));
    let name = name.expect("there is a segment").clone();
    let bytes = content.remove(&name).expect("it is there");
    let batches = Batches::new(&bytes).expect("it is valid").flatten();
    let starts: Vec<usize> = batches.map(|batch| batch.range.start).collect();
    let (&[.., one, _, three], Some(FileName::ClosedSegment { first, last })) =
        (&starts[..], FileName::parse(&name))
    else {
        panic!("{name}: {starts:?}");
    };
    assert!(bytes[one..].starts_with(&bytes[three..]), "they are alike");
    let closed = |first, last| FileName::ClosedSegment { first, last }.to_string();
    for (name, range) in [
        (closed(first, last - 3), starts[0]..one),
        (closed(last - 2, last - 1), one..three),
        ("open-1".to_owned(), three..bytes.len()),
    ] {
        content.insert(name, [&SEGMENT_HEAD[..], &bytes[range]].concat());
    }
    restore(&dir, &content);
    assert!(directory::check(&server).0);
    lead_again(&mut server);
    assert_eq!(
        self::pool([&server], "directories").number("SELECT a FROM t"),
        -5
    );
}
