//! A member that finds a damaged file at its start rebuilds itself, if its cluster works without it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use dq_blackbox::metrics::metric;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, check_log_is_cut, cluster, kill_all, leader_of, patient, pool,
    pool_with, repeat_during, retry, start, store, voters, wait_for, wait_for_log,
    wait_until_current, within,
};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::{assert_contains, directory};
use dq_client::{Cluster, Config, Pool, Role};
use dq_wire::disk::names::FileName;

use crate::checkpoints::newest_snapshot;
use crate::cluster::with_a_standby;

const REBUILDS: &str = "rebuilding from the other members";

/// A voter that has lost its log stays silent for two election timeouts, which this shortens.
fn quick() -> Options {
    Options::default().latency_ms(60)
}

fn flip(file: &Path) {
    let mut content = fs::read(file).expect("it is read");
    let used = content.iter().rposition(|byte| *byte != 0).expect("data");
    // Early in a segment, since damage to the last batch can pass for a torn write.
    let at = (used / 2).min(20);
    content[at] ^= 4;
    fs::write(file, content).expect("it is written");
}

fn last_segment(server: &Server) -> String {
    let is_closed =
        |name: &String| matches!(FileName::parse(name), Some(FileName::ClosedSegment { .. }));
    let names = directory::names(&server.data_dir());
    names.into_iter().rfind(is_closed).expect("a segment")
}

fn damage_log(server: &mut Server) -> String {
    server.stop().expect("it stops");
    let name = last_segment(server);
    flip(&server.data_dir().join(&name));
    name
}

fn count(pool: &Pool) -> i64 {
    pool.number("SELECT count(*) FROM t")
}

fn three_with_a_row(options: &Options) -> Vec<Server> {
    let servers = voters(&[Kind::Dq; 3], options);
    pool(&servers, "db").run("CREATE TABLE t AS SELECT 1 AS n");
    servers.iter().for_each(wait_until_current);
    servers
}

fn wait_for_vote(config: &Config, server: &Server) {
    let cluster = Cluster::new(config.clone(), store([server]));
    wait_for(TIMEOUT, "the node to vote", || {
        let status = cluster.status_at(server.address());
        status.is_ok_and(|it| it.is_some_and(|it| it.last_index > 0 && !it.has_no_vote))
    });
}

/// Returns a path in `dir`. From its next start on, the server cannot read a file that is linked there.
fn allow_read_errors(server: &mut Server, dir: &Path) -> PathBuf {
    let (library, link) = (dir.join("bad.so"), dir.join("link"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/unreadable_file.c");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]);
    cc.args([&library, &source]).succeeds();
    let environment = [("LD_PRELOAD", library), ("UNREADABLE_FILE", link.clone())];
    server.set_environment(
        environment
            .map(|(name, it)| (name.into(), it.into()))
            .into(),
    );
    link
}

/// Gives a file of the first member wrong bytes, and later a read error, while a client writes over TLS. That member is given
/// no addresses, so it may have to learn them from its callers. `stop` ends it, and chooses the file.
fn heals(arguments: &[&str], stop: impl Fn(&mut Server, &dyn Fn(i64)) -> String) {
    let dir = tempfile::tempdir().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let options = quick().tls(&files).with(arguments);
    let mut servers = [1, 2, 3].map(|id| start(Kind::Dq, options.clone().id(id)));
    let config = patient().tls(files.config());
    let cluster = Cluster::new(config.clone(), store(&servers));
    add_voters(&cluster, &servers[1..]);
    let db = pool_with(config.clone(), &servers, "db");
    db.run("CREATE TABLE t (n INTEGER PRIMARY KEY, x)");
    let (server, written) = (&mut servers[0], AtomicI64::new(0));
    let link = allow_read_errors(server, dir.path());
    let own = config.clone().read_only().connect(store([&*server]), "db");
    let own = own.expect("it serves reads");

    let write = || {
        let n = written.load(Ordering::Relaxed);
        retry(TIMEOUT, || {
            db.execute("INSERT OR IGNORE INTO t VALUES (?, randomblob(100))", [n])
        });
        written.fetch_add(1, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(5));
    };
    let await_writes = |more: i64| {
        let goal = written.load(Ordering::Relaxed) + more;
        retry(TIMEOUT, || {
            match own.query_one::<i64>("SELECT count(*) FROM t", ()) {
                Ok(count) if count >= goal => Ok(()),
                other => Err(other),
            }
        });
    };
    repeat_during([write], || {
        for is_unreadable in [false, true] {
            let file = server.data_dir().join(stop(server, &await_writes));
            if is_unreadable {
                fs::hard_link(&file, &link).expect("it is linked");
            } else {
                flip(&file);
            }
            server.start_again().expect("it heals");
            wait_for_vote(&config, server);
            await_writes(1);
            // The next damage comes on another day.
            let _ = fs::remove_file(server.data_dir().join("dq-rebuilt"));
        }
    });
    assert_eq!(count(&own), written.into_inner());
    assert_eq!(own.rows::<String>("PRAGMA integrity_check"), ["ok"]);
    assert!(
        Vec::from_iter(cluster.members().expect("a leader").iter().map(|it| it.id)) == [1, 2, 3]
    );
}

/// Stops a server once its log no longer reaches back to the older snapshot, and returns the newest one.
fn stop_after_snapshots(server: &mut Server, await_writes: &dyn Fn(i64)) -> String {
    await_writes(30);
    retry(TIMEOUT, || check_log_is_cut(server));
    server.stop().expect("it stops");
    let newest = newest_snapshot(server).expect("a snapshot");
    for name in directory::names(&server.data_dir()) {
        if name.starts_with("snapshot-") && !name.starts_with(&newest) {
            fs::remove_file(server.data_dir().join(name)).expect("it is removed");
        }
    }
    newest
}

const OFTEN: [&str; 2] = ["--snapshot-threshold=8", "--snapshot-trailing=8"];

#[test]
fn closed_segment_heals() {
    heals(&[], |server, await_writes| {
        await_writes(5);
        server.stop().expect("it stops");
        last_segment(server)
    });
}

#[test]
fn open_segment_heals() {
    heals(&[], |server, await_writes| {
        await_writes(5);
        server.kill().expect("it is killed");
        "open-1".to_owned()
    });
}

#[test]
fn snapshot_heals() {
    heals(&OFTEN, stop_after_snapshots);
}

#[test]
fn list_of_a_checkpoint_heals() {
    heals(
        &[OFTEN[0], OFTEN[1], "--checkpoint-above=1K"],
        stop_after_snapshots,
    );
}

#[test]
fn only_list_of_members_heals() {
    heals(&OFTEN, |server, await_writes| {
        stop_after_snapshots(server, await_writes) + ".meta"
    });
}

#[test]
fn metadata_and_identity_files_heal() {
    for name in ["metadata1", "dq-node", "dq-cluster"] {
        heals(&[], |server, await_writes| {
            await_writes(1);
            server.stop().expect("it stops");
            if name == "metadata1" {
                // It has no checksum, so only some damage shows.
                fs::write(server.data_dir().join(name), [0x55; 32]).expect("it is written");
            }
            name.to_owned()
        });
    }
}

#[test]
fn single_node_keeps_its_identity_through_a_read_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut server = start(Kind::Dq, Options::quick(1));
    pool([&server], "db").run("CREATE TABLE t (n)");
    server.stop().expect("it stops");
    let file = server.data_dir().join("dq-cluster");
    let identity = fs::read(&file).expect("it is read");

    let link = allow_read_errors(&mut server, dir.path());
    fs::hard_link(&file, &link).expect("it is linked");
    let refusal = server.start_again().expect_err("it does not start");
    assert_contains!(refusal.to_string(), "dq-cluster");

    fs::remove_file(link).expect("it is removed");
    server.start_again().expect("it starts");
    pool([&server], "db").run("INSERT INTO t VALUES (1)");
    assert_eq!(fs::read(&file).expect("it is read"), identity);
}

#[test]
fn standby_replaces_a_voter_that_is_rebuilding() {
    let mut servers = with_a_standby();
    pool(&servers, "db").run("CREATE TABLE t AS SELECT 1 AS n");
    let server = &mut servers[2];
    server.kill().expect("it is killed");
    fs::write(server.data_dir().join("metadata1"), [0x55; 32]).expect("it is written");
    // It stays silent for a minute, which stands for the transfer of a large database.
    server.set_latency_ms(Some(2000));
    server.start_again().expect("it begins to rebuild");
    assert_contains!(server.log(), REBUILDS);

    let cluster = cluster(&servers);
    wait_for(TIMEOUT, "the standby to replace it", || {
        let members = cluster.members().unwrap_or_default();
        let voters = members.iter().filter(|it| it.role == Role::Voter);
        voters.map(|it| it.id).eq([1, 2, 4])
    });
    let leader = leader_of(&servers);
    servers[leader].kill().expect("it is killed");
    assert_eq!(count(&pool(&servers, "db")), 1);
}

#[test]
fn rebuild_is_counted_keeps_the_files_and_happens_once_a_day() {
    let mut servers = three_with_a_row(&quick());
    let (server, metrics) = (&mut servers[2], free_address().expect("a port"));
    server.set_arguments(quick().with(&["--metrics", &metrics]).arguments);
    let name = damage_log(server);
    let before = directory::files(&server.data_dir());
    server.start_again().expect("it heals");
    assert_contains!(server.log(), &name, REBUILDS);
    assert_eq!(metric(&metrics, "dq_rebuilds_total"), 1);
    let time = metric(&metrics, "dq_last_rebuild_timestamp_seconds");
    let kept = fs::read(server.data_dir().join(format!("damaged-{time}-{name}")));
    assert_eq!(kept.expect("it is kept"), before[&name]);

    wait_for_vote(&Config::new(), server);
    let name = damage_log(server);
    assert_contains!(directory::is_refused(server, &name), "in the last 24 hours");

    let record = server.data_dir().join("dq-rebuilt");
    let text = fs::read_to_string(&record).expect("it is read");
    let yesterday = (time - 86400).to_string();
    fs::write(&record, text.replace(&time.to_string(), &yesterday)).expect("it is written");
    let earlier = server
        .data_dir()
        .join(format!("damaged-{yesterday}-open-1"));
    fs::write(&earlier, "").expect("it is written");
    server.start_again().expect("it heals again");
    assert_eq!(metric(&metrics, "dq_rebuilds_total"), 2);
    assert!(!earlier.exists());
}

#[test]
fn wrong_version_in_the_only_metadata_file_heals() {
    let mut servers = three_with_a_row(&quick());
    let (dir, server) = (servers[2].data_dir(), &mut servers[2]);
    server.stop().expect("it stops");
    let mut files = directory::files(&dir);
    // It exists only if there has been an election since the node joined.
    files.remove("metadata2");
    files.get_mut("metadata1").expect("it is there")[8] ^= 64;
    directory::restore(&dir, &files);
    server.start_again().expect("it heals");
    wait_until_current(server);
}

#[test]
fn member_changes_nothing_until_the_others_have_a_majority() {
    let mut servers = three_with_a_row(&quick());
    let name = damage_log(&mut servers[2]);
    servers[1].stop().expect("it stops");
    let refusal = directory::is_refused(&mut servers[2], &name);
    assert_contains!(
        refusal,
        "no leader with a majority",
        "start the other members"
    );

    servers[1].start_again().expect("it starts");
    servers[2].start_again().expect("it heals");
    wait_until_current(&servers[2]);
}

#[test]
fn newer_format_and_another_members_files_are_not_set_aside() {
    let mut servers = three_with_a_row(&quick());
    let server = &mut servers[2];
    server.stop().expect("it stops");
    let (dir, name) = (server.data_dir(), last_segment(server));
    let mut files = directory::files(&dir);
    files.get_mut(&name).expect("it is there")[0] = 2;
    directory::restore(&dir, &files);
    assert_contains!(directory::is_refused(server, &name), "newer release");

    files.get_mut(&name).expect("it is there")[0] = 1;
    files.insert("dq-node".to_owned(), b"2\n".to_vec());
    directory::restore(&dir, &files);
    flip(&dir.join(&name));
    directory::is_refused(server, &name);
    assert!(!server.log().contains(REBUILDS));
}

#[test]
fn rebuilding_member_elects_nobody_while_the_only_copy_of_a_commit_is_down() {
    // The default timeouts keep the rebuilding member silent for 6 s, in which the leader is killed.
    let mut servers = three_with_a_row(&Options::default());
    assert_eq!(leader_of(&servers), 0);
    servers[1].kill().expect("it is killed");
    let stale = directory::files(&servers[1].data_dir());
    pool(&servers, "db").run("INSERT INTO t VALUES (2)");
    servers[1].start_again().expect("it starts");
    damage_log(&mut servers[2]);
    servers[2].start_again().expect("it begins to rebuild");
    kill_all(&mut servers);
    // As if node 2 had confirmed its leader, but not yet stored the commit.
    directory::restore(&servers[1].data_dir(), &stale);

    for server in &mut servers[1..] {
        server.set_latency_ms(Some(20));
        server.start_again().expect("it starts");
    }
    wait_for_log(TIMEOUT, &servers[1], "no leader");
    let others = Cluster::new(within(3), store(&servers[1..]));
    others
        .timeout(Some(Duration::from_secs(3)))
        .leader()
        .expect_err("nobody is elected");

    servers[0].set_latency_ms(Some(20));
    servers[0].start_again().expect("it starts");
    wait_until_current(&servers[2]);
    assert_eq!(count(&pool(&servers, "db")), 2);
    assert_eq!(cluster(&servers).members().expect("a leader").len(), 3);
}

#[test]
fn leader_keeps_the_votes_that_a_rebuild_needs() {
    let mut servers = three_with_a_row(&Options::default());
    let (cluster, leader) = (cluster(&servers), leader_of(&servers));
    let (damaged, other) = ((leader + 1) % 3, servers[(leader + 2) % 3].id());
    damage_log(&mut servers[damaged]);
    let damaged = &mut servers[damaged];
    let is_named = |error: dq_client::Error, server: &Server| {
        assert_contains!(error.to_string(), &format!("at {} ", server.address()));
    };
    is_named(cluster.remove(other).expect_err("one is down"), damaged);

    damaged.start_again().expect("it heals");
    let refusal = cluster.assign(other, Role::Standby);
    is_named(refusal.expect_err("one rebuilds"), damaged);
    let refusal = cluster.transfer(Some(damaged.id()));
    assert_contains!(
        refusal.expect_err("it rebuilds").to_string(),
        "transfer failed"
    );

    wait_for_vote(&patient(), damaged);
    cluster.remove(other).expect("two can vote");
    pool(&servers, "db").run("INSERT INTO t VALUES (2)");
}
