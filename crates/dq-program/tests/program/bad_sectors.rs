//! A disk cannot read sectors of `dq-pages`, as emulated by the preloaded library `bad_sectors.c`. That is damage like any other.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use dq_blackbox::assert_contains;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, cluster, fails_with, lead_again, pool, retry, start, start_as, store,
    wait_for_log, within,
};
use dq_client::{Cluster, Config, RetryPolicy, Role};
use tempfile::TempDir;

use crate::checkpoints::{load, once, options, page_file, rows, snapshot, text};

const PAGE: usize = 4096;

/// The end of the message about a page of the database `db`.
const NAMED: &str = "of database \"db\" is damaged on disk";

struct BadDisk(TempDir);

impl BadDisk {
    fn new() -> BadDisk {
        let dir = tempfile::tempdir().expect("created");
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
            .arg(dir.path().join("bad.so"))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/bad_sectors.c"))
            .succeeds();
        fs::write(dir.path().join("sectors"), "").expect("created");
        BadDisk(dir)
    }

    fn environment(&self) -> [(OsString, OsString); 2] {
        [("LD_PRELOAD", "bad.so"), ("BAD_SECTORS", "sectors")]
            .map(|(name, file)| (name.into(), self.0.path().join(file).into()))
    }

    fn start(&self) -> Server {
        let mut options = options("256K");
        options.environment.extend(self.environment());
        start(Kind::Dq, options)
    }

    /// Makes the slots of a stopped node bad whose content is chosen.
    fn spoil(&self, server: &Server, is_chosen: impl Fn(&[u8]) -> bool) {
        let content = fs::read(page_file(server)).expect("it is read");
        let list = Vec::from_iter(content.chunks(PAGE).map(|it| u8::from(is_chosen(it))));
        assert!(list.contains(&1), "the page is stored");
        fs::write(self.0.path().join("sectors"), list).expect("it is written");
    }

    fn run(&self, arguments: &[&str]) -> (Option<i32>, String) {
        dq_server(arguments).envs(self.environment()).ends()
    }
}

fn has(page: &[u8], mark: &str) -> bool {
    page.windows(mark.len()).any(|it| it == mark.as_bytes())
}

/// A seal has 16 random bytes, and zeros after them.
fn is_seal(page: &[u8]) -> bool {
    page[8..16] != [0; 8] && page[16..].iter().all(|byte| *byte == 0)
}

#[test]
fn member_repairs_a_row_its_first_page_and_its_seal_without_an_exit() {
    let disk = BadDisk::new();
    let member = |id| start_as(id, &options("256K"));
    let mut servers = [disk.start(), member(2), member(3)];
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    let db = pool(&servers, "db");
    load(&db);
    snapshot(&db, &servers[0]);
    servers[0].stop().expect("it stops");
    disk.spoil(&servers[0], |page| {
        is_seal(page) || has(page, "CREATE TABLE busy") || has(page, "row 150 ")
    });

    servers[0].start_again().expect("it starts");
    let local = Config::new().retry(RetryPolicy::never()).read_only();
    wait_for_log(TIMEOUT, &servers[0], "checked all pages");
    let dir = servers[0].data_dir();
    retry(TIMEOUT, || match disk.run(&["check", text(&dir)]) {
        (Some(0), _) => Ok(()),
        other => Err(other),
    });
    let local = local.connect(store(&servers[..1]), "db");
    assert_eq!(rows(&local.expect("it serves reads")), rows(&db));
    assert_contains!(servers[0].log(), "of database \"db\" from node ");
    assert_eq!(servers[0].exit_status().expect("it is known"), None);
}

#[test]
fn single_node_and_its_tools_lose_only_the_unreadable_page() {
    let disk = BadDisk::new();
    let mut server = disk.start();
    pool([&server], "other").run("CREATE TABLE kept AS SELECT 7 AS n");
    load(&pool([&server], "db"));
    snapshot(&pool([&server], "db"), &server);
    server.stop().expect("it stops");
    let (dir, at) = (server.data_dir(), |name| disk.0.path().join(name));
    let export = |out: &Path| {
        disk.run(&[
            "export",
            "--database=db",
            "--dir",
            text(&dir),
            "--out",
            text(out),
        ])
    };
    assert_eq!(export(&at("intact")).0, Some(0));
    disk.spoil(&server, |page| has(page, "row 150 "));

    let (code, said) = disk.run(&["check", text(&dir)]);
    assert_eq!(code, Some(1), "{said}");
    assert_contains!(said, "does not match its hash; the disk fails to read");
    assert_contains!(said, "\nstarts: ");

    assert_contains!(export(&at("salvaged")).1, "written as it is: page ");
    let [intact, found] = ["intact", "salvaged"].map(|it| fs::read(at(it)).expect("it is read"));
    // Only the intact export has zeros in the unused parts of its pages.
    let differs = |(a, b): &(&[u8], &[u8])| a.iter().zip(*b).any(|(a, b)| a != b && *a != 0);
    let changed = Vec::from_iter(intact.chunks(PAGE).zip(found.chunks(PAGE)).filter(differs));
    assert_eq!((changed.len(), found.len()), (1, intact.len()));
    assert!(has(changed[0].0, "row 150 ") && changed[0].1 == [0; PAGE]);

    let (_, said) = disk.run(&["backup", "--dir", text(&dir), text(&at("backup"))]);
    assert_contains!(said, NAMED);
    assert!(at("backup/other").exists() && !at("backup/db").exists());

    lead_again(&mut server);
    let db = once(&server);
    let read = db.query_one::<String>("SELECT x FROM t WHERE id = 150", ());
    assert_contains!(fails_with(10, read).to_string(), NAMED);
    dq_server(["backup", "--server", server.address(), text(&at("live"))]).fails_with(NAMED);
    // A new member needs a snapshot, which cannot be completed.
    let follower = start_as(2, &options("256K"));
    let members = Cluster::new(within(1), store([&server]));
    let _ = members.add(2, follower.address(), Role::Standby);
    wait_for_log(TIMEOUT, &server, &format!("{}: page ", follower.address()));
    assert_eq!(db.number("SELECT length(x) FROM t WHERE id = 149"), 3008);

    // Nothing shows whose file this is, so the start fails with the disk's error.
    server.stop().expect("it stops");
    disk.spoil(&server, |_| true);
    assert!(server.start_again().is_err());
    assert_contains!(server.log(), "read dq-pages: Input/output error");
}
