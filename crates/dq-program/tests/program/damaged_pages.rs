//! A disk damages `dq-pages`: no client gets a wrong value, a cluster repairs the pages, and a single node gives up the rest.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use dq_blackbox::metrics::metric;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, fails_with, lead_again, pool, pool_with, retry, start, start_as,
    store, voters, wait_for, wait_for_log, within,
};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::wire::{self, Wire};
use dq_blackbox::{assert_contains, directory};
use dq_client::internals::pages::PageClient;
use dq_client::{Cluster, Config, FromRow, Pool, RetryPolicy, Role};

use crate::checkpoints::{
    load, newest_snapshot, once, options, page_file, rows, snapshot, stopped_node, text,
};

const PAGE: usize = 4096;

/// The end of the message about a page of the database `db`.
const NAMED: &str = "of database \"db\" is damaged on disk";

/// Returns where a text begins in each slot that has it. Free slots may hold old copies of a page.
fn places(content: &[u8], mark: &[u8]) -> Vec<usize> {
    let place = |(slot, page): (usize, &[u8])| {
        Some(slot * PAGE + page.windows(mark.len()).position(|it| it == mark)?)
    };
    let places = Vec::from_iter(content.chunks(PAGE).enumerate().filter_map(place));
    assert!(!places.is_empty(), "the page is stored");
    places
}

fn overwrite(server: &Server, at: usize, bytes: &[u8]) {
    let file = File::options().write(true).open(page_file(server));
    let written = file.and_then(|it| it.write_all_at(bytes, at as u64));
    written.expect("it is written");
}

/// Flips a bit behind each of these texts.
fn flip_bits(server: &Server, marks: impl IntoIterator<Item = String>) {
    let content = fs::read(page_file(server)).expect("it is read");
    for mark in marks {
        for at in places(&content, mark.as_bytes()) {
            overwrite(server, at + mark.len(), &[content[at + mark.len()] ^ 1]);
        }
    }
}

pub(crate) fn damage_rows(server: &Server, ids: impl IntoIterator<Item = u64>) {
    flip_bits(server, ids.into_iter().map(|id| format!("row {id} ")));
}

fn damage_first_page(server: &Server) {
    flip_bits(server, ["CREATE TABLE busy".to_owned()]);
}

/// A seal has 16 random bytes, and zeros after them.
fn damage_seal(server: &Server) {
    let content = fs::read(page_file(server)).expect("it is read");
    for (slot, page) in content.chunks(PAGE).enumerate() {
        if page[8..16] != [0; 8] && page[16..].iter().all(|byte| *byte == 0) {
            overwrite(server, slot * PAGE + 100, &[1]);
        }
    }
}

fn check(server: &Server) -> (Option<i32>, String) {
    dq_server(["check"]).arg(server.data_dir()).ends()
}

fn wait_until_intact(server: &Server) {
    retry(TIMEOUT, || match check(server) {
        (Some(0), _) => Ok(()),
        other => Err(other),
    });
}

fn status(server: &Server) -> (Option<i32>, String) {
    dq_server(["status", "--server", server.address()]).ends()
}

fn export(server: &Server, database: &str, out: &Path) -> (Option<i32>, String) {
    let mut command = dq_server(["export", "--database", database, "--out", text(out)]);
    command.arg("--dir").arg(server.data_dir()).ends()
}

/// Returns a pool that reports every error, and writes the rows to the checkpoints of all servers.
fn loaded(config: Config, servers: &[Server]) -> Pool {
    let pool = pool_with(config.retry(RetryPolicy::never()), servers, "db");
    load(&pool);
    servers.iter().for_each(|server| snapshot(&pool, server));
    pool
}

/// Returns a pool of the first server whose connections have no copy of any page yet.
fn fresh(servers: &[Server]) -> Pool {
    let config = within(TIMEOUT.as_secs()).retry(RetryPolicy::never());
    pool_with(config, &servers[..1], "db")
}

fn three_nodes() -> (Vec<Server>, Pool) {
    let servers = voters(&[Kind::Dq; 3], &options("256K"));
    let pool = loaded(within(TIMEOUT.as_secs()), &servers);
    (servers, pool)
}

/// Returns a stopped node with the databases `db` and `other`.
fn two_databases() -> (Server, Vec<(i64, i64, String)>) {
    let (mut server, expected) = stopped_node();
    lead_again(&mut server);
    pool([&server], "other").run("CREATE TABLE kept AS SELECT 7 AS n");
    snapshot(&pool([&server], "db"), &server);
    server.stop().expect("it stops");
    (server, expected)
}

#[test]
fn cluster_under_load_repairs_its_pages_and_no_client_notices() {
    let (mut servers, pool) = three_nodes();
    let expected = rows(&pool);
    let elections = |servers: &[Server]| {
        Vec::from_iter(servers.iter().map(|it| it.log().matches("term").count()))
    };
    let before = elections(&servers);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                pool.run("UPDATE busy SET x = (SELECT x || random() FROM t WHERE id = 1 + abs(random()) % 200)");
            }
        });
        // Every page is damaged on two nodes, and intact on the third.
        for (node, server) in (0..).zip(&servers) {
            damage_rows(server, (101..=150).filter(|id| id % 3 != node));
        }
        let local = |server| {
            let config = within(TIMEOUT.as_secs())
                .retry(RetryPolicy::never())
                .read_only();
            config.connect(store([server]), "db")?.query(
                "SELECT * FROM t",
                (),
                <(i64, i64, String)>::from_row,
            )
        };
        let found = Vec::from_iter(servers.iter().map(local));
        is_done.store(true, Ordering::Relaxed);
        for found in found {
            assert!(found.expect("it is read") == expected);
        }
    });
    for server in &servers {
        wait_until_intact(server);
        assert_contains!(server.log(), "of database \"db\" from node ");
    }
    assert_eq!(elections(&servers), before);
    for server in &mut servers {
        assert_eq!(server.exit_status().expect("it is known"), None);
    }
}

#[test]
fn member_with_a_garbled_seal_and_page_rebuilds_itself() {
    let (mut servers, pool) = three_nodes();
    let server = &mut servers[2];
    server.stop().expect("it stops");
    let content = fs::read(page_file(server)).expect("it is read");
    for (slot, page) in content.chunks(PAGE).enumerate() {
        if page[8..16] != [0; 8] && page[16..].iter().all(|byte| *byte == 0) {
            overwrite(server, slot * PAGE, &[0x55; PAGE]);
        }
    }
    damage_rows(server, [150]);
    server.start_again().expect("it heals");
    assert_contains!(server.log(), "rebuilding from the other members");
    let local = within(TIMEOUT.as_secs()).read_only();
    let local = local.connect(store([&*server]), "db").expect("it connects");
    let all = || local.query("SELECT * FROM t", (), <(i64, i64, String)>::from_row);
    assert!(retry(TIMEOUT, all) == rows(&pool));
}

#[test]
fn one_damaged_page_leads_to_the_repair_of_those_that_nobody_reads() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let secure = |id| options("256K").tls(&files).id(id);
    let servers = [1, 2].map(|id| start(Kind::Dq, secure(id)));
    let config = within(TIMEOUT.as_secs()).tls(files.config());
    add_voters(
        &Cluster::new(config.clone(), store(&servers[..1])),
        &servers[1..],
    );
    let pool = loaded(config, &servers);

    let content = fs::read(page_file(&servers[0])).expect("it is read");
    for id in 50..=150 {
        for at in places(&content, format!("row {id} ").as_bytes()) {
            overwrite(&servers[0], at / PAGE * PAGE, &[0; PAGE]);
        }
    }
    assert_eq!(pool.number("SELECT length(x) FROM t WHERE id = 100"), 3008);
    wait_for_log(TIMEOUT, &servers[0], "checked all pages");
    wait_until_intact(&servers[0]);
    assert_contains!(servers[0].log(), "from node 2");
}

#[test]
fn dumps_and_page_clients_wait_for_a_repair() {
    let (servers, _) = three_nodes();
    let scratch = tempfile::tempdir().expect("a directory");
    let export = |name: &str| {
        let out = scratch.path().join(name);
        dq_server([
            "export",
            "--database",
            "db",
            "--server",
            servers[0].address(),
            "--out",
            text(&out),
        ])
        .succeeds();
        fs::read(out).expect("it is read")
    };
    let intact = export("intact");
    damage_rows(&servers[0], [150]);
    assert!(export("repaired") == intact);

    wait_for_log(TIMEOUT, &servers[0], "checked all pages");
    damage_rows(&servers[0], [20]);
    let number = places(&intact, b"row 20 ")[0] / PAGE;
    let mut session = PageClient::new(within(TIMEOUT.as_secs()), store(&servers[..1])).writer("db");
    session.pin(None).expect("it is pinned");
    let mut found = Vec::<u8>::new();
    let read = session.read(number as u32 + 1, 1, &mut |_, page| found.extend(page));
    read.expect("it is read");
    assert!(found == intact[number * PAGE..][..PAGE]);
}

#[test]
fn member_starts_with_a_damaged_first_page_and_drops_pages_that_the_log_replaces() {
    let options =
        Options::default().with(&["--snapshot-threshold", "4", "--checkpoint-above", "256K"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    let pool = loaded(within(TIMEOUT.as_secs()), &servers);
    servers[2].stop().expect("it stops");
    damage_first_page(&servers[2]);
    damage_seal(&servers[2]);
    damage_rows(&servers[2], [10, 150]);
    pool.run("UPDATE t SET n = 1 WHERE id = 150");
    assert!(directory::check(&servers[2]).0, "it starts");

    servers[2].start_again().expect("it starts");
    wait_until_intact(&servers[2]);
    let local = Config::new()
        .read_only()
        .connect(store([&servers[2]]), "db");
    assert_eq!(rows(&local.expect("it serves reads")), rows(&pool));
    wait_for(TIMEOUT, "the cluster is healthy", || {
        status(&servers[0]).0 == Some(0)
    });
}

#[test]
fn member_starts_with_a_hole_that_has_taken_the_seal() {
    let (mut servers, pool) = three_nodes();
    servers[2].stop().expect("it stops");
    let content = fs::read(page_file(&servers[2])).expect("it is read");
    let kept = places(&content, b"row 150 ")[0] / PAGE * PAGE;
    overwrite(&servers[2], 0, &vec![0; content.len()]);
    overwrite(&servers[2], kept, &content[kept..][..PAGE]);
    assert!(directory::check(&servers[2]).0, "it starts");

    servers[2].start_again().expect("it starts");
    wait_until_intact(&servers[2]);
    let local = Config::new()
        .read_only()
        .connect(store([&servers[2]]), "db");
    assert_eq!(rows(&local.expect("it serves reads")), rows(&pool));
}

#[test]
fn repair_passes_over_a_silent_member_and_waits_for_one_that_is_down() {
    let mut servers = voters(&[Kind::Dq; 3], &options("256K"));
    let pool = loaded(within(TIMEOUT.as_secs()), &servers);
    let (expected, query) = (rows(&pool), "SELECT length(x) FROM t WHERE id = 150");
    servers[1].pause().expect("it is paused");
    damage_rows(&servers[0], [150]);
    assert_eq!(fresh(&servers).number(query), 3008);
    servers[1].resume().expect("it goes on");

    servers[2].stop().expect("it stops");
    servers[..2].iter().for_each(|it| damage_rows(it, [150]));
    assert_contains!(
        fails_with(10, fresh(&servers).query_one::<i64>(query, ())).to_string(),
        NAMED
    );
    servers[2].start_again().expect("it starts");
    servers.iter().for_each(wait_until_intact);
    assert_eq!(rows(&pool), expected);
}

#[test]
fn single_node_fails_only_what_needs_the_page_and_remembers_it() {
    let (mut server, expected) = two_databases();
    let (metrics, scratch) = (
        free_address().expect("a port"),
        tempfile::tempdir().expect("a directory"),
    );
    server.set_arguments(options("256K").with(&["--http", &metrics]).arguments);
    lead_again(&mut server);
    assert_eq!(rows(&pool([&server], "db")), expected);
    damage_rows(&server, [150]);

    let db = once(&server);
    for sql in [
        "SELECT x FROM t WHERE id = 150",
        "UPDATE t SET n = 1 WHERE id = 150",
        "INSERT INTO busy SELECT x || '' FROM t WHERE id = 150",
    ] {
        assert_contains!(fails_with(10, db.execute(sql, ())).to_string(), NAMED);
    }
    let checked = db.query_one::<String>("PRAGMA integrity_check", ());
    assert_contains!(fails_with(10, checked).to_string(), NAMED);
    db.run("UPDATE t SET n = 1 WHERE id = 1");
    assert_eq!(pool([&server], "other").number("SELECT n FROM kept"), 7);

    let out = scratch.path().join("out");
    dq_server([
        "export",
        "--database",
        "db",
        "--server",
        server.address(),
        "--out",
        text(&out),
    ])
    .fails_with(NAMED);
    assert!(!out.exists());

    for _ in 0..2 {
        wait_for(TIMEOUT, "status reports it", || {
            let (code, said) = status(&server);
            code == Some(1)
                && said.contains("\nNeeds attention: node 1 has 1 damaged page")
                && said.contains("RECOVERY.md. With one voter there is no failover.\n")
        });
        assert_eq!(metric(&metrics, "dq_damaged_pages"), 1);
        assert!(!server.log().contains("is corrupt"), "{}", server.log());
        server.kill().expect("killed");
        lead_again(&mut server);
    }

    let follower = start_as(2, &options("256K"));
    // The member never catches up.
    let _ = Cluster::new(within(1), store([&server])).add(2, follower.address(), Role::Standby);
    wait_for_log(TIMEOUT, &server, &format!("{}: page ", follower.address()));
    assert_eq!(newest_snapshot(&follower), None);

    // The same bit again.
    damage_rows(&server, [150]);
    wait_for(TIMEOUT, "the repair is counted", || {
        metric(&metrics, "dq_repaired_pages_total") == 1
    });
    wait_for(TIMEOUT, "the damage is gone", || {
        metric(&metrics, "dq_damaged_pages") == 0
    });
}

#[test]
fn download_that_ends_at_a_damaged_page_names_it_and_the_other_databases_are_written() {
    let server = start(Kind::Dq, options("256K"));
    let pool_of = |name| pool([&server], name);
    // The damaged page is not in the first part of the response.
    pool_of("db").run("CREATE TABLE first AS SELECT zeroblob(2000000)");
    pool_of("other").run("CREATE TABLE kept AS SELECT 7 AS n");
    load(&pool_of("db"));
    snapshot(&pool_of("db"), &server);
    damage_rows(&server, [150]);
    let scratch = tempfile::tempdir().expect("a directory");
    let out = scratch.path().join("backup");
    dq_server(["backup", "--server", server.address(), text(&out)]).fails_with(NAMED);
    assert!(out.join("other").exists() && !out.join("db").exists());
}

#[test]
fn backup_of_a_directory_leaves_a_damaged_database_out() {
    let (server, _) = two_databases();
    damage_rows(&server, [150]);
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, out) = (server.data_dir(), scratch.path().join("backup"));
    let backup = ["backup", "--dir", text(&dir), text(&out)];
    dq_server(backup).arg("--database=db").fails_with(NAMED);
    assert!(!out.exists());
    dq_server(backup).fails_with(NAMED);
    assert!(out.join("other").exists() && !out.join("db").exists());
}

#[test]
fn snapshots_go_on_once_damaged_data_is_below_the_threshold() {
    let (mut server, _) = two_databases();
    damage_rows(&server, [150]);
    server.set_arguments(options("1G").arguments);
    lead_again(&mut server);
    snapshot(&pool([&server], "db"), &server);
    assert!(page_file(&server).exists());
}

#[test]
fn survivor_with_a_damaged_page_can_be_recovered() {
    let (mut server, _) = two_databases();
    damage_rows(&server, [150]);
    let (dir, member) = (server.data_dir(), format!("1={}", server.address()));
    let mut recover = dq_server(["recover", text(&dir), "--member", &member]);
    recover.fails_with("use another survivor");
    recover.arg("--force").succeeds();
    lead_again(&mut server);
    assert_eq!(pool([&server], "other").number("SELECT n FROM kept"), 7);
}

#[test]
fn followers_with_page_deltas_survive_a_change_to_a_damaged_page() {
    let servers = voters(&[Kind::Dq; 3], &options("256K").with(&["--page-deltas"]));
    let pool = loaded(within(TIMEOUT.as_secs()), &servers);
    damage_rows(&servers[1], [7]);
    damage_rows(&servers[2], [7]);
    for _ in 0..2 {
        pool.run("UPDATE t SET n = n + 1 WHERE id = 7");
    }
    for follower in &servers[1..] {
        snapshot(&pool, follower);
        wait_until_intact(follower);
    }
}

#[test]
fn scheduled_backups_of_the_other_databases_go_on() {
    let (mut server, _) = two_databases();
    damage_rows(&server, [150]);
    let scratch = tempfile::tempdir().expect("a directory");
    let at = |name: &str| scratch.path().join(name);
    let store = at("store");
    fs::create_dir(&store).expect("it is made");
    server.set_arguments(
        options("256K")
            .with(&["--backup-to", text(&store), "--backup-changes-every=off"])
            .arguments,
    );
    lead_again(&mut server);
    wait_for_log(TIMEOUT, &server, "(left out, since page ");

    let restore = |database: &str| {
        let mut command = dq_server(["restore", "--latest", "--database", database, "--to"]);
        command.arg(at(database)).arg(&store).outcome()
    };
    let (is_restored, said) = restore("other");
    assert!(is_restored, "{said}");
    assert!(!restore("db").0 && !at("db").exists());
    assert_eq!(pool([&server], "other").number("SELECT n FROM kept"), 7);
}

#[test]
fn damage_elsewhere_in_the_file_keeps_no_database_from_being_exported() {
    let (mut server, _) = two_databases();
    let (intact, scratch) = (
        directory::files(&server.data_dir()),
        tempfile::tempdir().expect("a directory"),
    );
    fn cut_last_row_off(server: &Server) {
        let content = fs::read(page_file(server)).expect("it is read");
        let first_lost = places(&content, b"row 200 ")[0] / PAGE;
        fs::write(page_file(server), &content[..first_lost * PAGE]).expect("it is written");
    }
    let cases = [
        (damage_first_page as fn(&Server), true),
        (cut_last_row_off, false),
        (damage_seal, true),
    ];
    for (number, (damage, starts)) in cases.into_iter().enumerate() {
        directory::restore(&server.data_dir(), &intact);
        damage(&server);
        let out = |name: &str| scratch.path().join(format!("{name}-{number}"));
        let (code, said) = export(&server, "db", &out("db"));
        assert_eq!(code, Some(i32::from(number < 2)), "{said}");
        assert_eq!(
            said.contains("written as it is: page"),
            number < 2,
            "{said}"
        );
        assert!(out("db").exists());
        if starts {
            assert_eq!(export(&server, "other", &out("other")).0, Some(0));
        }
        assert_eq!(check(&server).0, Some(1));
        assert_eq!(directory::check(&server).0, starts);
        assert_eq!(server.start_again().is_ok(), starts);
        if starts {
            assert_eq!(pool([&server], "other").number("SELECT n FROM kept"), 7);
        }
        if number == 2 {
            wait_until_intact(&server);
        }
        server.kill().expect("it has ended");
    }
}

#[test]
fn check_reads_all_pages_beside_a_busy_node() {
    let server = start(Kind::Dq, options("256K"));
    let pool = loaded(within(TIMEOUT.as_secs()), std::slice::from_ref(&server));
    let is_done = AtomicBool::new(false);
    let [intact, damaged] = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                pool.run("UPDATE busy SET x = randomblob(100000)");
            }
        });
        let intact = [(); 2].map(|()| check(&server));
        damage_rows(&server, [150]);
        let damaged = [(); 2].map(|()| check(&server));
        is_done.store(true, Ordering::Relaxed);
        [intact, damaged]
    });
    for (code, said) in intact {
        assert_eq!(code, Some(0), "{said}");
    }
    for (code, said) in damaged {
        assert_eq!(code, Some(1), "{said}");
        assert_contains!(said, "of database \"db\" does not match its hash\n");
        assert_contains!(said, "\nstarts: ");
    }
}

/// The manual's tests count the rows of the salvage.
#[test]
fn salvage_leaves_the_export_as_found_and_overwrites_nothing() {
    let (server, _) = stopped_node();
    let scratch = tempfile::tempdir().expect("a directory");
    let at = |name: &str| scratch.path().join(name);
    assert_eq!(export(&server, "db", &at("intact")).0, Some(0));
    damage_rows(&server, [20, 150]);
    let (code, said) = export(&server, "db", &at("first"));
    assert_eq!(code, Some(1), "{said}");
    assert_contains!(said, "written as it is: pages ", "row ids: 20, 150\n");
    let [intact, found] = ["intact", "first"].map(|it| fs::read(at(it)).expect("it is read"));
    // Only the intact export has zeros in the unused parts of its pages.
    let changed = intact
        .iter()
        .zip(&found)
        .filter(|(a, b)| a != b && **a != 0);
    assert_eq!(changed.count(), 2);

    fs::rename(at("first.salvaged"), at("second.salvaged")).expect("renamed");
    let (code, said) = export(&server, "db", &at("second"));
    assert_eq!(code, Some(1), "{said}");
    assert_contains!(said, "were not salvaged", "second.salvaged already exists");
    let names = ["first", "intact", "second", "second.salvaged"];
    assert_eq!(
        Vec::from_iter(directory::files(scratch.path()).into_keys()),
        names
    );
    let (_, said) = check(&server);
    assert_contains!(said, "its hash (2 pages are damaged in all)");
}

#[test]
fn survivor_whose_log_has_a_delta_for_a_damaged_page_is_not_recovered() {
    // The leader takes no checkpoint, so it sends deltas for pages that the follower has in one.
    let leader = start(Kind::Dq, Options::default().with(&["--page-deltas"]));
    let rare = [
        "--snapshot-threshold",
        "20",
        "--checkpoint-above",
        "256K",
        "--page-deltas",
    ];
    let mut follower = start_as(2, &Options::default().with(&rare));
    add_voters(
        &Cluster::new(within(TIMEOUT.as_secs()), store([&leader])),
        std::slice::from_ref(&follower),
    );
    let pool = pool([&leader], "db");
    load(&pool);
    snapshot(&pool, &follower);
    pool.run("UPDATE t SET n = 1 WHERE id = 7");
    follower.kill().expect("killed");
    damage_rows(&follower, [7]);
    assert_contains!(check(&follower).1, "does not start: ", "cannot be applied");

    let (dir, member) = (follower.data_dir(), format!("2={}", follower.address()));
    let before = directory::content(&dir);
    dq_server(["recover", text(&dir), "--force", "--member", &member])
        .fails_with("cannot be applied");
    assert!(directory::content(&dir) == before);
}

#[test]
#[cfg(target_os = "linux")]
fn damaged_page_of_the_spill_file_is_neither_replicated_nor_served() {
    let options = Options::default().with(&["--memory", "8M", "--checkpoint-above", "never"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    let db = pool(&servers, "db");
    db.run("CREATE TABLE fills_the_memory AS SELECT zeroblob(9000000)");
    let local = |server: &Server| {
        let config = within(TIMEOUT.as_secs()).read_only();
        config.connect(store([server]), "db").expect("it connects")
    };
    // The member will need the next entry from the leader's cache.
    retry(TIMEOUT, || {
        local(&servers[2]).query_one::<i64>("SELECT count(*) FROM fills_the_memory", ())
    });
    servers[2].stop().expect("it stops");
    load(&db);
    let expected = rows(&db);

    let descriptors = fs::read_dir(format!("/proc/{}/fd", servers[0].pid().expect("it runs")));
    let mut paths = (descriptors.expect("listed").flatten()).map(|entry| entry.path());
    let spill = paths.find(|it| fs::read_link(it).is_ok_and(|it| text(&it).contains("tmp-pages-")));
    let spill = File::options()
        .read(true)
        .write(true)
        .open(spill.expect("pages have spilled"));
    let (spill, mut content) = (spill.expect("it is opened"), vec![0; 8 << 20]);
    spill.read_exact_at(&mut content, 0).expect("it is read");
    for at in places(&content, b"row 150 ") {
        spill.write_all_at(b"R", at as u64).expect("it is written");
    }

    servers[2].start_again().expect("it starts");
    let all = |server: &Server| {
        local(server).query("SELECT * FROM t", (), <(i64, i64, String)>::from_row)
    };
    assert!(retry(TIMEOUT, || all(&servers[2])) == expected);
    wait_for_log(TIMEOUT, &servers[0], "the spill file cannot be read back");
    servers[0].kill().expect("it has ended");
    servers[0].start_again().expect("it starts");
    assert!(retry(TIMEOUT, || all(&servers[0])) == expected);
}

#[test]
fn paused_query_returns_no_value_that_was_damaged_meanwhile() {
    let server = start(Kind::Dq, options("256K"));
    let db = pool([&server], "db");
    db.run(
        "CREATE TABLE busy AS SELECT x'' AS x; CREATE TABLE t (v); CREATE TABLE filler AS SELECT zeroblob(400000) AS x;
         INSERT INTO t VALUES ('first value'), ('second value'), ('third value')",
    );
    snapshot(&db, &server);
    // The first row yields far more than the sockets hold, so the query pauses on its page.
    let paused = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 1000)
        SELECT v, zeroblob(50000) FROM t CROSS JOIN c";
    let mut wire = Wire::connect(&server).expect("it connects");
    wire.send(&wire::HANDSHAKE).expect("it is sent");
    wire.ask(&wire::open(b"db")).expect("it is opened");
    let mut frame = wire.ask(&wire::query(paused)).expect("it begins");
    flip_bits(&server, ["third ".to_owned()]);
    let mut intact = 0;
    while frame.is_part() {
        frame = wire.response().expect("it goes on");
        intact += usize::from(
            frame.body[..frame.body.len().min(200)]
                .windows(11)
                .any(|it| it == b"third value"),
        );
    }
    assert_eq!((frame.failure(), intact), (None, 1000));
}
