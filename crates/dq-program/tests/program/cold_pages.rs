//! Dumps, page clients and repairs on a file system that does not read ahead, emulated by the preloaded library `cold_pages.c`.

use std::fs;
use std::path::Path;
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, cluster, lead_again, pool, start, store, voters, wait_for, wait_for_log, within,
};
use dq_client::internals::pages::PageClient;

use crate::checkpoints::{load, options, snapshot};
use crate::damaged_pages::damage_rows;

/// Returns the options of a node that loads the library, whose files are in `dir`.
fn preloaded(dir: &Path) -> Options {
    let (library, inquiries) = (dir.join("cold.so"), dir.join("inquiries"));
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
        .arg(&library)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/cold_pages.c"))
        .succeeds();
    fs::write(&inquiries, "").expect("created");
    let mut options = options("256K");
    options.environment.extend([
        ("LD_PRELOAD".into(), library.into()),
        ("INQUIRIES".into(), inquiries.into()),
        ("GATE".into(), dir.join("gate").into()),
    ]);
    options
}

#[test]
fn cold_pages_are_loaded_instead_of_polled_for() {
    let dir = tempfile::tempdir().expect("created");
    let inquiries = dir.path().join("inquiries");
    let mut server = start(Kind::Dq, preloaded(dir.path()));
    let db = pool([&server], "db");
    load(&db);
    // The dump then has several parts.
    db.run("CREATE TABLE copy AS SELECT * FROM t UNION ALL SELECT * FROM t");
    snapshot(&db, &server);
    let dump = |server: &_| cluster([server]).dump("db").expect("dumped").remove(0).data;
    let expected = dump(&server);
    server.stop().expect("it stops");
    lead_again(&mut server);

    let count = || fs::metadata(&inquiries).expect("it is there").len();
    let before = count();
    assert!(dump(&server) == expected);
    let mut session = PageClient::new(within(TIMEOUT.as_secs()), store([&server])).reader("db");
    session.pin(None).expect("it is pinned");
    for (first, pages) in [(2, 64), (100, 1)] {
        let mut found = Vec::<u8>::new();
        let read = session.read(first, pages, &mut |_, page| found.extend(page));
        read.expect("it is read");
        assert!(found == expected[(first as usize - 1) * 4096..][..pages as usize * 4096]);
    }
    // One for each part and each read would do, but a checkpoint may be looking at the pages too.
    let (asked, pages) = (count() - before, expected.len() as u64 / 4096);
    assert!((5..2 * pages).contains(&asked), "{asked} inquiries");
}

#[test]
fn leader_commits_while_a_repair_waits_for_its_disk() {
    let dir = tempfile::tempdir().expect("created");
    let mut servers = voters(&[Kind::Dq; 2], &preloaded(dir.path()));
    let db = pool(&servers, "db");
    load(&db);
    servers.iter().for_each(|server| snapshot(&db, server));
    servers[1].stop().expect("it stops");
    damage_rows(&servers[1], 100..=120);
    let gate = dir.path().join("gate");
    for file in [&gate, &servers[1].data_dir().join("dq-damaged")] {
        fs::write(file, "").expect("created");
    }
    servers[1].start_again().expect("it starts");
    wait_for(TIMEOUT, "the repair reaches the disk", || {
        fs::metadata(&gate).expect("it is there").len() > 0
    });
    db.run("UPDATE busy SET x = 1");
    assert!(!servers[1].log().contains("repaired"));
    fs::remove_file(gate).expect("it is removed");
    wait_for_log(TIMEOUT, &servers[1], "from node 1");
}
