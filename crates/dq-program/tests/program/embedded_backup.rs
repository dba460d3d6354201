//! Nodes in this process back themselves up with `dq-backup`, and the commands restore and report that.

use std::time::{Duration, SystemTime};
use std::{fs, thread};

use dq_backup::{Backup, BackupBuilder};
use dq_blackbox::assert_contains;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::testutil::{Sql, TIMEOUT, wait_for, wait_until};
use dq_server::Node;
use tempfile::TempDir;

const INSERT: &str = "INSERT INTO t (v) VALUES ('')";

/// Returns a node with an empty table, and a location for its backups.
fn set_up() -> (Node, Location, TempDir) {
    let node = Node::temporary().expect("it starts");
    node.pool("app")
        .run("CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
    let dir = tempfile::tempdir().expect("a directory");
    (node, Location::directory(&dir.path().join("backups")), dir)
}

fn continuous(location: &Location) -> BackupBuilder {
    Backup::builder(&location.path).changes_every(Duration::from_millis(20))
}

fn rows(location: &Location, at: Option<SystemTime>) -> Result<usize, String> {
    Ok(location.restore(at)?.0["app"].len())
}

fn wait_for_rows(location: &Location, count: usize) {
    wait_for(TIMEOUT, "the rows", || rows(location, None) == Ok(count));
}

fn wait_for_status(node: &Node, is_wanted: impl Fn(&str) -> bool) {
    let status = || dq_server(["status", "--server", node.address()]).ends().1;
    wait_until(TIMEOUT, status, |text| is_wanted(text));
}

fn metrics(node: &Node) -> String {
    node.metrics().expect("it runs").to_string()
}

#[test]
fn stop_stores_the_transaction_that_it_waits_for() {
    let (node, location, _dir) = set_up();
    let rarely = continuous(&location).changes_every(Duration::from_secs(60));
    let backup = rarely.start(&node).expect("it starts");
    wait_for_rows(&location, 0);
    let (_, before) = location.restore(None).expect("restored");

    let pool = node.pool("app");
    let mut connection = pool.get().expect("a connection");
    let stopping = thread::spawn(|| backup.stop_node(node));
    wait_for(TIMEOUT, "a closed pool", || pool.get().is_err());
    connection.execute(INSERT, ()).expect("the stop waits");
    drop(connection);
    stopping.join().expect("no panic").expect("it stops");
    assert_eq!(rows(&location, None), Ok(1));
    assert_eq!(rows(&location, Some(before)), Ok(0));
}

#[tokio::test]
async fn short_lived_async_program_is_backed_up() {
    let (node, location, _dir) = set_up();
    let backup = continuous(&location).start(&node).expect("it starts");
    let database = node.database("app").expect("a database");
    database.execute(INSERT, ()).await.expect("written");
    backup.stop_node_async(node).await.expect("it stops");
    assert_eq!(rows(&location, None), Ok(1));
}

#[test]
fn missing_store_is_reported_until_it_appears() {
    let (node, location, _dir) = set_up();
    fs::remove_dir(&location.path).expect("removed");
    let builder = continuous(&location).every(Duration::from_secs(3600));
    let backup = builder
        .keep(3)
        .compress(true)
        .start(&node)
        .expect("it starts");
    wait_for_status(&node, |it| {
        it.contains("the last backup failed") && it.contains(&location.path)
    });
    assert!(!metrics(&node).contains("dq_backup_failures_total 0"));
    node.pool("app").run(INSERT);

    fs::create_dir(&location.path).expect("created");
    wait_for_rows(&location, 1);
    wait_for_status(&node, |it| it.contains("Healthy") && !it.contains("failed"));
    // The alert rules use these series.
    let has_backup = |it: &String| it.contains("\ndq_backup_last_success_timestamp_seconds ");
    assert_contains!(
        wait_until(TIMEOUT, || metrics(&node), has_backup),
        "\ndq_backup_restorable_timestamp_seconds ",
        "\ndq_backup_failures_total ",
        r#"every_ms="3600000",keep="3",changes_every_ms="20",compress="true""#
    );
    backup.stop_node(node).expect("it stops");
}

#[test]
fn dropped_handle_is_reported_until_another_one_starts() {
    let (node, location, _dir) = set_up();
    let backup = continuous(&location).start(&node).expect("it starts");
    let second = continuous(&location)
        .start(&node)
        .expect_err("one at a time");
    assert_contains!(second.to_string(), "has backups already");
    wait_for_rows(&location, 0);

    drop(backup);
    wait_for_status(&node, |it| it.contains("dropped its `Backup`"));
    assert!(!metrics(&node).contains("dq_backup_info{"));
    node.pool("app").run(INSERT);

    let backup = continuous(&location).start(&node).expect("it starts");
    wait_for_status(&node, |it| {
        it.contains("Healthy") && !it.contains("dropped")
    });
    wait_for_rows(&location, 1);
    backup.stop_node(node).expect("it stops");
}

#[test]
fn location_with_a_secret_is_refused_and_never_shown() {
    let (node, _, dir) = set_up();
    let (data, out) = (dir.path().join("data"), dir.path().join("out"));
    let [data, out] = [&data, &out].map(|it| it.to_str().expect("text"));
    // The control character makes each one invalid in any case, so that no request can be sent.
    for location in [
        "s3://id:hush@bucket/\n",
        "s3://ID:hush/hush@bucket/\n",
        "s3://id:/hush%40bucket/\n",
        "s3://id%3Ahush%40bucket/\n",
        "s3://ID0123456789ABCD:hushHUSH/bucket/\n",
        "s3://Ab/hush0123456789012345678901234567890ab@bucket/\n",
        "s3://hush@bucket/\n",
        "s3:///id:hush@bucket/\n",
        "s3://bucket/\n?secret_key=hush",
        "s3://bucket/\n&secret_key=hush",
        "s3://id:hush/hush==@bucket/\n",
        ":s3,secret_access_key=hush:bucket/\n",
        ":s3,sse_customer_key_base64=hush:bucket/\n",
        "s3://bucket/a?passphrase=hush\n",
        "S3://id:hush@bucket/\n",
        " s3://id:hush@bucket/\n",
        "s3:/id:hush@bucket/\n",
        "id:hush@bucket/\n",
        "id:hush@s3://bucket/\n",
        "https://id:hush@127.0.0.1:1/\n",
    ] {
        let builder = Backup::builder(location);
        let (shown, error) = (
            format!("{builder:?}"),
            builder.start(&node).expect_err(location),
        );
        let mut outputs = vec![shown, error.to_string()];
        let mut commands = vec![
            vec![
                "run",
                "--dir",
                data,
                "--address",
                node.address(),
                "--backup-to",
            ],
            vec!["list-backups"],
            vec!["restore", "--to", out],
            vec!["restore", "--latest", "--server", node.address()],
            vec!["backup", "--follow", "--server", node.address()],
        ];
        if location.contains("://") {
            commands.push(vec!["backup", "--server", node.address()]);
        }
        for command in commands {
            let (succeeds, output) = dq_server(&command).arg(location).outcome();
            assert!(!succeeds, "{command:?} {location:?}");
            outputs.push(output);
        }
        for output in outputs {
            let is_right = output.contains("credentials") && !output.contains("hush");
            assert!(is_right, "{location:?}: {output}");
        }
    }
    let help = dq_server(["run", "--help"])
        .env("DQ_BACKUP_TO", "s3://id:hush@bucket")
        .succeeds();
    assert!(!help.contains("hush"), "{help}");
    for location in [
        "s3://bucket/me@host:1",
        "s3://tenant:bucket/me@host",
        "s3://tenant:Backups/app",
        "s3://bucket/env=prod,keyspace=users;author=ops",
        "s3://Bucket/me@host",
        "s3://bucket/a?region=eu",
        "/mnt/a:b@c",
        "./a:b@c",
    ] {
        let shown = format!("{:?}", Backup::builder(location));
        assert!(!shown.contains("credentials"), "{location}: {shown}");
    }
}

#[test]
fn invalid_settings_are_named_without_their_secrets() {
    let (node, location, _dir) = set_up();
    let valid = || continuous(&location);
    // The control character makes it invalid in any case, so that no request can be sent.
    let with_slash = format!("s3://id:{:/<40}@bucket/\n", "HUSH");
    for (name, builder) in [
        ("`every`", valid().every(Duration::ZERO)),
        ("`every`", valid().every(Duration::MAX)),
        ("`keep`", valid().keep(0)),
        ("`changes_every`", valid().changes_every(Duration::ZERO)),
        ("`changes_every`", valid().changes_every(Duration::MAX)),
        ("`encrypt_to`", valid().encrypt_to("AGE-SECRET-KEY-1HUSH")),
        ("`encrypt_to`", valid().encrypt_to("")),
        ("location", Backup::builder("")),
        ("location", Backup::builder("ftp://id:HUSH@127.0.0.1")),
        ("location", Backup::builder("s3://id:HUSH@bucket")),
        ("location", Backup::builder("s3://id:HUSH/HUSH@bucket")),
        ("location", Backup::builder(with_slash)),
    ] {
        let error = builder.start(&node).expect_err(name).to_string();
        assert!(error.contains(name) && !error.contains("HUSH"), "{error}");
    }
    assert!(!metrics(&node).contains("dq_backup_info{"));
}
