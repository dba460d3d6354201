//! Some node backs up the changes, whichever one leads and in whatever order they stop.

use std::fs;
use std::os::unix::fs::symlink;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    self, Sql, TIMEOUT, leader_of, pool, wait_for, wait_for_log, wait_until,
};

const CREATE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";
const INSERT: &str = "INSERT INTO t (v) VALUES (0)";

fn latest(location: &Location) -> Result<usize, String> {
    Ok(location.restore(None)?.0["app"].len())
}

fn wait_for_rows(location: &Location, count: usize) {
    wait_for(TIMEOUT, "the rows", || latest(location) == Ok(count));
}

/// Starts three voters, of which these back up with the default options.
fn cluster(location: &Location, with_backups: &[u64]) -> Vec<Server> {
    let servers = Vec::from_iter((1..=3).map(|id| {
        let arguments = ["--backup-to", &location.path];
        let count = if with_backups.contains(&id) { 2 } else { 0 };
        testutil::start(
            Kind::Dq,
            Options::quick(id).latency_ms(100).with(&arguments[..count]),
        )
    }));
    testutil::add_voters(&testutil::cluster(&servers[..1]), &servers[1..]);
    pool(&servers, "app").run(CREATE);
    servers
}

#[test]
fn voter_with_backups_takes_the_lead_from_one_without() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(dir.path());
    let servers = cluster(&location, &[3]);
    wait_for_rows(&location, 0);
    assert_eq!(leader_of(&servers), 2);
    pool(&servers, "app").run(INSERT);
    wait_for_rows(&location, 1);
    assert_eq!(location.full_backups().len(), 1);
}

#[test]
fn voter_takes_the_lead_from_one_whose_backups_lack_something() {
    for (directory, changes_every, lack) in [
        ("missing", "1s", "cannot read"),
        ("", "off", "only full backups"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let location = Location::directory(dir.path());
        let own = dir.path().join(directory).display().to_string();
        let first =
            Options::quick(1).with(&["--backup-to", &own, "--backup-changes-every", changes_every]);
        let servers = [first, location.options(Options::quick(2), "1s")]
            .map(|it| testutil::start(Kind::Dq, it.latency_ms(100)));
        testutil::add_voters(&testutil::cluster(&servers[..1]), &servers[1..]);
        pool(&servers, "app").run(CREATE);
        wait_for_log(TIMEOUT, &servers[1], lack);
        pool(&servers, "app").run_until_done(&format!("BEGIN; DELETE FROM t; {INSERT}; COMMIT"));
        wait_for_rows(&location, 1);
    }
}

#[test]
fn leader_keeps_the_lead_after_an_outage_of_the_location() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("backups"));
    let mount = |id: u64| dir.path().join(id.to_string());
    let servers = [1, 2].map(|id| {
        let options = Options::quick(id).with(&["--backup-to", &mount(id).display().to_string()]);
        testutil::start(Kind::Dq, options.latency_ms(500))
    });
    testutil::add_voters(&testutil::cluster(&servers[..1]), &servers[1..]);
    pool(&servers, "app").run(CREATE);
    // The outage outlasts the follower's patience, and ends for the follower first.
    for (id, seconds) in [(2, 11), (1, 2)] {
        thread::sleep(Duration::from_secs(seconds));
        symlink(&location.path, mount(id)).expect("linked");
    }
    wait_for_rows(&location, 0);
    assert_eq!(leader_of(&servers), 0);
}

#[test]
fn node_whose_changes_were_given_up_does_not_stop_cleanly() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("backups"));
    let mut server = testutil::start(Kind::Dq, location.options(Options::quick(1), "20ms"));
    pool([&server], "app").run(CREATE);
    wait_for_log(TIMEOUT, &server, ", written in ");
    let away = dir.path().join("away");
    fs::rename(&location.path, &away).expect("moved");
    pool([&server], "app").run(INSERT);
    wait_for_log(TIMEOUT, &server, "cannot back up changes");
    fs::write(away.join("dq-cluster"), "-\n9 another:9000\n").expect("written");
    fs::rename(&away, &location.path).expect("moved");
    server.stop().expect_err("its changes are not stored");
}

#[test]
fn follower_stores_what_a_leader_without_backups_has_committed() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(dir.path());
    let mut servers = cluster(&location, &[1]);
    wait_for_rows(&location, 0);
    testutil::cluster(&servers)
        .transfer(Some(2))
        .expect("transferred");
    pool(&servers, "app").run(INSERT);
    testutil::wait_until_current(&servers[0]);
    testutil::kill_all(&mut servers[1..]);
    wait_for(TIMEOUT, "no leader", || {
        let leader = testutil::cluster(&servers[..1]).leader_at(servers[0].address());
        matches!(leader, Ok(None))
    });
    servers[0].stop().expect("it stops");
    assert_eq!(latest(&location), Ok(1));
}

#[test]
fn cluster_that_stops_under_load_has_every_write_in_its_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(dir.path());
    let mut servers = cluster(&location, &[1, 2, 3]);
    wait_for_rows(&location, 0);
    let acknowledged = AtomicUsize::new(0);
    for leader_first in [true, false, true, false] {
        let app = testutil::within(1).connect_lazy(testutil::store(&servers), "app");
        let (leader, goal) = (leader_of(&servers), acknowledged.load(SeqCst) + 20);
        let is_stopped = std::sync::atomic::AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_stopped.load(SeqCst) {
                    acknowledged.fetch_add(app.execute(INSERT, ()).is_ok().into(), SeqCst);
                }
            });
            wait_for(TIMEOUT, "some writes", || acknowledged.load(SeqCst) >= goal);
            let first = leader_first.then(|| servers[leader].stop());
            let stops = (0..)
                .zip(&mut servers)
                .filter(|(at, _)| !leader_first || *at != leader);
            let stops = Vec::from_iter(stops.map(|(_, it)| scope.spawn(|| it.stop())));
            let results = Vec::from_iter(stops.into_iter().map(|it| it.join().expect("no panic")));
            is_stopped.store(true, SeqCst);
            results
                .into_iter()
                .chain(first)
                .for_each(|it| it.expect("it stops"));
        });
        let stored = latest(&location).expect("restored");
        assert!(
            stored >= acknowledged.load(SeqCst),
            "{stored} of {acknowledged:?}"
        );
        testutil::start_all(&mut servers);
    }
    assert_eq!(location.periods("restorable").len(), 1);
}

#[test]
fn only_the_last_node_fails_if_the_location_is_gone() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("backups"));
    let mut servers = cluster(&location, &[1, 2, 3]);
    wait_for_rows(&location, 0);
    fs::rename(&location.path, dir.path().join("away")).expect("moved");
    pool(&servers, "app").run(INSERT);
    let mut first = servers.remove(leader_of(&servers));
    wait_for_log(TIMEOUT, &first, "cannot back up changes");
    first.stop().expect("the cluster goes on");

    let mut last = servers.remove(leader_of(&servers));
    let status = |arguments: &[&str]| {
        dq_server(["status", "--server", last.address()])
            .args(arguments)
            .ends()
    };
    wait_until(
        TIMEOUT,
        || status(&[]),
        |it| it.1.contains("the backup is overdue"),
    );
    servers[0].stop().expect("the leader goes on");
    last.stop().expect_err("its changes are not stored");
    assert_contains!(last.log(), "may lack its last changes");
}
