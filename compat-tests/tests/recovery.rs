//! A cluster that has lost its majority for good continues with other members, on directories of C
//! dqlite or dq, under either program.

use std::fs;
use std::path::Path;
use std::process::Command;

use compat_tests::directory::{self, files, without_lock};
use compat_tests::kit::{self, Sql, add_voters, cluster, lead_again, start, voters};
use compat_tests::needs;
use compat_tests::program::{Run, dq_server};
use compat_tests::servers::{Kind, Options, Server};
use dq_client::{NodeStore, Pool, Role, YamlStore};

const ROWS: i64 = 20;

fn pool(server: &Server) -> Pool {
    kit::pool([server], "kept")
}

/// Starts three voters that all have each row.
fn three(kind: Kind) -> Vec<Server> {
    let servers = voters(&[kind; 3], &Options::quick(1));
    let pool = pool(&servers[0]);
    pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY)");
    for a in 0..ROWS {
        pool.run(&format!("INSERT INTO t VALUES ({a})"));
    }
    servers
}

fn rows(pool: &Pool) -> i64 {
    pool.number("SELECT count(*) FROM t")
}

/// Runs `dq-server recover`. Returns whether it succeeded, and its output.
fn recover(dir: &Path, arguments: &[&str]) -> (bool, String) {
    dq_server(["recover"]).args(arguments).arg(dir).outcome()
}

/// Checks that [`recover`] is refused with this word, and changes nothing.
fn is_refused(dir: &Path, arguments: &[&str], word: &str) {
    let before = without_lock(files(dir));
    let (done, text) = recover(dir, arguments);
    assert!(!done && text.contains(word), "it says {word:?}: {text}");
    assert!(without_lock(files(dir)) == before, "nothing was changed");
}

/// Returns term and index of the last entry, as `check` reports them.
fn last_entry(server: &Server) -> (u64, u64) {
    let text = directory::check(server).1;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("last entry: term "));
    let (term, index) = line
        .and_then(|line| line.split_once(", index "))
        .expect("it says so");
    (term.parse().expect("term"), index.parse().expect("index"))
}

fn majority_is_lost(before: Kind, after: Kind) {
    needs!(before, after);
    let mut servers = three(before);
    for server in &mut servers {
        server.kill().expect("killed");
    }
    // A follower may lack acknowledged entries; one of the two with the most entries is chosen
    // here.
    let (_, best) = (0..3)
        .map(|at| (last_entry(&servers[at]), at))
        .max()
        .expect("three");
    let mut survivor = servers.swap_remove(best);
    drop(servers);
    let dir = survivor.data_dir();
    let member = format!("--member={}={}", survivor.id(), survivor.address());

    let (_, index) = last_entry(&survivor);
    let untouched = without_lock(files(&dir));
    let (done, text) = recover(&dir, &["--dry-run", &member]);
    assert!(done && text.contains(&format!("index {index}")), "{text}");
    assert!(
        without_lock(files(&dir)) == untouched,
        "a dry run changes nothing"
    );
    let (done, text) = recover(&dir, &[&member]);
    assert!(done, "{text}");
    assert_eq!(
        text.lines()
            .filter(|line| line.starts_with("was: "))
            .count(),
        3
    );
    assert_eq!(last_entry(&survivor).1, index + 1);

    survivor.change_kind(after).expect("it is down");
    lead_again(&mut survivor);
    assert_eq!(
        rows(&pool(&survivor)),
        ROWS,
        "what was acknowledged is there"
    );
    // A normal cluster: it accepts members, and continues without its first ones.
    let more: Vec<Server> = (4..=5).map(|id| start(after, Options::quick(id))).collect();
    add_voters(&cluster([&survivor]), &more);
    pool(&survivor).run("INSERT INTO t VALUES (1000)");
    survivor.kill().expect("killed");
    assert_eq!(rows(&kit::pool(&more, "kept")), ROWS + 1);
}

#[test]
fn a_survivor_of_a_lost_majority_goes_on_and_takes_new_members() {
    majority_is_lost(Kind::Ours, Kind::Ours);
}

#[test]
fn a_survivor_of_c_goes_on_as_dq() {
    majority_is_lost(Kind::C, Kind::Ours);
}

#[test]
fn c_goes_on_with_a_directory_that_dq_has_recovered() {
    majority_is_lost(Kind::Ours, Kind::C);
}

#[test]
fn two_survivors_continue_on_copies_of_the_longer_log() {
    needs!(Kind::Ours);
    let mut servers = three(Kind::Ours);
    for server in &mut servers {
        server.kill().expect("killed");
    }
    let rank = |at: &usize| last_entry(&servers[*at]);
    let best = (0..2).max_by_key(rank).expect("two");
    let dir = servers[best].data_dir();
    let file = tempfile::tempdir().expect("a directory");
    let yaml = file.path().join("cluster.yaml");
    let member = |server: &Server| dq_client::Member {
        id: server.id(),
        address: server.address().to_owned(),
        role: Role::Voter,
    };
    let members: Vec<_> = servers[..2].iter().map(member).collect();
    YamlStore::new(&yaml).set(&members).expect("written");
    let (done, text) = recover(&dir, &["--members", &yaml.to_string_lossy()]);
    assert!(done, "{text}");
    directory::restore(&servers[1 - best].data_dir(), &files(&dir));
    for server in &mut servers[..2] {
        server.start_again().expect("it starts");
    }
    let pool = kit::pool(&servers[..2], "kept");
    pool.run("INSERT INTO t VALUES (1000)");
    assert_eq!(rows(&pool), ROWS + 1);
}

#[test]
fn recovery_refuses_directories_that_it_would_damage() {
    needs!(Kind::Ours);
    let mut server = Server::start_single(Kind::Ours).expect("starts");
    let dir = server.data_dir();
    let member = format!("--member=1={}", server.address());
    let process = format!("process {}", server.pid().expect("it runs"));
    let (done, text) = recover(&dir, &[&member]);
    assert!(!done && text.contains(&process), "{text}");
    pool(&server).run("CREATE TABLE t (a)");
    server.stop().expect("stops");

    is_refused(
        &dir,
        &["--member=7=127.0.0.1:1"],
        "node 1, which is not among",
    );
    is_refused(&dir, &[&format!("{member}=spare")], "no member is a voter");
    is_refused(&dir, &[&member, &member], "the same id or address");
    is_refused(&dir, &["--members", "/no/such/file"], "no members");
    is_refused(&dir, &[], "--member");

    let empty = tempfile::tempdir().expect("a directory");
    is_refused(empty.path(), &[&member], "never been used");
    let (done, text) = recover(&empty.path().join("missing"), &[&member]);
    assert!(!done && text.contains("does not exist"), "{text}");

    let content = files(&dir);
    let segment = content
        .keys()
        .find(|name| name.starts_with("000"))
        .expect("one");
    let mut harmed = content[segment].clone();
    let middle = harmed.len() / 2;
    harmed[middle] ^= 1;
    fs::write(dir.join(segment), harmed).expect("written");
    is_refused(&dir, &[&member], segment);
}

#[test]
fn a_directory_whose_newest_snapshot_is_damaged_is_refused_too() {
    needs!(Kind::Ours);
    let arguments = ["--snapshot-threshold=4", "--snapshot-trailing=4"];
    let mut server = start(Kind::Ours, Options::default().with(&arguments));
    let pool = pool(&server);
    pool.run("CREATE TABLE t (a)");
    for a in 0..10 {
        pool.run(&format!("INSERT INTO t VALUES ({a})"));
    }
    drop(pool);
    server.stop().expect("stops");
    let dir = server.data_dir();
    let content = files(&dir);
    let index = |name: &&String| name.split('-').nth(2).and_then(|n| n.parse::<u64>().ok());
    let newest = content
        .keys()
        .filter(|name| name.starts_with("snapshot-") && !name.ends_with(".meta"))
        .max_by_key(index)
        .expect("there is one");
    let mut harmed = content[newest].clone();
    let middle = harmed.len() / 2;
    harmed[middle] ^= 1;
    fs::write(dir.join(newest), harmed).expect("written");
    let member = format!("--member=1={}", server.address());
    is_refused(&dir, &[&member], newest);
    fs::write(dir.join(newest), &content[newest]).expect("written");
    let (done, text) = recover(&dir, &[&member]);
    assert!(done, "{text}");
}

#[test]
fn a_log_that_is_known_to_be_incomplete_is_called_so() {
    needs!(Kind::Ours);
    let mut server = Server::start_single(Kind::Ours).expect("starts");
    pool(&server).run("CREATE TABLE t (a)");
    server.stop().expect("stops");
    let dir = server.data_dir();
    let member = format!("--member=1={}", server.address());
    let files = tempfile::tempdir().expect("a directory");
    let backup = |name: &str| {
        let to = files.path().join(name);
        dq_server(["backup", "--dir"]).args([&dir, &to]).outcome()
    };
    let says = |goal: &str, expected: bool| {
        let (done, text) = recover(&dir, &["--dry-run", &member]);
        assert!(done, "{text}");
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        let text = directory::check(&server).1;
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        let (done, text) = backup(&format!("all {goal}"));
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        assert_eq!(done, !expected, "{goal}: {text}");
        assert!(files.path().join(format!("all {goal}/kept")).exists());
    };
    says("none", false);
    // A leader has shown this node how far its log reaches; the file has term and index twice.
    for (goal, expected) in [("1 1 1 1\n", false), ("9 5000 9 5000\n", true), ("", true)] {
        fs::write(dir.join("dq-lost-log"), goal).expect("written");
        says(goal.trim(), expected);
    }
}

/// Compares with C dqlite's own tool, `.reconfigure` of the stock shell, on the same directory.
#[test]
fn the_stock_shell_recovers_the_same_members() {
    let Some(shell) = compat_tests::servers::find_in_path_or_skip("dqlite") else {
        return;
    };
    needs!(Kind::Ours);
    let mut server = Server::start_single(Kind::Ours).expect("starts");
    pool(&server).run("CREATE TABLE t (a)");
    server.stop().expect("stops");
    let member = format!("--member=1={}", server.address());
    let (done, text) = recover(
        &server.data_dir(),
        &[&member, "--member=9=127.0.0.1:9=spare"],
    );
    assert!(done, "{text}");
    lead_again(&mut server);
    let arguments = ["-s", server.address(), "kept", ".cluster"];
    let text = Command::new(shell).args(arguments).succeeds();
    assert!(text.contains("127.0.0.1:9|spare"), "{text}");
}
