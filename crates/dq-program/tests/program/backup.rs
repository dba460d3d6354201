//! `dq-server backup` and `restore` of a whole cluster to and from a directory, and scheduled backups.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dq_blackbox::directory::{self, names};
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::restored::MANIFEST;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, pool, single, voters, wait_for, wait_for_log};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::{assert_contains, needs};
use tempfile::TempDir;

/// A cluster, and a directory for its backups.
struct Setting {
    server: Server,
    dir: TempDir,
}

impl Setting {
    fn new() -> Setting {
        Setting {
            server: single(&[]),
            dir: tempfile::tempdir().expect("a directory"),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command of `dq-server` for the cluster and a file or directory.
    fn command(&self, arguments: &str, path: &Path) -> Command {
        let mut command = dq_server(arguments.split(' '));
        command.args(["--server", self.server.address()]).arg(path);
        command
    }

    #[track_caller]
    fn run(&self, arguments: &str, path: &Path) {
        self.command(arguments, path).succeeds();
    }

    #[track_caller]
    fn refuses(&self, arguments: &str, path: &Path, why: &str) {
        self.command(arguments, path).fails_with(why);
    }

    fn execute(&self, database: &str, sql: &str) {
        pool([&self.server], database).run(sql);
    }

    fn delete(&self, database: &str) {
        self.execute(database, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    }

    fn number(&self, database: &str, sql: &str) -> i64 {
        pool([&self.server], database).number(sql)
    }

    /// Returns the number of rows in a table.
    fn count(&self, database: &str, table: &str) -> i64 {
        self.number(database, &format!("SELECT count(*) FROM {table}"))
    }
}

#[test]
fn backup_and_restore_cover_all_databases() {
    let cluster = Setting::new();
    let directory = cluster.path("all");
    cluster.refuses("backup", &directory, "");
    for (database, rows) in [("app.db", 3), ("odd/name", 5)] {
        let rows: Vec<String> = (0..rows).map(|row| format!("({row})")).collect();
        let rows = rows.join(",");
        let sql = format!("CREATE TABLE t (a); INSERT INTO t VALUES {rows}");
        cluster.execute(database, &sql);
    }
    cluster.execute("deleted", "CREATE TABLE t (a)");
    cluster.delete("deleted");
    cluster.run("backup", &directory);
    assert_eq!(names(&directory), [MANIFEST, "app.db", "odd%2Fname"]);
    assert_eq!(names(cluster.dir.path()), ["all"]);
    cluster.refuses("backup", &directory, "already exists");
    cluster.refuses(
        "backup",
        &cluster.path("no/all"),
        "/no does not exist: create it",
    );
    cluster.refuses(
        "restore",
        &cluster.path("nope"),
        "nope does not exist: check the path",
    );
    cluster.refuses(
        "restore --latest",
        &cluster.path("nope"),
        "nope does not exist",
    );
    cluster.refuses("import --database new", &directory, "all is a directory");
    let file = cluster.path("one file");
    cluster.run("backup --database app.db", &file);
    let read = |file: &Path| fs::read(file).expect("it is there");
    assert!(read(&file) == read(&directory.join("app.db")));
    for suffix in ["-wal", "-journal"] {
        let journal = cluster.path(&format!("copy{suffix}"));
        fs::write(&journal, "old pages").expect("written");
        cluster.refuses(
            "backup --database app.db",
            &cluster.path("copy"),
            "SQLite would apply it",
        );
        fs::remove_file(journal).expect("removed");
    }
    let both = "backup --database absent --database app.db";
    cluster.refuses(both, &cluster.path("two"), "absent");
    assert_eq!(
        names(cluster.dir.path()),
        ["all", "one file"],
        "nothing unfinished is left"
    );

    // Databases with data are replaced only on request.
    cluster.execute(
        "app.db",
        "DELETE FROM t; CREATE TABLE later (a); CREATE VIEW v AS SELECT * FROM later",
    );
    cluster.delete("odd/name");
    cluster.refuses("restore", &directory, "\"app.db\" is not empty");
    assert_eq!(cluster.count("odd/name", "sqlite_schema"), 0);
    cluster.run("restore --replace", &directory);
    assert_eq!(cluster.count("app.db", "t"), 3);
    assert_eq!(cluster.count("app.db", "sqlite_schema"), 1);
    assert_eq!(cluster.count("odd/name", "t"), 5);
    cluster.run("restore --database copy", &file);
    assert_eq!(cluster.count("copy", "t"), 3);
    cluster.refuses(
        "restore --database absent",
        &directory,
        "no database \"absent\"",
    );

    // Bytes after the last page are not part of the database.
    let longer = cluster.path("longer");
    fs::write(&longer, [read(&file), vec![0; 2 * 4096]].concat()).expect("written");
    cluster.run("restore", &longer);
    pool([&cluster.server], "longer").check_integrity();

    // A corrupt file replaces nothing.
    let mut bytes = fs::read(&file).expect("it is there");
    let end = bytes.len() - 4096;
    bytes[end..].fill(0xee);
    fs::write(&file, bytes).expect("written");
    cluster.refuses(
        "restore --replace --database app.db",
        &file,
        "nothing was replaced",
    );
    assert_eq!(cluster.count("app.db", "t"), 3);
}

#[test]
fn leases_are_neither_backed_up_nor_restored() {
    let cluster = Setting::new();
    for database in ["app", ".dq-leases"] {
        cluster.execute(database, "CREATE TABLE t (a)");
    }
    cluster.run("backup", &cluster.path("all"));
    assert_eq!(names(&cluster.path("all")), [MANIFEST, "app"]);

    // The backups of 0.2 have them.
    let (both, old) = ("--database app --database .dq-leases", cluster.path("old"));
    cluster.run(&format!("backup {both}"), &old);
    cluster.execute(".dq-leases", "INSERT INTO t VALUES (1)");
    cluster.delete("app");
    let restored = cluster.command("restore", &old).ends();
    assert_eq!(restored, (Some(0), "app: 1 table, 0 rows\n".to_owned()));
    let mut named = cluster.command(&format!("restore --replace {both}"), &old);
    named.succeeds_with("leases are never restored");
    assert_eq!(cluster.count(".dq-leases", "t"), 1);
}

#[test]
#[ignore = "needs sqlite3"]
fn restore_loads_a_large_database_in_parts() {
    let cluster = Setting::new();
    cluster.execute(
        "large",
        "CREATE TABLE t (a UNIQUE, b);
         WITH n AS (SELECT value FROM json_each('[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17]'))
         INSERT INTO t SELECT value, zeroblob(1 << 20) FROM n;
         CREATE TABLE u (a); INSERT INTO u VALUES (1), (NULL)",
    );
    let file = cluster.path("large");
    cluster.run("backup --database large", &file);
    cluster.run("restore --in-parts --database copy", &file);
    assert_eq!(cluster.count("copy", "t JOIN u"), 34);
    // A late failure keeps the committed parts: here a row violates a constraint of its table.
    needs!("sqlite3");
    let corrupting_sql = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE u (a NOT NULL)' \
                  WHERE name = 'u'";
    sqlite3(&file, corrupting_sql);
    let mut restore = cluster.command("restore --in-parts --database broken", &file);
    let (succeeds, text) = restore.outcome();
    assert!(!succeeds, "{text}");
    assert_contains!(text, "NOT NULL constraint failed: u.a");
    assert_contains!(text, "the rows loaded so far remain");
    assert_eq!(cluster.number("broken", "SELECT count(*) > 0 FROM t"), 1);
}

/// Returns the complete backups in a directory, as their time of day in seconds and their name.
fn backups(directory: &Path) -> Vec<(u64, String)> {
    let names = names(directory).into_iter();
    let complete = names.filter(|name| name.ends_with('Z'));
    complete
        .map(|name| {
            let clock = name.get(11..19).expect("a date and a time");
            let parts = clock.split('-').map(|part| part.parse::<u64>());
            let seconds = parts.fold(0, |sum, part| sum * 60 + part.expect("a number"));
            (seconds, name)
        })
        .collect()
}

/// Returns the settings of a node that makes only full backups.
fn schedule(directory: &Path, every: &str, keep: &str) -> Options {
    with_changes(directory, every, keep, "off")
}

fn with_changes(directory: &Path, every: &str, keep: &str, changes: &str) -> Options {
    let options = Options::quick(1).with(&["--backup-to", directory.to_str().expect("text")]);
    let options = options.with(&["--backup-changes-every", changes]);
    options.with(&["--backup-every", every, "--backup-keep", keep])
}

#[test]
fn scheduled_backups_continue_after_failover() {
    let dir = tempfile::tempdir().expect("a directory");
    let directory = dir.path().join("backups");
    let mut servers = voters(&[Kind::Dq; 3], &schedule(&directory, "2s", "2"));
    let pool = pool(&servers, "app");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)");

    // The backup volume is not mounted yet: every node logs that, and the cluster keeps serving.
    wait_for_log(TIMEOUT, &servers[0], "failed: ");
    for server in &servers {
        wait_for_log(TIMEOUT, server, "create the directory, or mount its disk");
    }
    fs::create_dir(&directory).expect("created");
    fs::create_dir(directory.join("2020-01-01T00-00-00Z.unfinished")).expect("created");
    fs::create_dir(directory.join("2020-01-01")).expect("created");
    wait_for(TIMEOUT, "a backup", || !backups(&directory).is_empty());

    servers[0].kill().expect("killed");
    let mut seen = backups(&directory);
    wait_for(TIMEOUT, "two more", || {
        let mut new = backups(&directory);
        new.retain(|backup| !seen.contains(backup));
        seen.extend(new);
        seen.len() >= 3
    });
    // Backups are made one at a time. Midnight may fall between two of them.
    let day = 24 * 60 * 60;
    for pair in seen.windows(2) {
        let apart = (pair[1].0 + day - pair[0].0) % day;
        assert!((2..30).contains(&apart), "{seen:?}");
    }
    wait_for(TIMEOUT, "only two and the foreign directory", || {
        let names = names(&directory);
        let others = names.iter().filter(|name| !name.ends_with('Z'));
        others.eq([".dq-store", "2020-01-01", "dq-cluster", "dq-lineage"])
            && backups(&directory).len() == 2
    });

    let newest = directory.join(&backups(&directory).last().expect("two").1);
    let cluster = Setting {
        server: testutil::start(Kind::Dq, Options::quick(1)),
        dir,
    };
    cluster.run("restore", &newest);
    assert_eq!(cluster.count("app", "t"), 2);
}

/// Starts a cluster with one database, which is backed up every second.
fn scheduled(directory: &Path, keep: &str) -> Server {
    let server = testutil::start(Kind::Dq, schedule(directory, "1s", keep));
    pool([&server], "app").run("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)");
    server
}

/// Returns the number of backups that a server says it has made.
fn made(server: &Server) -> usize {
    server.log().matches(", written in ").count()
}

#[test]
fn retention_keeps_new_backups_despite_future_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    // The clock was wrong for a while, or the directory holds more backups than the retention limit.
    for day in ["2091-01-01", "2091-01-02", "2091-01-03"] {
        let backup = dir.path().join(format!("{day}T00-00-00Z"));
        fs::create_dir(&backup).expect("created");
        fs::write(backup.join("app"), "a database").expect("written");
    }
    let server = scheduled(dir.path(), "2");
    wait_for(TIMEOUT, "three backups", || made(&server) >= 3);
    drop(server);
    let backups = backups(dir.path());
    let are_new = backups.iter().all(|(_, name)| !name.starts_with("2091"));
    assert!(backups.len() >= 2 && are_new, "{backups:?}");
}

#[test]
fn backup_directory_belongs_to_one_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    // Earlier releases write no marker file.
    fs::create_dir(dir.path().join("2020-01-01T00-00-00Z")).expect("created");
    let first = scheduled(dir.path(), "100");
    wait_for(TIMEOUT, "a backup", || made(&first) >= 1);
    let mut second = single(&[]);
    pool([&second], "app").run("CREATE TABLE t (a)");
    second.stop().expect("it stops");
    second.set_arguments(schedule(dir.path(), "1s", "1").arguments);
    testutil::lead_again(&mut second);
    wait_for_log(TIMEOUT, &second, "those of another cluster");
    let before = made(&first);
    wait_for(TIMEOUT, "two more", || made(&first) >= before + 2);
    assert_eq!(made(&second), 0);
    assert_contains!(second.log(), "failed");
    drop((first, second));
    assert!(dir.path().join("2020-01-01T00-00-00Z").exists());

    // The other cluster is gone.
    fs::remove_file(dir.path().join("dq-cluster")).expect("removed");
    let third = scheduled(dir.path(), "100");
    wait_for(TIMEOUT, "a backup", || made(&third) >= 1);
}

#[test]
fn take_over_waits_until_the_owner_has_stopped_writing() {
    let dir = tempfile::tempdir().expect("a directory");
    let take_over = |server: &Server| {
        let mut restore = dq_server([
            "restore",
            "--latest",
            "--take-over",
            "--server",
            server.address(),
        ]);
        restore.arg(dir.path());
        restore
    };
    let mut old = scheduled(dir.path(), "100");
    let before = made(&old);
    wait_for(TIMEOUT, "a backup of the rows", || made(&old) >= before + 2);
    let new = testutil::start(Kind::Dq, schedule(dir.path(), "1s", "100"));
    take_over(&new).fails_with(&format!("still writes there (its member {}", old.address()));
    assert_eq!(
        pool([&new], "app").number("SELECT count(*) FROM sqlite_master"),
        0
    );

    old.stop().expect("it stops");
    take_over(&new).succeeds_with("now belongs to this cluster");
    assert_eq!(pool([&new], "app").number("SELECT count(*) FROM t"), 2);
    wait_for(TIMEOUT, "a backup", || made(&new) >= 1);
    testutil::lead_again(&mut old);
    wait_for_status(&old, "those of another cluster");
    dq_server(["restore", "--take-over", "--server", new.address(), "file"]).fails_with("--latest");
}

#[test]
fn take_over_notices_an_owner_that_it_cannot_ask() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["dq", "127.0.0.1"], Flaw::None);
    let location = dir.path().join("backups");
    fs::create_dir(&location).expect("created");
    let options = with_changes(&location, "1d", "2", "20ms");
    let old = testutil::start(Kind::Dq, options.tls(&files));
    let writer = testutil::patient()
        .tls(files.config())
        .connect_lazy(testutil::store([&old]), "app");
    writer.run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "a backup", || made(&old) >= 1);
    let new = single(&[]);
    let mut restore = dq_server([
        "restore",
        "--latest",
        "--take-over",
        "--server",
        new.address(),
    ]);
    let mut restore = restore
        .arg(&location)
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    wait_for(TIMEOUT, "the refusal", || {
        writer.run("INSERT INTO t VALUES (1)");
        restore.try_wait().expect("a child").is_some()
    });
    let output = restore.wait_with_output().expect("it has ended");
    assert_contains!(
        String::from_utf8_lossy(&output.stderr),
        "has just added to the backups"
    );
}

#[test]
fn take_over_notices_a_quiet_owner_that_has_the_same_addresses() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = with_changes(dir.path(), "1d", "2", "20ms");
    let (old, new) = (testutil::start(Kind::Dq, options), single(&[]));
    pool([&old], "app").run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "a backup", || made(&old) >= 1);
    let marker = dir.path().join("dq-cluster");
    let owner = fs::read_to_string(&marker).expect("it is there");
    fs::write(&marker, owner.replace(old.address(), new.address())).expect("written");
    let mut restore = dq_server([
        "restore",
        "--latest",
        "--take-over",
        "--server",
        new.address(),
    ]);
    let mut restore = restore
        .arg(dir.path())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut errors = io::BufReader::new(restore.stderr.take().expect("piped"))
        .lines()
        .map_while(Result::ok);
    assert!(errors.any(|line| line.contains("watching it for")));
    pool([&old], "app").run("INSERT INTO t VALUES (1)");
    assert!(errors.any(|line| line.contains("has just added to the backups")));
    assert!(!restore.wait().expect("it ends").success());
}

#[test]
fn recovered_cluster_must_be_handed_the_location() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut server = scheduled(dir.path(), "1");
    wait_for(TIMEOUT, "a backup", || made(&server) >= 1);
    server.stop().expect("it stops");
    let before = backups(dir.path());
    let member = format!("1={}", server.address());
    dq_server(["recover", "--member", &member])
        .arg(server.data_dir())
        .succeeds();
    server.start_again().expect("it starts");
    wait_for_status(&server, "delete dq-cluster there");
    assert_eq!(backups(dir.path()), before);

    fs::remove_file(dir.path().join("dq-cluster")).expect("removed");
    wait_for(TIMEOUT, "a backup", || backups(dir.path()) != before);
}

#[test]
fn node_from_an_old_image_must_be_handed_the_location() {
    for changes in ["off", "20ms"] {
        let dir = tempfile::tempdir().expect("a directory");
        let location = Location::directory(dir.path());
        let latest = || location.restore(None).map(|(state, _)| state["app"].len());
        let insert = |server: &Server, count| {
            pool([server], "app").run(&"INSERT INTO t (v) VALUES (0);".repeat(count));
        };
        let mut server = testutil::start(Kind::Dq, with_changes(dir.path(), "1s", "2", changes));
        pool([&server], "app").run("CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
        server.stop().expect("it stops");
        let image = directory::files(&server.data_dir());
        testutil::lead_again(&mut server);
        insert(&server, 10);
        wait_for(TIMEOUT, "10 rows", || latest() == Ok(10));
        server.stop().expect("it stops");
        let before = names(dir.path());

        directory::restore(&server.data_dir(), &image);
        testutil::lead_again(&mut server);
        wait_for_status(&server, "whose log has gone back");
        // Neither a longer log nor a restart ends the refusal.
        insert(&server, 20);
        server.kill().expect("killed");
        testutil::lead_again(&mut server);
        wait_for_status(&server, "whose log has gone back");
        assert_eq!((names(dir.path()), latest()), (before, Ok(10)));

        fs::remove_file(dir.path().join("dq-cluster")).expect("removed");
        wait_for(TIMEOUT, "20 rows", || latest() == Ok(20));
    }
}

#[test]
fn options_of_one_node_do_not_decide_for_the_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let (leader, http) = dq_blackbox::http::start_with(schedule(dir.path(), "1s", "1"));
    let add = |id, options: Options| {
        let node = testutil::start_as(id, &options);
        let added = testutil::cluster([&leader]).add(id, node.address(), dq_client::Role::Spare);
        added.map(|()| node).expect("added")
    };
    let _others = [
        add(2, schedule(dir.path(), "1s", "900")),
        add(3, Options::quick(3)),
    ];
    wait_for_status(
        &leader,
        "it has --backup-keep 900, but node 1 has --backup-keep 1",
    );
    dq_server(["status", "--wait=120", "--server", leader.address()])
        .succeeds_with("runs without --backup-to");
    assert_contains!(
        dq_blackbox::metrics::text(&http),
        "dq_backup_info{",
        "keep=\"1\""
    );
    pool([&leader], "app").run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "three backups", || backups(dir.path()).len() >= 3);
    if cfg!(feature = "encryption") {
        let key =
            "--backup-encrypt-to=age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
        let _careful = add(4, schedule(dir.path(), "1s", "1").with(&[key]));
        wait_for_status(&leader, "node 4 encrypts its backups");
    }
}

#[test]
fn backup_fails_if_its_certificate_may_not_read_everything() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |line: &str| dq_server(line.split(' ')).current_dir(&dir).streams();
    for line in [
        "cert ca",
        "cert node node 127.0.0.1",
        "cert client one --read app",
    ] {
        assert_eq!(run(line).0, Some(0));
    }
    let [cert, key, ca] = ["node.crt", "node.key", "ca.crt"].map(|it| dir.path().join(it));
    let server = testutil::start(
        Kind::Dq,
        Options::quick(1).tls(&dq_blackbox::tls::Files { cert, key, ca }),
    );
    let tls = |name| {
        format!(
            "--server {} --tls-cert {name}.crt --tls-key {name}.key --tls-ca ca.crt",
            server.address()
        )
    };
    dq_server(format!("sql --database app {}", tls("node")).split(' '))
        .arg("CREATE TABLE t (a)")
        .current_dir(&dir)
        .succeeds();
    for (name, arguments, status) in [
        ("one", "a", 1),
        ("one", "--database app b", 0),
        ("node", "c", 0),
    ] {
        let (code, _, errors) = run(&format!("backup {} {arguments}", tls(name)));
        assert_eq!(code, Some(status), "{errors}");
        assert_eq!(errors.contains("name those with --database"), status == 1);
    }
    assert!(dir.path().join("a/app").exists());
}

#[track_caller]
fn wait_for_status(server: &Server, part: &str) {
    let status = || dq_server(["status", "--server", server.address()]).ends().1;
    testutil::wait_until(TIMEOUT, status, |text| text.contains(part));
}

#[test]
fn status_warns_of_a_damaged_backup_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut server = testutil::start(Kind::Dq, schedule(dir.path(), "1d", "1"));
    pool([&server], "app").run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "a backup", || made(&server) >= 1);
    server.stop().expect("it stops");
    let backup = dir.path().join(&backups(dir.path())[0].1);
    fs::rename(&backup, backup.with_extension("damaged")).expect("renamed");
    server.start_again().expect("it starts");
    wait_for_status(&server, "Z.damaged has a corrupt database");
}

#[test]
fn one_database_goes_to_standard_output() {
    let cluster = Setting::new();
    cluster.execute("a\x1b", "CREATE TABLE t AS SELECT randomblob(1e6)");
    let (file, dash) = (cluster.path("file"), Path::new("-"));
    cluster.run("backup --database a\x1b", &file);
    for command in [&["backup", "-"][..], &["export", "--out", "-"]] {
        let output = dq_server(command)
            .args(["--database", "a\x1b", "--server", cluster.server.address()])
            .current_dir(cluster.dir.path())
            .env("TMPDIR", cluster.dir.path())
            .output()
            .expect("it starts");
        assert!(output.status.success());
        assert!(output.stdout == fs::read(&file).expect("it is there"));
        assert_contains!(String::from_utf8_lossy(&output.stderr), "a%1B: ");
        assert_eq!(names(cluster.dir.path()), ["file"]);
    }
    cluster.refuses("backup", dash, "name it with --database");
    cluster.refuses("backup --database b", dash, "no database \"b\"");
}

#[test]
fn backup_needs_less_memory_than_the_database() {
    let cluster = Setting::new();
    cluster.execute("app", "CREATE TABLE t (a)");
    cluster.execute("app", &"INSERT INTO t VALUES (zeroblob(4e6));".repeat(20));
    let mut command = cluster.command("backup --database app", Path::new("-"));
    let mut child = command.stdout(Stdio::piped()).starts();
    let mut output = child.stdout.take().expect("piped");
    // It has the whole database by now, and waits for the pipe.
    output.read_exact(&mut [0]).expect("the first byte");
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).expect("it runs");
    let peak = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:")
        .nth(1);
    let kib: u64 = peak.expect("Linux has it").parse().expect("a number");
    let size = io::copy(&mut output, &mut io::sink()).expect("the rest");
    assert!(child.wait().expect("it ends").success());
    assert!(kib << 10 < size, "{kib} KiB for {size} bytes");
    cluster.delete("app");
}

#[test]
fn restore_rejects_incomplete_backups() {
    let cluster = Setting::new();
    for database in ["a", "b"] {
        cluster.execute(database, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    }
    let all = cluster.path("all");
    cluster.run("backup", &all);
    let unfinished = cluster.path("all.unfinished");
    fs::rename(&all, &unfinished).expect("renamed");
    cluster.refuses("restore --replace", &unfinished, "interrupted");
    cluster.refuses("restore --replace", cluster.dir.path(), "is not a backup");
    let newest = cluster.path("newest");
    std::os::unix::fs::symlink(&unfinished, &newest).expect("linked");
    cluster.refuses("restore --replace", &newest, "interrupted");
    cluster.refuses(
        "backup",
        &cluster.path("mine.unfinished"),
        "choose another name",
    );
    fs::rename(&unfinished, &all).expect("renamed");

    // Truncated copies, which are noticed even without a manifest.
    fs::remove_file(all.join(MANIFEST)).expect("removed");
    let file = all.join("b");
    let bytes = fs::read(&file).expect("it is there");
    for size in [0, 100, 4096, bytes.len() - 4096] {
        fs::write(&file, &bytes[..size]).expect("written");
        cluster.refuses("restore --replace", &all, "");
        assert_eq!(cluster.count("b", "t"), 1, "{size}");
    }
    fs::write(&file, &bytes).expect("written");
    cluster.run("restore --replace", &all);
}

#[test]
fn restore_checks_the_manifest_first() {
    let cluster = Setting::new();
    for database in ["a", "b"] {
        cluster.execute(database, "CREATE TABLE t (a); INSERT INTO t VALUES ('x')");
    }
    let all = cluster.path("all");
    cluster.run("backup", &all);
    cluster.execute("a", "DELETE FROM t");

    fs::write(all.join("b-wal"), "of another copy").expect("written");
    cluster.refuses("restore --replace", &all, "\"b\" has a stray -wal file");
    fs::remove_file(all.join("b-wal")).expect("removed");

    // SQLite's own check accepts a changed value.
    let (file, manifest) = (all.join("b"), all.join(MANIFEST));
    let mut bytes = fs::read(&file).expect("it is there");
    *bytes.last_mut().expect("not empty") = b'y';
    fs::write(&file, &bytes).expect("written");
    cluster.refuses("restore --replace", &all, "\"b\" has a wrong checksum");
    cluster.run("restore --replace", &file);
    fs::write(&file, &bytes[..4096]).expect("written");
    cluster.refuses("restore --replace", &all, "\"b\" has 4096 bytes");
    fs::remove_file(&file).expect("removed");
    cluster.refuses("restore --replace", &all, "\"b\" is missing");
    assert_eq!(cluster.count("a", "t"), 0);
    cluster.run("restore --replace --database a", &all);
    assert_eq!(cluster.count("a", "t"), 1);
    fs::write(&manifest, "").expect("written");
    cluster.refuses("restore --replace", &all, "cannot read its manifest");
}

#[test]
fn restore_ignores_foreign_files_with_or_without_a_manifest() {
    let cluster = Setting::new();
    cluster.execute("a", "CREATE TABLE t (a)");
    let all = cluster.path("all");
    cluster.run("backup", &all);
    for name in [".DS_Store", "._a", "Thumbs.db", "notes"] {
        fs::write(all.join(name), "foreign").expect("written");
    }
    fs::create_dir(all.join(".snapshot")).expect("created");
    fs::copy(all.join("a"), all.join("added")).expect("copied");
    let mut restore = cluster.command("restore --replace", &all);
    restore.succeeds_with("added, which is not in the manifest");

    // Without a manifest, any other file may be a corrupt database.
    fs::remove_file(all.join(MANIFEST)).expect("removed");
    restore.fails_with("notes");
    fs::remove_file(all.join("notes")).expect("removed");
    let restored = "a: 1 table, 0 rows\nadded: 1 table, 0 rows\n";
    assert_eq!(restore.succeeds(), restored);
}

#[test]
fn listing_a_bad_location_is_a_usage_error_only_for_its_kind() {
    let bad_bucket = if cfg!(feature = "s3") { 1 } else { 2 };
    for (location, status) in [
        ("/missing", 1),
        ("key:hidden@bucket", 1),
        ("s3://no bucket/prefix", bad_bucket),
        ("s3://key:hidden@bucket", bad_bucket),
        ("gs://key:hidden@bucket", 2),
        ("", 2),
    ] {
        let (code, said) = dq_server(["list-backups", location]).ends();
        assert_eq!(code, Some(status), "{location}: {said}");
        assert!(!said.contains("hidden"), "{said}");
    }
}

#[test]
fn latest_is_the_newest_good_backup() {
    let cluster = Setting::new();
    let location = cluster.dir.path();
    let list = || dq_server([OsStr::new("list-backups"), location.as_os_str()]);
    list().fails_with("has no scheduled backups");
    cluster.execute("app", "CREATE TABLE t (a)");
    let day = |day: u32| cluster.path(&format!("2020-01-0{day}T00-00-00Z"));
    for path in [day(1), day(2), day(3), day(4).with_extension("damaged")] {
        cluster.execute("app", "INSERT INTO t VALUES (1)");
        cluster.run("backup", &path);
    }
    fs::write(day(4).with_extension("damaged").join("app"), [0; 8192]).expect("written");
    fs::remove_file(day(1).join(MANIFEST)).expect("removed");
    fs::remove_file(day(2).join("app")).expect("removed");
    fs::create_dir(day(5).with_extension("unfinished")).expect("created");
    fs::write(cluster.path(".DS_Store"), "").expect("written");
    let listed = list().succeeds();
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(
        listed.lines().map(words).collect::<Vec<_>>(),
        [
            "NAME STATE DATABASES BYTES",
            "2020-01-01T00-00-00Z unverified - -",
            "2020-01-02T00-00-00Z incomplete 1 8192",
            "2020-01-03T00-00-00Z complete 1 8192",
            "2020-01-04T00-00-00Z.damaged damaged 1 8192",
            "2020-01-05T00-00-00Z.unfinished unfinished - -",
        ]
    );
    cluster.refuses("restore --replace", location, "add --latest");
    let mut latest = cluster.command("restore --replace --latest", location);
    latest.succeeds_with("2020-01-03T00-00-00Z");
    assert_eq!(cluster.count("app", "t"), 3);

    // It never falls back to older data, and does not guess which clock is wrong.
    fs::remove_file(day(3).join(MANIFEST)).expect("removed");
    latest.fails_with("has no manifest, unlike older backups");
    fs::rename(day(3), cluster.path("2091-01-01T00-00-00Z")).expect("renamed");
    latest.fails_with("dated in the future");
    fs::remove_dir_all(cluster.path("2091-01-01T00-00-00Z")).expect("removed");
    latest.fails_with("is missing");
    assert_eq!(cluster.count("app", "t"), 3);
}

#[test]
fn latest_judges_only_the_selected_databases() {
    let cluster = Setting::new();
    cluster.execute("app", "CREATE TABLE t AS SELECT 1");
    cluster.execute(
        "broken",
        "CREATE VIRTUAL TABLE f USING fts5 (a); INSERT INTO f VALUES ('one'); UPDATE f_data SET block = zeroblob(9)",
    );
    cluster.refuses(
        "backup",
        &cluster.path("2020-01-01T00-00-00Z.damaged"),
        "1 corrupt",
    );
    cluster.delete("broken");
    let location = cluster.dir.path();
    cluster.refuses("restore --latest --replace", location, "no good backup");
    cluster.run("restore --latest --database app --as copy", location);
    assert_eq!(cluster.count("copy", "t"), 1);
}

#[test]
fn retention_does_not_count_a_backup_that_has_lost_files() {
    let cluster = Setting::new();
    cluster.execute("app", "CREATE TABLE t (a)");
    let day = |day: u32| cluster.path(&format!("2020-01-0{day}T00-00-00Z"));
    for path in [day(1), day(2), day(3)] {
        cluster.run("backup", &path);
    }
    fs::remove_file(day(3).join("app")).expect("removed");
    // One has lost all its files, one its manifest, and one cannot be checked.
    fs::create_dir(day(4)).expect("created");
    fs::create_dir(day(5)).expect("created");
    fs::copy(day(2).join("app"), day(5).join("app")).expect("copied");
    fs::create_dir_all(day(6).join("subdirectory")).expect("created");
    let node = testutil::start(Kind::Dq, schedule(cluster.dir.path(), "1d", "2"));
    pool([&node], "app").run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "the oldest is deleted", || !day(1).exists());
    assert!(day(2).join("app").exists());
}

#[test]
fn backup_survives_a_concurrent_database_deletion() {
    let cluster = Setting::new();
    let fill = "CREATE TABLE t (a); INSERT INTO t VALUES (randomblob(30000000))";
    for database in ["a", "b", "c"] {
        cluster.execute(database, fill);
    }
    cluster.execute("z", "CREATE TABLE t (a)");
    let all = cluster.path("all");
    let mut backup = cluster
        .command("backup", &all)
        .stdout(Stdio::null())
        .starts();
    wait_for(TIMEOUT, "it has begun", || {
        cluster.path("all.unfinished").exists() || all.exists()
    });
    cluster.delete("z");
    assert!(backup.wait().expect("it ends").success());
    assert_eq!(names(&all)[..4], [MANIFEST, "a", "b", "c"]);
}

/// Databases that are intact even though SQLite's integrity check complains or their schema is not valid text.
const UNUSUAL: [(&str, &[u8]); 6] = [
    (
        "index behind its content",
        b"CREATE VIRTUAL TABLE f USING fts4 (content=t)",
    ),
    (
        "index without its content",
        b"CREATE TABLE c (a); CREATE VIRTUAL TABLE f USING fts4 (content=c); DROP TABLE c",
    ),
    // The next three depend on features of the `sqlite3` shell, standing in for an extension.
    ("function", b"CREATE INDEX i ON t (decimal_add(a, 1))"),
    ("collation", b"CREATE INDEX i ON t (a COLLATE uint)"),
    (
        "key with a collation",
        b"CREATE TABLE k (a COLLATE uint PRIMARY KEY) WITHOUT ROWID",
    ),
    ("Latin-1", b"CREATE TABLE \"caf\xe9\" (a DEFAULT '\xfc')"),
];

#[test]
#[ignore = "needs sqlite3"]
fn unusual_schema_is_not_reported_as_corrupt() {
    let cluster = Setting::new();
    needs!("sqlite3");
    let made = cluster.path("made");
    fs::create_dir(&made).expect("created");
    for (name, sql) in UNUSUAL {
        Command::new("sqlite3")
            .arg(made.join(name))
            .arg("CREATE TABLE t (a); INSERT INTO t VALUES ('1')")
            .arg(OsStr::from_bytes(sql))
            .succeeds();
    }
    cluster.run("restore", &made);
    let all = cluster.path("all");
    let mut backup = cluster.command("backup", &all);
    backup.succeeds_with("malformed inverted index");
    cluster.run("restore --replace", &all);
    for (name, _) in UNUSUAL {
        let last = cluster.number(name, "SELECT max(rowid) FROM t");
        assert_eq!(last, 1, "{name}");
        // Real corruption is still detected. Page 2 belongs to the table.
        let file = all.join(name);
        let mut bytes = fs::read(&file).expect("it is there");
        bytes[4096..2 * 4096].fill(0xee);
        fs::write(&file, bytes).expect("written");
        cluster.refuses("restore --replace", &file, "");
        // These cannot be recreated with SQL alone, which the backup check would try when the server is dropped.
        cluster.delete(name);
    }
}

#[test]
fn export_and_single_backup_have_no_deleted_values() {
    let (server, dir) = (testutil::single(&[]), tempfile::tempdir().unwrap());
    let pool = testutil::pool([&server], "app");
    // Sizes around a page leave values in gaps, free blocks, free pages and the ends of overflow pages.
    pool.run(
        "CREATE TABLE t (a); CREATE INDEX i ON t (a); CREATE TABLE w (a PRIMARY KEY) WITHOUT ROWID;
        WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 900)
        INSERT INTO t SELECT i || replace(hex(zeroblob(i * 37 % iif(i % 5, 40, 900))), '00', iif(i % 3, 'erased-', 'kept---')) FROM c;
        INSERT INTO w SELECT a FROM t;
        BEGIN; DELETE FROM t WHERE a LIKE '%erased%'; DELETE FROM w WHERE a LIKE '%erased%';
        INSERT INTO t SELECT a || a FROM t WHERE rowid % 4 = 0; COMMIT",
    );
    let has_deleted = |bytes: &[u8]| bytes.windows(6).any(|it| it == b"erased");
    assert!(has_deleted(&pool.cluster().dump("app").unwrap()[0].data));
    for (command, file) in [
        ("export --database app --out one", "one"),
        ("backup all", "all/app"),
    ] {
        let mut command = dq_server(command.split(' '));
        command
            .args(["--server", server.address()])
            .current_dir(&dir)
            .succeeds();
        let path = dir.path().join(file);
        assert!(!has_deleted(&std::fs::read(&path).unwrap()), "{file}");
        let mut restore = dq_server([
            "restore",
            "--replace",
            "--database=copy",
            "--server",
            server.address(),
        ]);
        restore.arg(path).succeeds();
        for query in [
            "SELECT rowid || a FROM t ORDER BY rowid",
            "SELECT a FROM w",
            "PRAGMA integrity_check",
        ] {
            assert_eq!(
                testutil::pool([&server], "copy").rows::<String>(query),
                pool.rows::<String>(query)
            );
        }
    }
}
