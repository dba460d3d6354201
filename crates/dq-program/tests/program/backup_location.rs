//! What keeps a backup location right when another cluster, an old image or a repeated restore meets it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::Follower;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, lead_again, pool, single, wait_for, wait_until};
use dq_blackbox::{assert_contains, directory};
use dq_wire::codes::READONLY;
use tempfile::TempDir;

const CREATE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";

fn location() -> (TempDir, Location) {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("backups"));
    (dir, location)
}

fn node(location: &Location, changes_every: &str) -> Server {
    testutil::start(Kind::Dq, location.options(Options::quick(1), changes_every))
}

fn insert(server: &Server, database: &str, count: usize) {
    pool([server], database).run(&"INSERT INTO t (v) VALUES (0);".repeat(count));
}

fn rows(server: &Server, database: &str) -> i64 {
    pool([server], database).number("SELECT count(*) FROM t")
}

fn latest(location: &Location) -> Result<usize, String> {
    Ok(location.restore(None)?.0["app"].len())
}

fn wait_for_rows(location: &Location, count: usize) {
    wait_for(TIMEOUT, "the rows", || latest(location) == Ok(count));
}

fn restore(location: &Location, server: &Server, arguments: &[&str]) -> Command {
    let mut command = location.command(&["restore", "--latest", "--server", server.address()]);
    command.args(arguments);
    command
}

fn status(server: &Server) -> (Option<i32>, String) {
    dq_server(["status", "--server", server.address()]).ends()
}

/// Leaves a full backup of the databases `app` and `other`, and returns the cluster's address. Without changes, a take-over
/// need not watch the location for a minute.
fn lose_cluster(location: &Location) -> String {
    let mut lost = single(&[]);
    for database in ["app", "other"] {
        pool([&lost], database).run(CREATE);
        insert(&lost, database, 2);
    }
    lost.stop().expect("it stops");
    lost.set_arguments(location.options(Options::quick(1), "off").arguments);
    lead_again(&mut lost);
    wait_for_rows(location, 2);
    lost.stop().expect("it stops");
    lost.address().to_owned()
}

/// Leaves what a restore does that is interrupted after `app`.
fn interrupt(server: &Server) {
    pool([server], "other").run("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    pool([server], ".dq-leases").run("UPDATE restore SET is_complete = FALSE");
}

#[test]
fn empty_cluster_with_another_ones_location_takes_only_a_restore() {
    let (dir, location) = location();
    let owner = lose_cluster(&location);
    let mut new = node(&location, "20ms");
    let refused = testutil::fails_with(READONLY, pool([&new], "app").execute(CREATE, ()));
    assert_contains!(
        refused.to_string(),
        &owner,
        "--take-over",
        "another location"
    );
    assert_eq!(
        pool([&new], "app").number("SELECT count(*) FROM sqlite_schema"),
        0
    );
    let file = dir.path().join("dump.sql");
    fs::write(&file, CREATE).expect("written");
    dq_server(["import", "--database=app", "--server", new.address()])
        .arg(&file)
        .fails_with("takes only a restore");
    wait_until(TIMEOUT, || status(&new), |(code, _)| *code == Some(1));
    dq_server(["status", "--wait=60", "--server", new.address()]).succeeds();

    // The second database fails, and no application gets in before the restore is repeated.
    let mut blocker = pool([&new], "other").get().expect("a connection");
    for sql in [dq_wire::restore::MARKER, "BEGIN IMMEDIATE"] {
        blocker.execute_batch(sql).expect("it passes for a restore");
    }
    restore(&location, &new, &["--take-over"]).fails_with("database is locked");
    blocker.execute_batch("ROLLBACK").expect("rolled back");
    testutil::fails_with(READONLY, pool([&new], "other").execute(CREATE, ()));
    drop(blocker);
    new.kill().expect("killed");
    lead_again(&mut new);
    testutil::fails_with(READONLY, pool([&new], "other").execute(CREATE, ()));
    let repeated = restore(&location, &new, &["--take-over"]).succeeds();
    assert_contains!(
        repeated,
        "app: equals the backup",
        "now belongs to this cluster"
    );
    insert(&new, "app", 1);
    wait_for_rows(&location, 3);
    restore(&location, &new, &["--take-over"]).succeeds_with("nothing was changed");
    assert_eq!(rows(&new, "app"), 3);
}

#[test]
fn restore_by_name_keeps_applications_out_until_it_is_given_up() {
    let (_dir, location) = location();
    lose_cluster(&location);
    let (mut new, root) = (node(&location, "20ms"), Path::new(&location.path));
    let mut blocker = pool([&new], "other").get().expect("a connection");
    for sql in [dq_wire::restore::MARKER, "BEGIN IMMEDIATE"] {
        blocker.execute_batch(sql).expect("it passes for a restore");
    }
    dq_server(["restore", "--server", new.address()])
        .arg(root.join(&location.full_backups()[0]))
        .fails_with("database is locked");
    blocker.execute_batch("ROLLBACK").expect("rolled back");
    testutil::fails_with(READONLY, pool([&new], "other").execute(CREATE, ()));

    let owner = fs::read(root.join("dq-cluster")).expect("it is there");
    fs::remove_file(root.join("dq-cluster")).expect("removed");
    testutil::wait_for_log(TIMEOUT, &new, ", written in ");
    new.kill().expect("killed");
    fs::write(root.join("dq-cluster"), owner).expect("written");
    lead_again(&mut new);
    wait_until(
        TIMEOUT,
        || status(&new),
        |it| it.1.contains("another cluster"),
    );
    insert(&new, "app", 1);
}

#[test]
fn empty_cluster_may_write_unless_it_has_read_another_owner() {
    let (_dir, location) = location();
    lose_cluster(&location);
    let marker = Path::new(&location.path).join("dq-cluster");
    let owner = fs::read(&marker).expect("it is there");
    let deliberate = node(&location, "20ms");
    let create = || pool([&deliberate], "app").execute(CREATE, ());
    testutil::fails_with(READONLY, create());
    fs::remove_file(&marker).expect("removed");
    wait_for(TIMEOUT, "a write", || create().is_ok());
    wait_for_rows(&location, 0);

    fs::write(&marker, "-\nkeep=a week\n").expect("written");
    let refused = testutil::fails_with(
        READONLY,
        pool([&node(&location, "off")], "app").execute(CREATE, ()),
    );
    assert_contains!(refused.to_string(), "line 2 of");

    // A cluster that has data goes on.
    fs::write(&marker, owner).expect("written");
    let mut with_data = deliberate;
    with_data.kill().expect("killed");
    lead_again(&mut with_data);
    wait_until(
        TIMEOUT,
        || status(&with_data),
        |it| it.1.contains("another cluster"),
    );
    insert(&with_data, "app", 1);
    drop(with_data);

    // Reading a pipe never ends, like a request to a store that is silent.
    fs::remove_file(&marker).expect("removed");
    nix::unistd::mkfifo(&marker, nix::sys::stat::Mode::S_IRWXU).expect("created");
    pool([&node(&location, "off")], "app").run(CREATE);
}

#[test]
fn restore_from_a_running_cluster_is_repeated_without_touching_live_data() {
    let (_dir, location) = location();
    let source = node(&location, "20ms");
    for database in ["other", "app"] {
        pool([&source], database).run(CREATE);
        insert(&source, database, 2);
    }
    wait_for_rows(&location, 2);
    let drill = single(&[]);
    restore(&location, &drill, &[]).succeeds();
    interrupt(&drill);
    for database in ["other", "app"] {
        insert(&source, database, 1);
    }
    wait_for_rows(&location, 3);
    restore(&location, &drill, &[]).succeeds_with("app: equals the backup");
    assert_eq!([rows(&drill, "app"), rows(&drill, "other")], [2, 2]);

    pool([&drill], "app").run("UPDATE t SET v = 1");
    // The location has a later state, which a script must not believe to be loaded.
    restore(&location, &drill, &[]).fails_with("is not empty");
    restore(&location, &drill, &["--once"]).succeeds_with("nothing was changed");
    restore(&location, &drill, &["--database=app"]).fails_with("is not empty");
    interrupt(&drill);
    restore(&location, &drill, &[]).fails_with("is not empty");
    assert_eq!(pool([&drill], "app").number("SELECT sum(v) FROM t"), 2);

    // Without its databases, an earlier restore does not count.
    restore(&location, &drill, &["--replace"]).succeeds();
    for database in ["app", "other"] {
        pool([&drill], database).run("DROP TABLE t");
    }
    restore(&location, &drill, &[]).succeeds_with("app: 1 table, 3 rows");
}

#[test]
fn only_the_charts_repeat_passes_over_changed_data() {
    let (_dir, location) = location();
    fill(&location, 2);
    let drill = single(&[]);
    restore(&location, &drill, &[]).succeeds();
    let listed = dq_server([
        "sql",
        "--database=app",
        "-c",
        ".databases",
        "--server",
        drill.address(),
    ])
    .succeeds();
    assert!(
        listed.contains("app") && !listed.contains(".dq-"),
        "{listed}"
    );
    restore(&location, &drill, &[]).succeeds_with("equals the backup already");
    insert(&drill, "app", 1);
    restore(&location, &drill, &[]).fails_with("is not empty");
    restore(&location, &drill, &["--once"]).succeeds_with("nothing was changed");
    assert_eq!(rows(&drill, "app"), 3);
}

/// Backs up a new cluster with this many rows. Returns its stopped node, and the time of its last state.
fn fill(location: &Location, count: usize) -> (Server, SystemTime) {
    let mut server = node(location, "20ms");
    pool([&server], "app").run(CREATE);
    insert(&server, "app", count);
    testutil::wait_for_log(TIMEOUT, &server, ", written in ");
    server.stop().expect("it stops");
    (server, location.restore(None).expect("restored").1)
}

fn rows_at(location: &Location, time: SystemTime) -> usize {
    location.restore(Some(time)).expect("restored").0["app"].len()
}

#[test]
fn predecessor_that_returns_at_another_site_is_a_stranger_from_then_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let location = Location::directory(&dir.path().join("here"));
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&dir).succeeds()
    };
    let (mut predecessor, before) = fill(&location, 1);
    shell("cp -r here first; rm here/dq-cluster");
    let (mut owner, _) = fill(&location, 2);

    // Without a full backup, it makes one at once. Its log becomes the longer one, and its run the higher.
    shell("mv here second; mv first here; rm -r here/2*");
    for count in [31, 61] {
        lead_again(&mut predecessor);
        insert(&predecessor, "app", 30);
        wait_for_rows(&location, count);
        predecessor.stop().expect("it stops");
    }
    shell(
        "mv here/2*Z second/2090-01-01T00-00-00Z; cp -r here/changes here/hashes second; rm -r here; mv second here",
    );
    assert_eq!((latest(&location), rows_at(&location, before)), (Ok(2), 1));

    lead_again(&mut owner);
    insert(&owner, "app", 1);
    wait_for_rows(&location, 3);
    assert_eq!(rows_at(&location, before), 1);
}

#[test]
fn first_site_that_returns_is_passed_over_although_a_mirror_copies_its_changes() {
    let dir = tempfile::tempdir().expect("a directory");
    let [first, second] = ["first", "second"].map(|it| Location::directory(&dir.path().join(it)));
    let mirror = || {
        let (from, to) = (Path::new(&first.path), Path::new(&second.path));
        let mut copy = Command::new("cp");
        // Some versions fail if they skip a file.
        copy.arg("-rn").arg(from.join(".")).arg(to).ends()
    };
    let (mut returning, _) = fill(&first, 90);
    mirror();
    let marker = Path::new(&second.path).join("dq-cluster");
    fs::remove_file(&marker).expect("removed");
    let (mut owner, time) = fill(&second, 2);
    for count in [91, 92] {
        lead_again(&mut returning);
        insert(&returning, "app", 1);
        wait_for_rows(&first, count);
        returning.stop().expect("it stops");
    }
    mirror();
    let drill = single(&[]);
    let (code, said) = restore(&second, &drill, &[]).ends();
    assert_eq!((code, latest(&second)), (Some(0), Ok(2)));
    assert_contains!(said, "skipping newer changes");
    lead_again(&mut owner);
    insert(&owner, "app", 1);
    wait_for_rows(&second, 3);
    owner.stop().expect("it stops");

    // Only a backup's name gets past a damaged marker.
    fs::write(&marker, "-\nkeep=a week\n").expect("written");
    assert_contains!(latest(&second).unwrap_err(), "line 2 of", "dq-cluster");
    let backup = Path::new(&second.path).join(second.full_backups().pop().expect("a backup"));
    let at = format!("--at={}", humantime::format_rfc3339_millis(time));
    for (name, arguments) in [("plain", &[][..]), ("timed", &[&at])] {
        let mut restore = dq_server(["restore", "--to"]);
        restore
            .arg(dir.path().join(name))
            .args(arguments)
            .arg(&backup)
            .succeeds();
    }
}

#[test]
fn outdated_claim_does_not_hide_the_next_owners_backups() {
    let (_dir, location) = location();
    let claim = Path::new(&location.path).join("dq-cluster");
    let (_, before) = fill(&location, 1);
    let first = fs::read(&claim).expect("it is there");
    fs::remove_file(&claim).expect("removed");
    fill(&location, 2);
    fs::write(&claim, first).expect("written");
    assert_contains!(latest(&location).unwrap_err(), "dq-cluster is outdated");
    assert_eq!(rows_at(&location, before), 1);
    fs::remove_file(&claim).expect("removed");
    assert_eq!(latest(&location), Ok(2));
}

#[test]
fn backup_of_a_stranger_is_passed_over_but_not_that_of_a_predecessor() {
    let [(_own, location), (_other, elsewhere)] = [location(), location()];
    let (_, before) = fill(&location, 1);
    fs::remove_file(Path::new(&location.path).join("dq-cluster")).expect("removed");
    let (mut owner, _) = fill(&location, 2);
    // Its log is the longer one, and its run the higher.
    let (mut stranger, _) = fill(&elsewhere, 90);
    for _ in 0..3 {
        lead_again(&mut stranger);
        stranger.stop().expect("it stops");
    }
    let backup = Path::new(&elsewhere.path).join(&elsewhere.full_backups()[0]);
    let copy = Path::new(&location.path).join("2090-01-01T00-00-00Z");
    fs::rename(backup, &copy).expect("moved");
    let changes = |location: &Location| Path::new(&location.path).join("changes");
    for run in directory::names(&changes(&elsewhere)) {
        fs::rename(
            changes(&elsewhere).join(&run),
            changes(&location).join(&run),
        )
        .expect("moved");
    }
    assert_eq!((latest(&location), rows_at(&location, before)), (Ok(2), 1));
    location
        .command(&["list-backups"])
        .succeeds_with(" foreign ");

    lead_again(&mut owner);
    insert(&owner, "app", 1);
    wait_for_rows(&location, 3);
    assert!(copy.exists());

    // The next owner knows it too.
    owner.stop().expect("it stops");
    fs::remove_file(Path::new(&location.path).join("dq-cluster")).expect("removed");
    assert_eq!(latest(&location), Ok(3));
    location
        .command(&["list-backups"])
        .succeeds_with(" foreign ");
}

#[test]
#[cfg(feature = "encryption")]
#[expect(deprecated, reason = "`age-keygen` makes these keys by default")]
fn plaintext_among_encrypted_backups_is_refused() {
    use age::secrecy::ExposeSecret;

    let (dir, location) = location();
    let (key, file) = (age::x25519::Identity::generate(), dir.path().join("key"));
    fs::write(&file, key.to_string().expose_secret()).expect("written");
    let options = location.options(Options::quick(1), "off");
    let options = options.with(&["--backup-encrypt-to", &key.to_public().to_string()]);
    let server = testutil::start(Kind::Dq, options);
    pool([&server], "app").run(CREATE);
    testutil::wait_for_log(TIMEOUT, &server, ", written in ");
    dq_server(["backup", "--server", server.address()])
        .arg(Path::new(&location.path).join("2090-01-01T00-00-00Z"))
        .succeeds();
    restore(&location, &server, &["--replace", "--identity"])
        .arg(file)
        .fails_with("is not encrypted");
}

#[test]
fn old_image_is_refused_although_its_log_has_grown_meanwhile() {
    // Whether the missing disk leaves an empty directory, and whether the node restarts before the disk is back.
    for (has_mount_point, restarts) in [(false, false), (false, true), (true, false)] {
        let (dir, location) = location();
        let options = location.options(Options::quick(1), "20ms");
        let options = options.with(&["--backup-every=1s", "--backup-keep=1000"]);
        let mut server = testutil::start(Kind::Dq, options);
        pool([&server], "app").run(CREATE);
        server.stop().expect("it stops");
        let image = directory::files(&server.data_dir());
        lead_again(&mut server);
        for count in 1..=3 {
            insert(&server, "app", 3);
            wait_for_rows(&location, 3 * count);
        }
        // The last run is a short one.
        server.kill().expect("killed");
        let names = || directory::names(&Path::new(&location.path).join("changes"));
        let runs = || names().iter().filter(|it| !it.contains('.')).count();
        let before = runs();
        lead_again(&mut server);
        wait_for(TIMEOUT, "a run", || runs() > before);
        server.kill().expect("killed");

        directory::restore(&server.data_dir(), &image);
        let away = dir.path().join("away");
        fs::rename(&location.path, &away).expect("moved");
        if has_mount_point {
            fs::create_dir(&location.path).expect("created");
        }
        lead_again(&mut server);
        insert(&server, "app", 40);
        if has_mount_point {
            wait_for_rows(&location, 40);
            server.pause().expect("paused");
            fs::remove_dir_all(&location.path).expect("removed");
        } else {
            wait_until(
                TIMEOUT,
                || status(&server),
                |it| it.1.contains("cannot store changes"),
            );
        }
        if restarts {
            server.kill().expect("killed");
            lead_again(&mut server);
        }
        fs::rename(&away, &location.path).expect("moved");
        if has_mount_point {
            server.resume().expect("resumed");
        }
        wait_until(
            TIMEOUT,
            || status(&server),
            |it| it.1.contains("has gone back"),
        );
        assert_eq!(latest(&location), Ok(9), "{has_mount_point} {restarts}");
    }
}

#[test]
fn second_writer_keeps_to_the_retention_of_the_location() {
    let (_dir, location) = location();
    let server = single(&[]);
    pool([&server], "app").run(CREATE);
    let follow = |arguments: &[&str], backups: usize| {
        let mut follower = Follower::start(&location, server.address(), "100ms", arguments);
        let made = || follower.log().matches(" is in /").count();
        wait_for(TIMEOUT, "the backups", || made() >= backups);
        assert_eq!(follower.stop(), Some(0));
        location.full_backups()
    };
    let first = follow(&["--every=1s", "--keep=100"], 1).remove(0);
    assert!(follow(&["--every=1s"], 11).contains(&first));
    assert!(!follow(&["--every=1s", "--keep=1"], 1).contains(&first));
}
