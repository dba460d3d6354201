//! Continuous backups to a directory, and `restore --at`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dq_blackbox::directory::names;
use dq_blackbox::point_in_time::{Location, check_random_history, text, with_skew};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    self, Sql, TIMEOUT, lead_again, pool, retry, wait_for, wait_for_log, wait_until,
};
use dq_blackbox::{assert_contains, http};
use tempfile::TempDir;

const MILLISECOND: Duration = Duration::from_millis(1);

fn location() -> (TempDir, Location) {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("backups").display().to_string();
    fs::create_dir(&path).expect("created");
    let environment = Vec::new();
    (dir, Location { path, environment })
}

fn node(location: &Location, arguments: &[&str]) -> Server {
    let options = location.options(Options::quick(1), "20ms");
    testutil::start(Kind::Dq, options.with(arguments))
}

/// Makes the directory disappear, as if it were not mounted, or brings it back.
fn set_outage(location: &Location, is_down: bool) {
    let (here, away) = (&location.path, &format!("{}.away", location.path));
    let (from, to) = if is_down { (here, away) } else { (away, here) };
    if Path::new(from).exists() {
        fs::rename(from, to).expect("renamed");
    }
}

fn write<'s>(servers: impl IntoIterator<Item = &'s Server>, value: &str) {
    pool(servers, "app").run_until_done(&format!(
        "BEGIN; CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v); REPLACE INTO t VALUES (1, '{value}'); COMMIT"
    ));
}

/// Waits until the value is backed up, and returns a time that has it.
#[track_caller]
fn saved(location: &Location, value: &str) -> SystemTime {
    retry(TIMEOUT, || match location.restore(None)? {
        (state, time) if state["app"][&1] == value => Ok(time),
        other => Err(format!("{other:?}")),
    })
}

#[track_caller]
fn save(server: &Server, location: &Location, value: &str) -> SystemTime {
    write([server], value);
    saved(location, value)
}

#[track_caller]
fn value_at(location: &Location, time: SystemTime) -> String {
    location.restore(Some(time)).expect("covered").0["app"][&1].clone()
}

fn children(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let directory = directory.as_ref();
    let visible = names(directory)
        .into_iter()
        .filter(|name| !name.starts_with('.'));
    visible.map(|name| directory.join(name)).collect()
}

fn runs(location: &Location) -> Vec<PathBuf> {
    let mut found = children(format!("{}/changes", location.path));
    found.retain(|it| it.is_dir());
    found
}

#[test]
fn every_covered_moment_restores_to_a_state_that_existed() {
    let (_dir, location) = location();
    check_random_history(&location, 60, |is_down| set_outage(&location, is_down));
}

#[test]
fn mistake_is_undone_to_the_millisecond() {
    let (_dir, location) = location();
    let server = node(&location, &[]);
    let first = save(&server, &location, "first");
    pool([&server], "later").run("CREATE TABLE t (id, v); INSERT INTO t VALUES (7, 7)");
    let good = save(&server, &location, "good");
    let bad = save(&server, &location, "bad");
    assert_eq!(value_at(&location, bad - MILLISECOND), "good");
    assert_eq!(value_at(&location, bad), "bad");

    let restore = |time: SystemTime, arguments: &str| {
        let mut command =
            location.command(&["restore", "--server", server.address(), "--at", &text(time)]);
        command.args(arguments.split(' '));
        command
    };
    let value = |database| {
        pool([&server], database)
            .rows::<(String,)>("SELECT v FROM t")
            .remove(0)
            .0
    };
    restore(good, "--database app").fails_with("is not empty");
    restore(good, "--database app --database later --as x").fails_with("only once");
    restore(first, "--database later --as x").fails_with("there was no database \"later\"");
    restore(good, "--database later --as x").succeeds_with("x: 1 table, 1 row");
    restore(good, "--database app --as before")
        .succeeds_with(&format!("restored to {}", text(good)));
    assert_eq!([value("before"), value("app")], ["good", "bad"]);
    // A restore is one more write, so it can be undone too.
    restore(good, "--replace").succeeds();
    saved(&location, "good");
    assert_eq!(value_at(&location, bad), "bad");
}

#[test]
fn missing_cut_or_foreign_objects_and_uncovered_times_are_refused() {
    let (_dir, location) = location();
    let mut server = node(&location, &[]);
    let times = ["0", "1", "2", "3"].map(|value| save(&server, &location, value));
    server.kill().expect("killed");
    let is_refused = |at: Option<SystemTime>, why: &str, nearest: SystemTime| {
        let error = location.restore(at).expect_err(why);
        assert_contains!(
            error,
            why,
            &format!("nearest restorable time is {}", text(nearest))
        );
    };
    is_refused(Some(times[0] - MILLISECOND), "does not cover", times[0]);
    is_refused(
        Some(times[3] + Duration::from_secs(121)),
        "does not cover",
        times[3],
    );
    let mut local = location.command(&["restore", "--to=out", "--at=2026-12-29 14:03"]);
    local.fails_with("no time zone: write 2026-12-29T14:03:00Z");

    // The full backup has the state of tick 1, and each later value has a tick.
    let ticks = children(&runs(&location)[0]);
    let ticks = &ticks[ticks.len() - 3..];
    let [other, intact] = [0, 1].map(|index| fs::read(&ticks[index]).expect("read"));
    for (content, why) in [
        (Some(&intact[..intact.len() - 1]), "truncated or corrupt"),
        (Some(&[]), "000000000003-* is missing, damaged"),
        (Some(&other), "another time or stream"),
        (None, "000000000003-* is missing"),
    ] {
        match content {
            Some(content) => fs::write(&ticks[1], content).expect("written"),
            None => fs::remove_file(&ticks[1]).expect("removed"),
        }
        for at in [Some(times[2]), Some(times[3]), None] {
            is_refused(at, why, times[1]);
        }
        assert_eq!(value_at(&location, times[1]), "1");
        let period = format!("restorable  {}  {}", text(times[0]), text(times[1]));
        let (code, listed) = location.command(&["list-backups", "--verify"]).ends();
        assert!(code == Some(1) && listed.contains(&period), "{listed}");
    }
    assert_eq!(location.periods("restorable"), [(times[0], times[1])]);
    location
        .command(&["list-backups"])
        .succeeds_with("-* is missing");

    // The next writer begins a new stream, which does not depend on this one, and is not replaced by it either.
    lead_again(&mut server);
    save(&server, &location, "4");
    fs::write(&ticks[1], intact).expect("written");
    assert_eq!(location.periods("gap")[0].0, times[3]);
    is_refused(Some(times[3] + MILLISECOND), "does not cover", times[3]);
    server.kill().expect("killed");
    fs::remove_file(children(&location.path)[1].join("app")).expect("removed");
    is_refused(None, "\"app\" is missing", times[3]);
    fs::remove_file(children(&location.path)[1].join(".manifest-journal")).expect("removed");
    // Depending on its name, the backup or its ticks seem to be the latest. Both are refused.
    is_refused(None, " has ", times[3]);
}

#[test]
fn lost_full_backup_is_bridged_from_the_one_before() {
    let (_dir, location) = location();
    let mut server = node(&location, &["--backup-every=1s", "--backup-keep=1000"]);
    save(&server, &location, "first");
    wait_for(TIMEOUT, "two backups", || {
        server.log().matches(" is in ").count() >= 2
    });
    let time = save(&server, &location, "second");
    wait_for(TIMEOUT, "its tick", || {
        location.periods("restorable")[0].1 >= time
    });
    server.kill().expect("killed");
    for backup in &children(&location.path)[1..] {
        let _ = fs::remove_file(backup.join("app"));
    }
    assert_eq!(value_at(&location, time), "second");
}

#[test]
fn stopping_node_backs_up_its_last_writes() {
    let (_dir, location) = location();
    let mut server = testutil::start(Kind::Dq, location.options(Options::quick(1), "1m"));
    save(&server, &location, "first");
    write([&server], "last");
    server.stop().expect("it stops");
    saved(&location, "last");
}

#[test]
fn outage_is_reported_and_leaves_no_gap() {
    let (_dir, location) = location();
    let (server, address) = http::start_with(location.options(Options::quick(1), "20ms"));
    let status = || dq_server(["status", "--server", server.address()]).ends().1;
    let is_reported = |time: SystemTime| {
        let seconds = time
            .duration_since(SystemTime::UNIX_EPOCH)
            .expect("later")
            .as_secs();
        let line = format!("\ndq_backup_restorable_timestamp_seconds {seconds}\n");
        let body = http::get(&address, "/metrics").body;
        body.contains(&line) && body.contains("\ndq_backup_restorable_age_seconds ")
    };
    let first = save(&server, &location, "first");
    wait_for_log(TIMEOUT, &server, " is in ");
    set_outage(&location, true);
    std::thread::sleep(Duration::from_secs(1));
    write([&server], "second");
    let shown = wait_until(TIMEOUT, status, |text| {
        text.contains("cannot store changes")
    });
    assert_contains!(shown, "latest restore point: ");
    assert!(is_reported(first));
    set_outage(&location, false);
    let second = saved(&location, "second");
    wait_for(TIMEOUT, "the metric", || is_reported(second));
    wait_until(TIMEOUT, status, |text| !text.contains("failed"));
    assert_eq!(location.periods("restorable"), [(first, second)]);
}

#[test]
fn restarts_need_no_full_backup_and_leave_no_gap() {
    let (_dir, location) = location();
    let mut server = node(&location, &["--backup-keep=1"]);
    let times = ["0", "1", "2", "3"].map(|value| {
        save(&server, &location, "starting");
        let time = save(&server, &location, value);
        server.stop().expect("it stops");
        lead_again(&mut server);
        (time, value)
    });
    for (time, value) in times {
        assert_eq!(value_at(&location, time), value);
    }
    assert_eq!(location.periods("restorable").len(), 1);
    let listed = location.command(&["list-backups"]).succeeds();
    assert_eq!(listed.matches(" complete ").count(), 1, "{listed}");
}

#[test]
fn latest_skips_an_unreadable_old_backup_but_not_a_later_one() {
    let (_dir, location) = location();
    let mut server = node(&location, &[]);
    save(&server, &location, "first");
    server.kill().expect("killed");
    let backup = |year| Path::new(&location.path).join(format!("{year}-01-01T00-00-00Z"));
    // As after a clock that was ahead.
    fs::rename(&children(&location.path)[0], backup(2092)).expect("renamed");
    fs::create_dir_all(backup(2020).join(".manifest-journal")).expect("created");
    location.restore(None).expect("restored");
    fs::create_dir(backup(2091)).expect("created");
    assert_contains!(
        location.restore(None).expect_err("unclear"),
        "a clock was wrong"
    );
}

#[test]
fn stream_from_the_future_is_not_taken_for_later_than_a_plain_backup() {
    let (dir, location) = location();
    let options = location.options(Options::quick(1), "20ms");
    let mut ahead = testutil::start(Kind::Dq, with_skew(options, 3600, dir.path()));
    save(&ahead, &location, "first");
    ahead.kill().expect("killed");
    fs::create_dir(Path::new(&location.path).join("2020-01-01T00-00-00Z")).expect("created");
    assert_contains!(
        location.restore(None).expect_err("unclear"),
        "a clock was wrong"
    );
}

#[test]
fn ticks_expire_with_their_backups() {
    let (_dir, location) = location();
    let mut server = node(&location, &["--backup-every=1s", "--backup-keep=2"]);
    save(&server, &location, "first");
    let old = save(&server, &location, "old");
    server.stop().expect("it stops");
    // An incomplete backup stays, but not its ticks.
    let _ = fs::remove_file(children(&location.path)[0].join("app"));
    let ended = runs(&location).remove(0);
    lead_again(&mut server);
    save(&server, &location, "new");
    wait_for(TIMEOUT, "the old run is deleted", || !ended.exists());
    server.stop().expect("it stops");
    let periods = location.periods("restorable");
    let (start, end) = (periods[0].0, periods[periods.len() - 1].1);
    assert!(start + Duration::from_secs(2) <= end, "{periods:?}");
    location.restore(Some(start)).expect("covered");
    assert_eq!(value_at(&location, end), "new");
    assert_contains!(
        location.restore(Some(old)).expect_err("expired"),
        &text(start)
    );
}

#[test]
fn time_that_two_clocks_showed_restores_the_earlier_state() {
    let (dir, location) = location();
    let first = node(&location, &[]);
    save(&first, &location, "good");
    let options = location.options(Options::quick(2), "20ms");
    let slow = testutil::start(Kind::Dq, with_skew(options, -3, dir.path()));
    let servers = [first, slow];
    testutil::add_voters(&testutil::cluster(&servers[..1]), &servers[1..]);
    write(&servers, "still good");
    let good = saved(&location, "still good");
    write(&servers, "bad");
    retry(TIMEOUT, || match testutil::cluster(&servers).leader()?.id {
        2 => Ok(()),
        _ => testutil::cluster(&servers).transfer(Some(2)),
    });
    std::thread::sleep(Duration::from_secs(3));
    write(&servers, "latest");
    saved(&location, "latest");
    // After an early election, `good` is itself a time of the slow clock.
    assert_contains!(value_at(&location, good), "good");
}

#[test]
fn deposed_leader_does_not_cover_the_time_that_it_slept() {
    let (_dir, location) = location();
    let options = |id| location.options(Options::with_roles(id).latency_ms(100), "20ms");
    let mut servers = testutil::joined((1..=3).map(options));
    write(&servers, "old");
    saved(&location, "old");
    let mut deposed = servers.remove(testutil::leader_of(&servers));
    deposed.pause().expect("paused");
    std::thread::sleep(Duration::from_secs(6));
    write(&servers, "new");
    let time = saved(&location, "new");
    deposed.resume().expect("resumed");
    deposed.stop().expect("it stops");
    assert_eq!(value_at(&location, time), "new");
    saved(&location, "new");
}

#[test]
fn leases_are_not_backed_up() {
    let (dir, location) = location();
    let server = node(&location, &[]);
    for table in ["before_the_backup", "among_the_changes"] {
        pool([&server], ".dq-leases").run(&format!("CREATE TABLE {table} (a)"));
        save(&server, &location, table);
    }
    let mut restore = location.command(&["restore", "--latest", "--database=.dq-leases"]);
    restore.arg("--to").arg(dir.path().join("out"));
    restore.fails_with("there was no database");
}

#[test]
fn corrupt_database_does_not_stop_the_backup_of_the_others() {
    let (_dir, location) = location();
    let mut server = node(&location, &[]);
    pool([&server], "broken").run(
        "BEGIN; CREATE VIRTUAL TABLE words USING fts5 (text); INSERT INTO words VALUES ('one'); \
         SAVEPOINT flushed; UPDATE words_data SET block = zeroblob(9); COMMIT",
    );
    wait_for_log(TIMEOUT, &server, "these are corrupt");
    write([&server], "intact");
    let target = testutil::single(&[]);
    let restore = || location.command(&["restore", "--latest", "--server", target.address()]);
    let copy = || restore().args(["--database=app", "--as=copy"]).outcome();
    wait_until(TIMEOUT, copy, |(succeeds, _)| *succeeds);
    restore().fails_with("\"broken\" is corrupt, so nothing was restored");
    assert_eq!(
        pool([&target], "app").number("SELECT count(*) FROM sqlite_schema"),
        0
    );
    assert_eq!(server.log().matches("these are corrupt").count(), 1);
    server.stop().expect("it stops");
}

#[test]
fn another_cluster_stores_no_changes() {
    let (_dir, location) = location();
    let owner = node(&location, &[]);
    save(&owner, &location, "first");
    save(&owner, &location, "own");
    let mut other = testutil::single(&[]);
    write([&other], "foreign");
    other.stop().expect("it stops");
    other.set_arguments(location.options(Options::quick(1), "20ms").arguments);
    lead_again(&mut other);
    wait_for_log(
        TIMEOUT,
        &other,
        "cannot back up changes: the backups there are those of another cluster",
    );
    write([&other], "more");
    other.stop().expect_err("its changes are not stored");
    assert_eq!(runs(&location).len(), 1);
    saved(&location, "own");
}

#[test]
fn directory_that_the_leader_does_not_share_is_not_the_latest() {
    let [(_dir, shared), (_other, own)] = [location(), location()];
    let other = testutil::start(Kind::Dq, own.options(Options::quick(2), "20ms"));
    let leader = node(&shared, &[]);
    save(&leader, &shared, "first");
    let added = testutil::cluster([&leader]).add(2, other.address(), dq_client::Role::Spare);
    added.expect("added");
    let status = || dq_server(["status", "--server", leader.address()]).ends().1;
    wait_until(TIMEOUT, status, |text| {
        text.contains("not shared with the leader")
    });
    let restore = [
        "restore",
        "--latest",
        "--replace",
        "--server",
        leader.address(),
    ];
    own.command(&restore)
        .fails_with("not shared with the leader");
    shared.command(&restore).succeeds();
}

#[test]
#[cfg(feature = "encryption")]
#[expect(deprecated, reason = "`age-keygen` makes these keys by default")]
fn encrypted_backup_resumes_without_the_private_key_and_opens_only_with_it() {
    use age::secrecy::ExposeSecret;
    const SECRET: &str = "0f8e2c7a91d4";

    let (dir, location) = location();
    let [(key, right), (_, wrong)] = ["right", "wrong"].map(|name| {
        let (key, file) = (age::x25519::Identity::generate(), dir.path().join(name));
        fs::write(
            &file,
            format!("# a comment\n{}\n", key.to_string().expose_secret()),
        )
        .expect("written");
        (key, file)
    });
    let public = key.to_public().to_string();
    let mut server = node(
        &location,
        &["--backup-compress", "--backup-encrypt-to", &public],
    );
    write([&server], SECRET);
    wait_for_log(TIMEOUT, &server, " is in ");
    server.stop().expect("it stops");
    lead_again(&mut server);
    wait_for_log(TIMEOUT, &server, "continuing the backup");
    pool([&server], "later").run(&format!("CREATE TABLE t AS SELECT '{SECRET}'"));
    server.stop().expect("it stops");
    assert_eq!(location.periods("restorable").len(), 1);

    let has = |bytes: &[u8], text| String::from_utf8_lossy(bytes).contains(text);
    let read = |file: PathBuf| fs::read(file).expect("it is there");
    let hashes = Path::new(&location.path).join("hashes");
    for object in runs(&location)
        .iter()
        .chain([&hashes])
        .flat_map(children)
        .map(read)
    {
        assert!(!has(&object, SECRET) && !has(&object, "dqtk\x01"));
    }
    let packed = read(children(&location.path)[0].join("app.zst.age"));
    let compressed = age::decrypt(&key, &packed).expect("an age file");
    assert_ne!(compressed[4] & 4, 0, "the frame has a checksum");
    assert!(has(
        &zstd::decode_all(&compressed[..]).expect("a zstd file"),
        SECRET
    ));

    let out = dir.path().join("out");
    let restore = || location.command(&["restore", "--latest", &format!("--to={}", out.display())]);
    restore().fails_with(&format!("is encrypted to {public}"));
    restore()
        .arg("--identity")
        .arg(wrong)
        .fails_with("has the wrong key");
    restore()
        .arg("--identity=/dev/null")
        .fails_with("has no private key");
    restore()
        .arg("--identity")
        .arg(right)
        .succeeds_with("restored to");
    assert!(has(&read(out.join("later")), SECRET));

    let verify = || location.command(&["list-backups", "--verify"]);
    verify().succeeds_with("restorable");
    fs::write(
        children(&location.path)[0].join("app.zst.age"),
        vec![0; packed.len()],
    )
    .expect("written");
    let (code, listed) = verify().ends();
    assert!(
        code == Some(1) && listed.contains(" altered ") && !listed.contains("PERIOD"),
        "{listed}"
    );

    let private = key.to_string();
    for line in [
        "run --backup-encrypt-to",
        "backup --follow --encrypt-to",
        "restore store --to=new --identity",
    ] {
        let (succeeds, output) = dq_server(line.split(' '))
            .arg(private.expose_secret())
            .outcome();
        assert!(
            !succeeds && output.contains(" key") && !output.contains("AGE-SECRET"),
            "{output}"
        );
    }
}

#[test]
fn restore_does_not_blame_the_backup_for_tmpdir() {
    let (dir, location) = location();
    let server = node(&location, &["--backup-compress"]);
    save(&server, &location, "good");
    let mut restore = location.command(&[
        "restore",
        "--latest",
        "--replace",
        "--server",
        server.address(),
    ]);
    let (status, _, errors) = restore.env("TMPDIR", dir.path().join("absent")).streams();
    assert_eq!(status, Some(1), "{errors}");
    assert_contains!(errors, "nothing was restored", "TMPDIR");
    assert!(!errors.contains("cannot be read"), "{errors}");
}

#[test]
fn log_filter_selects_the_messages_of_backups() {
    let (_dir, location) = location();
    let mut options = location.options(Options::quick(1), "20ms");
    let filter = "dq_server::backup::writer::full=info";
    options.environment.push(("RUST_LOG".into(), filter.into()));
    let server = testutil::start(Kind::Dq, options);
    write([&server], "first");
    wait_for_log(TIMEOUT, &server, "dq_server::backup::writer::full] backup ");
    assert!(!server.log().contains("a new stream"), "{}", server.log());
}
