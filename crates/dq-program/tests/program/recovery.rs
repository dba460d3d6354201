//! Disaster recovery: a cluster that has permanently lost its quorum continues with a new membership. Covers
//! directories written by C dqlite or dq, run by either implementation.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Command;

use dq_blackbox::directory::{self, content, files};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    self, Sql, add_voters, cluster, kill_all, lead_again, single, start, start_all, voters,
};
use dq_blackbox::{assert_contains, needs};
use dq_client::{Pool, Role};

const ROWS: i64 = 20;

fn pool(server: &Server) -> Pool {
    testutil::pool([server], "kept")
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

/// Returns the command `dq-server recover`.
fn recover(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = dq_server(["recover"]);
    command.args(arguments).arg(dir);
    command
}

/// Returns a node that was stopped with a table, and the argument that makes it the only member.
fn stopped_with_table() -> (Server, String) {
    let mut server = single(&[]);
    pool(&server).run("CREATE TABLE t (a)");
    server.stop().expect("stops");
    let member = format!("--member=1={}", server.address());
    (server, member)
}

/// Flips a bit in the middle of a file. A second call undoes that.
fn flip_a_bit(file: &Path) {
    let mut bytes = fs::read(file).expect("it is there");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).expect("written");
}

/// Checks that [`recover`] is refused with this word, and changes nothing.
fn is_refused(dir: &Path, arguments: &[&str], word: &str) {
    let before = content(dir);
    recover(dir, arguments).fails_with(word);
    assert!(content(dir) == before, "nothing was changed");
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
    kill_all(&mut servers);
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
    let untouched = content(&dir);
    recover(&dir, &["--dry-run", &member]).succeeds_with(&format!("index {index}"));
    assert!(content(&dir) == untouched, "a dry run changes nothing");
    let (done, text) = recover(&dir, &[&member]).outcome();
    assert!(done, "{text}");
    let former = text.lines().filter(|line| line.starts_with("was: "));
    assert_eq!(former.count(), 3);
    assert_eq!(last_entry(&survivor).1, index + 1);

    survivor.change_kind(after).expect("it is down");
    lead_again(&mut survivor);
    assert_eq!(rows(&pool(&survivor)), ROWS, "all acknowledged ones");
    // A normal cluster: it accepts members, and continues without its first ones.
    let more: Vec<Server> = (4..=5).map(|id| start(after, Options::quick(id))).collect();
    add_voters(&cluster([&survivor]), &more);
    pool(&survivor).run("INSERT INTO t VALUES (1000)");
    survivor.kill().expect("killed");
    assert_eq!(rows(&testutil::pool(&more, "kept")), ROWS + 1);
}

#[test]
fn recovered_survivor_resumes_and_accepts_new_members() {
    majority_is_lost(Kind::Dq, Kind::Dq);
}

#[test]
fn spare_is_neither_recovered_nor_backed_up_unnoticed() {
    let mut servers = voters(&[Kind::Dq; 2], &Options::default());
    testutil::pool(&servers, "app").run("CREATE TABLE t (a)");
    let demoted = cluster(&servers).assign(2, Role::Spare);
    demoted.expect("node 1 leads");
    let listed = format!("{}, spare", servers[1].address());
    let check = || dq_server(["check"]).arg(servers[1].data_dir()).outcome().1;
    testutil::wait_until(testutil::TIMEOUT, check, |text| text.contains(&listed));
    kill_all(&mut servers);
    for (server, is_spare) in servers.iter().zip([false, true]) {
        let member = format!("--member={}={}", server.id(), server.address());
        let (done, text) = recover(&server.data_dir(), &["--dry-run", &member]).outcome();
        assert_eq!(
            (done, text.contains("directory of a spare")),
            (!is_spare, is_spare),
            "{text}"
        );
        recover(&server.data_dir(), &["--dry-run", "--force", &member]).succeeds();

        let out = tempfile::tempdir().expect("a directory");
        let mut backup = dq_server(["backup", "--dir"]);
        let (done, text) = backup
            .arg(server.data_dir())
            .arg(out.path().join("copy"))
            .outcome();
        assert_eq!(
            (done, text.contains("directory of a spare")),
            (!is_spare, is_spare),
            "{text}"
        );
    }
}

#[test]
#[ignore = "needs C dqlite"]
fn c_survivor_continues_as_dq() {
    majority_is_lost(Kind::C, Kind::Dq);
}

#[test]
#[ignore = "needs C dqlite"]
fn c_runs_a_directory_recovered_by_dq() {
    majority_is_lost(Kind::Dq, Kind::C);
}

#[test]
fn two_survivors_continue_on_copies_of_the_longer_log() {
    let mut servers = three(Kind::Dq);
    kill_all(&mut servers);
    let rank = |at: &usize| last_entry(&servers[*at]);
    let best = (0..2).max_by_key(rank).expect("two");
    let dir = servers[best].data_dir();
    let file = tempfile::tempdir().expect("a directory");
    let yaml = file.path().join("cluster.yaml");
    let member = |it: &Server| {
        format!(
            "- Address: {}\n  ID: {}\n  Role: 0\n",
            it.address(),
            it.id()
        )
    };
    let members: String = servers[..2].iter().map(member).collect();
    std::fs::write(&yaml, members).expect("written");
    let text = recover(&dir, &["--members", &yaml.to_string_lossy()]).succeeds();
    assert!(
        text.contains("copy this directory") && !text.contains("empty"),
        "{text}"
    );
    directory::restore(&servers[1 - best].data_dir(), &files(&dir));
    start_all(&mut servers[..2]);
    let pool = testutil::pool(&servers[..2], "kept");
    pool.run("INSERT INTO t VALUES (1000)");
    assert_eq!(rows(&pool), ROWS + 1);
}

#[test]
fn recovery_refuses_directories_that_it_would_corrupt() {
    let mut server = single(&[]);
    let dir = server.data_dir();
    let member = format!("--member=1={}", server.address());
    let process = format!("process {}", server.pid().expect("it runs"));
    recover(&dir, &[&member]).fails_with(&process);
    pool(&server).run("CREATE TABLE t (a)");
    server.stop().expect("stops");

    let stranger = "--member=7=127.0.0.1:1";
    is_refused(&dir, &[stranger], "node 1, which is not among");
    is_refused(&dir, &[&format!("{member}=spare")], "no member is a voter");
    is_refused(&dir, &[&member, &member], "the same id or address");
    is_refused(&dir, &["--members", "/no/such/file"], "No such file");
    is_refused(&dir, &["--members", "/dev/null"], "no members");
    is_refused(&dir, &[], "--member");

    let empty = tempfile::tempdir().expect("a directory");
    is_refused(empty.path(), &[&member], "never been used");
    recover(&empty.path().join("missing"), &[&member]).fails_with("does not exist");

    let names = directory::names(&dir);
    let segment = names.iter().find(|name| name.starts_with("000"));
    let segment = segment.expect("one");
    flip_a_bit(&dir.join(segment));
    is_refused(&dir, &[&member], segment);
}

#[test]
fn recovery_refuses_a_listed_member_that_does_not_respond() {
    let mut servers = three(Kind::Dq);
    kill_all(&mut servers);
    let members: Vec<String> = (servers.iter())
        .map(|server| format!("--member={}={}", server.id(), server.address()))
        .collect();
    let members: Vec<&str> = members.iter().map(String::as_str).collect();
    let dir = servers[0].data_dir();

    // To `recover`, this looks like a paused member, or one that requires a certificate.
    let silent = TcpListener::bind(servers[1].address()).expect("the port is free");
    is_refused(&dir, &members, "accepts connections");
    // --force overrides every reason, so each one is listed.
    let second = TcpListener::bind(servers[2].address()).expect("the port is free");
    let (is_done, reasons) = recover(&dir, &members).outcome();
    let count = reasons.matches("accepts connections").count();
    assert_eq!((is_done, count), (false, 2), "{reasons}");
    recover(&dir, &members)
        .args(["--force", "--dry-run"])
        .succeeds();
    drop((silent, second));
    recover(&dir, &members).succeeds();
}

#[test]
#[ignore = "needs root"]
fn recovery_by_root_keeps_the_owner_of_the_files() {
    let (server, member) = stopped_with_table();
    let dir = server.data_dir();
    fs::remove_file(dir.join("dqlite-lock")).expect("removed");
    for name in directory::names(&dir) {
        if chown(dir.join(name), Some(4242), Some(4243)).is_err() {
            return dq_blackbox::servers::skip("only root can give files away");
        }
    }
    recover(&dir, &[&member]).succeeds();
    for name in directory::names(&dir) {
        let file = fs::metadata(dir.join(&name)).expect("it is there");
        assert_eq!((file.uid(), file.gid()), (4242, 4243), "{name}");
    }
}

#[test]
fn recovery_rejects_a_corrupt_latest_snapshot() {
    let mut server = single(&["--snapshot-threshold=4", "--snapshot-trailing=4"]);
    let pool = pool(&server);
    pool.run("CREATE TABLE t (a)");
    for a in 0..10 {
        pool.run(&format!("INSERT INTO t VALUES ({a})"));
    }
    drop(pool);
    server.stop().expect("stops");
    let dir = server.data_dir();
    let newest = &directory::snapshots(&dir).pop().expect("there is one");
    flip_a_bit(&dir.join(newest));
    let member = format!("--member=1={}", server.address());
    is_refused(&dir, &[&member], newest);
    flip_a_bit(&dir.join(newest));
    recover(&dir, &[&member]).succeeds();
}

#[test]
fn incomplete_log_is_reported() {
    let (server, member) = stopped_with_table();
    let dir = server.data_dir();
    let files = tempfile::tempdir().expect("a directory");
    let backup = |name: &str| {
        let to = files.path().join(name);
        dq_server(["backup", "--dir"]).args([&dir, &to]).outcome()
    };
    let says = |goal: &str, expected: bool| {
        let (done, text) = recover(&dir, &["--dry-run", &member]).outcome();
        assert_eq!(done, !expected, "{text}");
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        let text = directory::check(&server).1;
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        assert_eq!(text.contains("Intact"), !expected, "{goal}: {text}");
        let (done, text) = backup(&format!("all {goal}"));
        assert_eq!(text.contains("is incomplete"), expected, "{goal}: {text}");
        assert_eq!(done, !expected, "{goal}: {text}");
        assert!(files.path().join(format!("all {goal}/kept")).exists());
    };
    says("none", false);
    // A leader has shown this node how far its log reaches; the file has term and index twice.
    let (term, _) = last_entry(&server);
    let beyond = format!("{term} 5000 {term} 5000\n");
    for (goal, expected) in [("1 1 1 1\n", false), (&beyond, true), ("", true)] {
        fs::write(dir.join("dq-lost-log"), goal).expect("written");
        says(goal.trim(), expected);
    }
}

/// Compares with C dqlite's own tool, `.reconfigure` of the stock shell, on the same directory.
#[test]
#[ignore = "needs the dqlite shell"]
fn recovery_matches_the_stock_shell() {
    needs!("dqlite");
    let (mut server, member) = stopped_with_table();
    let members = [&member, "--member=9=127.0.0.1:9=spare"];
    recover(&server.data_dir(), &members).succeeds();
    lead_again(&mut server);
    let arguments = ["-s", server.address(), "kept", ".cluster"];
    let text = Command::new("dqlite").args(arguments).succeeds();
    assert_contains!(text, "127.0.0.1:9|spare");
}
