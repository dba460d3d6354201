//! `dq-server backup --follow`. `DQ_SEED` selects the random history, and `DQ_BACKUP_MOMENTS` how many of its
//! times are restored.

use std::fs;
use std::process::Command;
use std::time::SystemTime;

use dq_blackbox::directory::names;
use dq_blackbox::metrics::{metric, scrape};
use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::Follower;
use dq_blackbox::point_in_time::restarts::check_restarts;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, pool, single, wait_until};
use dq_blackbox::{assert_contains, needs};
use dq_client::Config;
use tempfile::TempDir;

const CREATE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";

/// Returns a node with an empty table in `app`, and a location in a new directory.
fn setup() -> (Server, TempDir, Location) {
    let (server, dir) = (single(&[]), TempDir::new().expect("a directory"));
    pool([&server], "app").run(CREATE);
    let location = Location::directory(&dir.path().join("store"));
    (server, dir, location)
}

fn insert(server: &Server, id: i64) {
    pool([server], "app").run(&format!("INSERT INTO t VALUES ({id}, 'row')"));
}

fn latest_ids(location: &Location) -> Result<Vec<i64>, String> {
    Ok(location.restore(None)?.0["app"].keys().copied().collect())
}

#[test]
fn one_full_backup_lasts_through_restarts_and_kills() {
    let dir = TempDir::new().expect("a directory");
    let location = Location::directory(dir.path());
    let mut servers = testutil::joined((1..=3).map(|id| Options::with_roles(id).latency_ms(50)));
    let _follower = Follower::start(&location, servers[1].address(), "100ms", &[]);
    check_restarts(&location, &mut servers, 2, 2);
}

#[test]
fn signal_stores_the_last_changes_and_the_next_process_continues() {
    let (server, dir, location) = setup();
    let app = pool([&server], "app");
    app.run(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1500) \
         INSERT INTO t SELECT i, printf('%3000d', i) FROM n",
    );
    let odd_name = Config::new().connect_named(testutil::store([&server]), b"\xff");
    odd_name.expect("connected").run(CREATE);
    for (round, started) in [" is in /", "continuing the backup"]
        .into_iter()
        .enumerate()
    {
        let mut follower = Follower::start(&location, server.address(), "1m", &["--memory=1M"]);
        follower.wait_for_log(started);
        // These are too many pages for the response to a pin, and for one round trip.
        app.run(&format!(
            "UPDATE t SET v = printf('%3000d', {round}) WHERE id % 2"
        ));
        assert_eq!(follower.stop(), Some(0));
        assert!(!follower.log().contains("fingerprint"));
        let (state, _) = location.restore(None).expect("restored");
        let rows: Vec<(i64, String)> = app.rows("SELECT id, trim(v) FROM t");
        assert!(state["app"].clone().into_iter().eq(rows));
        assert_eq!(state.len(), 2);
    }
    assert_eq!(location.full_backups().len(), 1);

    let mut follower = Follower::start(&location, server.address(), "1m", &[]);
    follower.wait_for_log("continuing the backup");
    fs::rename(&location.path, dir.path().join("moved")).expect("moved");
    fs::write(&location.path, "not a directory").expect("written");
    insert(&server, 0);
    assert_eq!(follower.stop(), Some(1));
}

#[test]
fn idle_cluster_is_only_asked_for_its_index_and_metrics_show_the_coverage() {
    let [http, metrics] = [(); 2].map(|()| free_address().expect("a port"));
    let (server, dir) = (
        single(&["--http", &http]),
        TempDir::new().expect("a directory"),
    );
    pool([&server], "app").run(CREATE);
    let location = Location::directory(dir.path());
    let follower = Follower::start(
        &location,
        server.address(),
        "10ms",
        &["--metrics", &metrics],
    );
    follower.wait_for_log(" is in /");
    let requests = |kind| metric(&http, &format!("dq_requests_total{{type=\"{kind}\"}}"));
    let (pins, polls) = (requests("page_pin"), requests("leader"));
    wait_until(TIMEOUT, || requests("leader"), |count| *count > polls + 10);
    assert_eq!(requests("page_pin"), pins);

    let covered = location.wait_beyond(SystemTime::UNIX_EPOCH);
    let covered = covered
        .duration_since(SystemTime::UNIX_EPOCH)
        .expect("later");
    let shown = || scrape(&metrics).remove("dq_backup_restorable_timestamp_seconds");
    wait_until(TIMEOUT, shown, |time| {
        *time == Some(covered.as_secs() as f64)
    });
}

#[test]
fn two_followers_do_not_damage_their_store() {
    let (server, _dir, location) = setup();
    let start = || Follower::start(&location, server.address(), "20ms", &[]);
    let mut followers = [start(), start()];
    let mut moments = Vec::new();
    for id in 0..6 {
        if id >= 2 {
            followers[id % 2] = start();
        }
        insert(&server, id as i64);
        moments.push(testutil::retry(TIMEOUT, || {
            std::thread::sleep(std::time::Duration::from_millis(100));
            match location.restore(None)? {
                (state, time) if state["app"].len() > id => Ok((state, time)),
                other => Err(format!("{other:?}")),
            }
        }));
    }
    drop(followers);
    for (state, time) in moments {
        assert_eq!(location.restore(Some(time)).expect("restored").0, state);
    }
    assert_eq!(latest_ids(&location), Ok((0..6).collect()));
}

#[test]
fn another_cluster_at_the_address_is_named_and_not_backed_up() {
    let (mut server, _dir, location) = setup();
    // Only a node that bootstraps by itself gives its cluster an identity.
    let replace = |server: &mut Server, ids| {
        server.kill().expect("killed");
        fs::remove_dir_all(server.data_dir()).expect("removed");
        server.set_latency_ms(Some(20));
        testutil::lead_again(server);
        pool([&*server], "app").run(CREATE);
        (0..ids).for_each(|id| insert(server, id));
    };
    replace(&mut server, 1);
    let mut follower = Follower::start(&location, server.address(), "20ms", &[]);
    follower.wait_for_log(" is in /");
    let listed = location.periods("restorable");
    replace(&mut server, 9);
    follower.wait_for_log("another cluster");
    assert_eq!(follower.stop(), Some(1));
    let mut again = location.command(&["backup", "--follow", "--server", server.address()]);
    again.fails_with("another cluster");
    assert_eq!(location.periods("restorable"), listed);
    assert_eq!(latest_ids(&location), Ok(vec![0]));
}

#[test]
fn options_that_would_leave_out_data_are_refused() {
    let dir = TempDir::new().expect("a directory");
    let run = |line: &str| dq_server(line.split(' ')).current_dir(&dir).outcome();
    assert!(run("cert ca").0 && run("cert client one --read app").0);
    let server = single(&[]);
    for (arguments, message) in [
        ("--follow --database app store", "cannot be used with"),
        ("--compress store", "--follow"),
        ("--follow -", "or a directory"),
        (
            "--follow --tls-cert one.crt --tls-key one.key --tls-ca ca.crt store",
            "may read all databases",
        ),
    ] {
        let (succeeds, output) = run(&format!("backup --server {} {arguments}", server.address()));
        assert!(!succeeds && !dir.path().join("store").exists());
        assert_contains!(output, message);
    }
}

#[test]
#[ignore = "needs age, zstd and sqlite3"]
fn age_and_zstd_open_a_full_backup() {
    needs!("age", "zstd", "sqlite3");
    let (server, dir, location) = setup();
    let sh = |script: &str| {
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(&dir)
            .succeeds()
    };
    let recipient = sh("age-keygen -o wrong; age-keygen -o key; age-keygen -y key");
    let arguments = ["--compress", "--encrypt-to", recipient.trim()];
    insert(&server, 1);
    for (id, started) in [(2, " is in /"), (3, "continuing the backup")] {
        let mut follower = Follower::start(&location, server.address(), "1s", &arguments);
        follower.wait_for_log(started);
        insert(&server, id);
        assert_eq!(follower.stop(), Some(0));
    }
    let open = "age -d -i key store/2*/app.zst.age | zstd -d >app; sqlite3 app 'SELECT * FROM t'";
    assert_eq!(sh(open), "1|row\n");

    let restore = |key| location.command(&["restore", "--latest", "--to=out", "--identity", key]);
    restore("wrong").current_dir(&dir).fails_with("key");
    assert_eq!(names(dir.path()), ["app", "key", "store", "wrong"]);
    restore("key").current_dir(&dir).succeeds();
    assert_eq!(sh("sqlite3 out/app 'SELECT id FROM t'"), "1\n2\n3\n");
}
