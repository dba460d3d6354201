//! Nodes that keep their pages in `dq-pages`: restarts, copies, transfers, and the way back.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, check_log_is_cut, cluster, lead_again, leader_of, pool, pool_with,
    retry, start, start_as, store, voters, wait_for, wait_for_log, wait_until_current, within,
};
use dq_blackbox::{assert_contains, directory, or_return};
use dq_client::{Config, FromRow, Pool, RetryPolicy};

pub(crate) const PAGE_FILE: &str = "dq-pages";

/// Each row fills a page.
pub(crate) const ROWS: u64 = 200;

pub(crate) fn options(above: &str) -> Options {
    let often = ["--snapshot-threshold", "4", "--snapshot-trailing", "4"];
    Options::default()
        .with(&often)
        .with(&["--checkpoint-above", above])
}

pub(crate) fn page_file(server: &Server) -> PathBuf {
    server.data_dir().join(PAGE_FILE)
}

pub(crate) fn newest_snapshot(server: &Server) -> Option<String> {
    directory::snapshots(&server.data_dir()).pop()
}

pub(crate) fn load(pool: &Pool) {
    pool.run(&format!(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, n, x); CREATE TABLE busy AS SELECT x'' AS x;
         WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {ROWS})
         INSERT INTO t SELECT i, 0, 'row ' || i || ' ' || hex(randomblob(1500)) FROM c"
    ));
}

/// Writes to another table until the server has taken two snapshots, so that the second covers all earlier writes.
pub(crate) fn snapshot(pool: &Pool, server: &Server) {
    for _ in 0..2 {
        let before = newest_snapshot(server);
        wait_for(TIMEOUT, "a snapshot", || {
            pool.run("UPDATE busy SET x = randomblob(60000)");
            newest_snapshot(server) > None && newest_snapshot(server) != before
        });
    }
}

pub(crate) fn rows(pool: &Pool) -> Vec<(i64, i64, String)> {
    pool.rows("SELECT * FROM t")
}

/// Returns a stopped node with a checkpoint that its log cannot replace, and its rows.
pub(crate) fn stopped_node() -> (Server, Vec<(i64, i64, String)>) {
    let mut server = start(Kind::Dq, options("256K"));
    let pool = pool([&server], "db");
    load(&pool);
    snapshot(&pool, &server);
    retry(TIMEOUT, || check_log_is_cut(&server));
    let rows = rows(&pool);
    server.stop().expect("it stops");
    assert!(page_file(&server).exists());
    (server, rows)
}

pub(crate) fn once(server: &Server) -> Pool {
    let config = within(5).acquire_timeout(Duration::from_secs(2));
    pool_with(config.retry(RetryPolicy::never()), [server], "db")
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

#[test]
fn data_survives_restarts_and_the_file_stays_small() {
    let (mut server, _) = stopped_node();
    for round in 1..=6 {
        lead_again(&mut server);
        let pool = pool([&server], "db");
        assert_eq!(pool.number("SELECT sum(n) FROM t"), (round - 1) * 41);
        pool.check_integrity();
        pool.run(&format!(
            "UPDATE t SET n = n + 1 WHERE id % 5 = {round} % 5"
        ));
        snapshot(&pool, &server);
        pool.run("UPDATE t SET n = n + 1 WHERE id = 1");
        let end = if round % 2 == 0 {
            Server::stop
        } else {
            Server::kill
        };
        end(&mut server).expect("it ends");
    }
    assert_eq!(directory::snapshots(&server.data_dir()).len(), 1);
    let size = fs::metadata(page_file(&server)).expect("it is there").len();
    assert!(size < ROWS * 4096 * 3 / 2, "{size} bytes");
}

#[test]
fn first_checkpoint_is_announced() {
    for (above, count) in [("100K", 1), ("never", 0)] {
        let server = start(Kind::Dq, options(above));
        let pool = pool([&server], "app");
        load(&pool);
        snapshot(&pool, &server);
        assert_eq!(
            server.log().matches("wrote a first checkpoint").count(),
            count
        );
        let (_, status) = dq_server(["status", "--server", server.address()]).outcome();
        assert_eq!(
            status.matches("nodes that take checkpoints: 1\n").count(),
            count,
            "{status}"
        );
    }
}

#[test]
fn smaller_data_gets_ordinary_snapshots() {
    let server = start(Kind::Dq, options("2M"));
    let pool = pool([&server], "db");
    load(&pool);
    snapshot(&pool, &server);
    assert!(!page_file(&server).exists());
    assert!(directory::snapshots(&server.data_dir()).len() >= 2);
}

#[test]
fn checkpoint_moves_the_pages_from_memory_to_the_file() {
    const BYTES: u64 = 8 << 20;

    let http = dq_blackbox::servers::free_address().expect("a port");
    let server = start(Kind::Dq, options("256K").with(&["--http", &http]));
    let pool = pool([&server], "db");
    load(&pool);
    pool.run(&format!("CREATE TABLE big AS SELECT zeroblob({BYTES})"));
    snapshot(&pool, &server);
    let metric = |name| dq_blackbox::metrics::metric(&http, name);
    let stored = || metric("dq_disk_bytes{part=\"snapshots\"}");
    wait_for(TIMEOUT, "the pages move", || {
        metric("dq_memory_bytes{part=\"pages\"}") < BYTES / 2 && stored() > BYTES
    });
}

#[test]
fn slots_of_a_reader_are_kept_until_it_ends() {
    let metrics = dq_blackbox::servers::free_address().expect("a port");
    let server = start(Kind::Dq, options("256K").with(&["--http", &metrics]));
    let pool = pool([&server], "db");
    load(&pool);
    let (before, mut reader) = (rows(&pool), pool.get().expect("a connection"));
    reader.execute("BEGIN", ()).expect("begun");
    let sum = "SELECT sum(n) FROM t";
    assert_eq!(reader.query_one::<i64>(sum, ()).expect("read"), 0);
    for _ in 0..3 {
        pool.run("UPDATE t SET n = n + 1");
        snapshot(&pool, &server);
    }
    assert_eq!(reader.query_one::<i64>(sum, ()).expect("read"), 0);
    reader.execute("COMMIT", ()).expect("ended");
    assert_eq!(rows(&pool).len(), before.len());
    // Each page is in the file once, and at most the latest writes are in memory too.
    wait_for(TIMEOUT, "the old pages are freed", || {
        let in_file = dq_blackbox::metrics::metric(&metrics, "dq_page_file_bytes");
        (ROWS..ROWS + 50).contains(&(in_file / 4096))
    });
}

#[test]
fn old_pages_in_the_file_do_not_end_a_reader() {
    let mut server = start(Kind::Dq, options("256K").with(&["--old-pages-mib=1"]));
    let pool = pool([&server], "db");
    load(&pool);
    pool.run("CREATE TABLE big AS SELECT randomblob(4000000) AS x");
    snapshot(&pool, &server);
    // After a start, no copy of these pages is left in memory.
    server.stop().expect("it stops");
    lead_again(&mut server);

    let mut reader = pool.get().expect("a connection");
    reader.execute("BEGIN", ()).expect("begun");
    let mut read = || reader.query_one::<Vec<u8>>("SELECT x FROM big", ());
    let before = read().expect("read");
    pool.run("UPDATE big SET x = randomblob(4000000)");
    assert!(read().expect("it is not ended") == before);
}

#[test]
fn core_dump_leaves_out_the_page_file() {
    let (mut server, _) = stopped_node();
    lead_again(&mut server);
    let path = format!("/proc/{}/smaps", server.pid().expect("it runs"));
    let maps = fs::read_to_string(path).expect("it is read");
    let mut lines = maps.lines().skip_while(|line| !line.ends_with(PAGE_FILE));
    let flags = lines.find(|line| line.starts_with("VmFlags:"));
    assert_contains!(flags.expect("the file is mapped"), " dd");
}

#[test]
fn copied_directory_can_be_checked_exported_recovered_and_started() {
    let (mut server, expected) = stopped_node();
    let scratch = tempfile::tempdir().expect("a directory");
    let at = |name: &str| scratch.path().join(name);
    let (dir, archive) = (server.data_dir(), at("data.tar"));
    Command::new("tar")
        .args(["cf", text(&archive), "-C", text(&dir), "."])
        .succeeds();
    assert!(fs::metadata(&archive).expect("it is there").len() < 4 * ROWS * 4096);
    directory::restore(&dir, &directory::Files::new());
    Command::new("tar")
        .args(["xf", text(&archive), "-C", text(&dir)])
        .succeeds();

    let before = directory::content(&dir);
    assert_contains!(directory::check(&server).1, "Intact.");
    let (file, backups) = (at("db.sqlite"), at("backups"));
    dq_server([
        "export",
        "--dir",
        text(&dir),
        "--database",
        "db",
        "--out",
        text(&file),
    ])
    .succeeds();
    dq_server(["backup", "--dir", text(&dir), text(&backups)]).succeeds();
    assert!(
        directory::content(&dir) == before,
        "reading changes nothing"
    );
    let member = format!("1={}", server.address());
    dq_server(["recover", text(&dir), "--member", &member]).succeeds();

    lead_again(&mut server);
    assert_eq!(rows(&pool([&server], "db")), expected);
    dq_server([
        "import",
        "--server",
        server.address(),
        "--database",
        "copy",
        text(&file),
    ])
    .succeeds();
    assert_eq!(rows(&pool([&server], "copy")), expected);
}

#[test]
fn hard_link_to_the_page_file_keeps_its_content() {
    let (mut server, _) = stopped_node();
    let link = server.data_dir().join("linked-copy");
    fs::hard_link(page_file(&server), &link).expect("it is linked");
    let before = fs::read(&link).expect("it is read");
    lead_again(&mut server);
    let pool = pool([&server], "db");
    pool.run("UPDATE t SET n = 1");
    snapshot(&pool, &server);
    server.kill().expect("killed");
    assert!(fs::read(&link).expect("it is read") == before);
    lead_again(&mut server);
    assert_eq!(pool.number("SELECT min(n) FROM t"), 1);
    pool.check_integrity();
}

#[test]
fn page_file_that_does_not_fit_is_refused_by_name() {
    let (mut server, _) = stopped_node();
    let older = fs::read(page_file(&server)).expect("it is read");
    lead_again(&mut server);
    snapshot(&pool([&server], "db"), &server);
    server.stop().expect("it stops");
    let own = fs::read(page_file(&server)).expect("it is read");
    let foreign = fs::read(page_file(&stopped_node().0)).expect("it is read");
    server.set_arguments(options("256K").with(&["--auto-recovery"]).arguments);

    fs::remove_file(page_file(&server)).expect("it is removed");
    assert_contains!(directory::is_refused(&mut server, PAGE_FILE), "is missing");
    for content in [
        &own[..own.len() / 2],
        &[],
        &older,
        &foreign,
        &vec![0; own.len()],
    ] {
        fs::write(page_file(&server), content).expect("it is written");
        directory::is_refused(&mut server, PAGE_FILE);
    }
    fs::write(page_file(&server), own).expect("it is written");
    lead_again(&mut server);
    pool([&server], "db").check_integrity();
}

#[test]
fn damaged_list_is_blamed_on_the_snapshot() {
    let (mut server, _) = stopped_node();
    let name = newest_snapshot(&server).expect("there is one");
    let mut content = fs::read(server.data_dir().join(&name)).expect("it is read");
    let middle = content.len() / 2;
    content[middle] ^= 0x40;
    fs::write(server.data_dir().join(&name), content).expect("it is written");
    let mentions = server.log().matches(PAGE_FILE).count();
    directory::is_refused(&mut server, &name);
    assert_eq!(server.log().matches(PAGE_FILE).count(), mentions);
}

#[test]
fn page_file_that_is_deleted_under_a_node_is_written_again() {
    let (mut server, expected) = stopped_node();
    lead_again(&mut server);
    fs::remove_file(page_file(&server)).expect("it is removed");
    snapshot(&pool([&server], "db"), &server);
    server.kill().expect("killed");
    lead_again(&mut server);
    assert_eq!(rows(&pool([&server], "db")), expected);

    // There is no further checkpoint that would notice it.
    fs::remove_file(page_file(&server)).expect("it is removed");
    server.stop().expect("it stops");
    lead_again(&mut server);
    assert_eq!(rows(&pool([&server], "db")), expected);
}

#[test]
fn node_starts_under_a_data_limit() {
    let (server, expected) = stopped_node();
    let (dir, program) = (server.data_dir(), Kind::Dq.program().expect("it is built"));
    let mut node = Command::new("sh")
        .args([
            "-c",
            "ulimit -d 1048576 && exec \"$@\"",
            "sh",
            text(&program),
        ])
        .args([
            "run",
            "--id",
            "1",
            "--address",
            server.address(),
            "--dir",
            text(&dir),
        ])
        .args(["--checkpoint-above", "256K"])
        .starts();
    let found = pool([&server], "db").query("SELECT * FROM t", (), <(i64, i64, String)>::from_row);
    node.kill().and_then(|()| node.wait()).expect("it ends");
    assert_eq!(found.expect("it serves"), expected);
}

#[test]
fn each_member_stores_a_received_snapshot_in_its_own_way() {
    let leader = start(Kind::Dq, options("256K"));
    let pool = pool([&leader], "db");
    load(&pool);
    snapshot(&pool, &leader);
    retry(TIMEOUT, || check_log_is_cut(&leader));
    let mut members = [(2, "256K"), (3, "never")].map(|(id, above)| start_as(id, &options(above)));
    add_voters(&cluster([&leader]), &members);
    for (member, is_checkpoint) in members.iter_mut().zip([true, false]) {
        wait_until_current(member);
        member.kill().expect("killed");
        let name = newest_snapshot(member).expect("it has received one");
        let size = fs::metadata(member.data_dir().join(name))
            .expect("it is there")
            .len();
        assert_eq!(page_file(member).exists(), is_checkpoint);
        assert_eq!(size < 4096, is_checkpoint, "{size} bytes");
        member.start_again().expect("it starts");
        wait_until_current(member);
        let local = Config::new().read_only().connect(store([&*member]), "db");
        assert_eq!(rows(&local.expect("it serves reads")), rows(&pool));
    }
}

#[test]
fn member_that_was_down_during_checkpoints_catches_up_from_the_log() {
    let options =
        Options::default().with(&["--snapshot-threshold", "4", "--checkpoint-above", "256K"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    let pool = pool(&servers, "db");
    load(&pool);
    for node in 0..3 {
        servers[node].stop().expect("it stops");
        snapshot(&pool, &servers[leader_of(&servers)]);
        servers[node].start_again().expect("it starts");
        wait_until_current(&servers[node]);
    }
    for server in &servers {
        assert!(
            !server.log().contains("sending a snapshot"),
            "{}",
            server.log()
        );
    }
}

#[test]
fn never_replaces_the_checkpoint() {
    let (mut server, expected) = stopped_node();
    assert_contains!(directory::check(&server).1, "--checkpoint-above never");
    let json = || {
        dq_server(["check", "--json"])
            .arg(server.data_dir())
            .succeeds()
    };
    assert_contains!(json(), "\"checkpoint\":true");
    server.set_arguments(options("never").arguments);
    lead_again(&mut server);
    wait_for_log(TIMEOUT, &server, "deleted dq-pages");
    assert_eq!(rows(&pool([&server], "db")), expected);
    server.stop().expect("it stops");
    assert!(!page_file(&server).exists());
    assert_contains!(directory::check(&server).1, "C dqlite: can take over");
    lead_again(&mut server);
    assert_eq!(rows(&pool([&server], "db")), expected);
}

#[test]
fn shrinking_data_returns_its_space_and_then_the_file() {
    let (mut server, _) = stopped_node();
    lead_again(&mut server);
    let pool = pool([&server], "db");
    pool.run("CREATE TABLE big AS SELECT randomblob(4 << 20)");
    snapshot(&pool, &server);
    pool.run("DROP TABLE big; VACUUM");
    snapshot(&pool, &server);
    wait_for(TIMEOUT, "the space is returned", || {
        fs::metadata(page_file(&server))
            .expect("it is there")
            .blocks()
            * 512
            < 2 << 20
    });
    pool.run("DELETE FROM t WHERE id > 3; VACUUM");
    snapshot(&pool, &server);
    wait_for(TIMEOUT, "the file is deleted", || {
        !page_file(&server).exists()
    });
    server.kill().expect("killed");
    lead_again(&mut server);
    assert_eq!(rows(&pool).len(), 3);
}

#[test]
#[ignore = "needs root"]
fn full_disk_postpones_a_checkpoint() {
    let small = or_return!(SmallDisk::mount_or_skip("64m"));
    let mut server = start(Kind::Dq, options("256K").parent_dir(small.path()));
    let pool = pool_with(
        within(TIMEOUT.as_secs()).retry(RetryPolicy::never()),
        [&server],
        "db",
    );
    load(&pool);
    snapshot(&pool, &server);
    let ballast = small.path().join("ballast");
    let mut updates = 0;
    wait_for(TIMEOUT, "a checkpoint fails", || {
        fill(&ballast);
        updates += i64::from(pool.execute("UPDATE t SET n = n + 1", ()).is_ok());
        server.log().contains("cannot write snapshot")
    });
    assert_eq!(pool.number("SELECT min(n) FROM t"), updates);

    // No write is needed for another attempt.
    let before = newest_snapshot(&server);
    fs::remove_file(&ballast).expect("it is removed");
    wait_for(TIMEOUT, "a checkpoint", || {
        newest_snapshot(&server) != before
    });
    retry(TIMEOUT, || pool.execute("UPDATE t SET n = n + 1", ()));
    server.kill().expect("killed");

    fill(&ballast);
    server.set_arguments(options("never").arguments);
    lead_again(&mut server);
    assert_eq!(pool.number("SELECT min(n) FROM t"), updates + 1);
    fs::remove_file(&ballast).expect("it is removed");
    wait_for_log(TIMEOUT, &server, "deleted dq-pages");
    server.kill().expect("killed");
    lead_again(&mut server);
    assert_eq!(pool.number("SELECT min(n) FROM t"), updates + 1);
    pool.check_integrity();
}

#[test]
#[ignore = "needs root"]
fn snapshots_stay_ordinary_until_there_is_room_for_checkpoints() {
    // These 48 MiB and their log take about 200 MiB with checkpoints, and 150 MiB with compressed snapshots.
    let small = or_return!(SmallDisk::mount_or_skip("192m"));
    let options = Options::default().with(&["--checkpoint-above", "32M"]);
    let server = start(Kind::Dq, options.parent_dir(small.path()));
    let config = within(TIMEOUT.as_secs()).retry(RetryPolicy::never());
    let pool = pool_with(config, [&server], "db");
    pool.run("CREATE TABLE t (id INTEGER PRIMARY KEY, x)");
    let is_temporary =
        |file: fs::DirEntry| (file.file_name().to_string_lossy()).starts_with("tmp-snapshot");
    let rewrite = |letter: char| {
        for first in (0..12).map(|part| part * 1024) {
            pool.run(&format!(
                "WITH RECURSIVE c(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c LIMIT 1024)
                 REPLACE INTO t SELECT {first} + i, printf('%.3500c', '{letter}') || hex(randomblob(150)) FROM c"
            ));
            // A writer that outruns the snapshots would fill any small disk.
            wait_for(TIMEOUT, "no snapshot is being written", || {
                let files = fs::read_dir(server.data_dir()).expect("the directory");
                !files.flatten().any(is_temporary)
            });
        }
    };
    ('a'..='e').for_each(rewrite);
    assert!(newest_snapshot(&server).is_some() && !page_file(&server).exists());

    small.resize("600m");
    ('f'..='g').for_each(rewrite);
    wait_for(TIMEOUT, "a checkpoint", || page_file(&server).exists());
    pool.check_integrity();
}
