//! "Damaged pages" in docs/RECOVERY.md: a single node's disk damages each kind of page, and the rows are counted.

use std::collections::BTreeSet;
use std::fs;

use dq_blackbox::testutil::{TIMEOUT, wait_for};
use dq_blackbox::{assert_contains, directory, needs};

use crate::commands::commands;
use crate::pages::{RECOVERY, section};
use crate::site::Site;

const PAGE: usize = 4096;

const RUN: &str = "dq-server run --address 127.0.0.1:9000 --dir /var/lib/dq --http 127.0.0.1:4001";
const SQL: &str = "dq-server sql --server 10.0.0.1:9000 --database";

/// Each row of `t` fills a page, and those of `long` have overflow pages.
const FILL: &str = "PRAGMA user_version = 7;
    CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE INDEX by_v ON t (substr(v, 1, 40));
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 600)
    INSERT INTO t SELECT i, i || format('%.2100c', 't') FROM c;
    CREATE TABLE keyed (k PRIMARY KEY, v) WITHOUT ROWID; INSERT INTO keyed SELECT id, substr(v, 1, 90) FROM t;
    CREATE TABLE long (v); INSERT INTO long SELECT replace(v, 't', id || '-long') FROM t LIMIT 5;
    CREATE VIRTUAL TABLE search USING fts5 (v); INSERT INTO search SELECT 'word ' || substr(v, 1, 40) FROM t;";

const TABLES: [&str; 4] = ["t", "keyed", "long", "search"];

/// Returns the commands of the salvage.
pub(crate) fn share() -> BTreeSet<String> {
    let (_, replacing) = (RECOVERY.split_once("### Replace a database")).expect("it is there");
    &commands(section(RECOVERY, "Damaged pages")) | &commands(replacing)
}

#[test]
fn only_the_rows_on_damaged_pages_are_lost() {
    needs!("sqlite3");
    let mut site = Site::new(&share() | &BTreeSet::from([RUN.to_owned()]));
    store(&mut site);
    let dir = site.root.path().join("1/dq");
    let intact = directory::files(&dir);
    // The pages, as `dbstat` finds them, whether they are cleared or get a flipped bit, and what the export has to say.
    for (pages, is_cleared, said) in [
        (
            "name = 't' AND path = '/000/009/'",
            false,
            "\"t\" has 599 rows, and may have lost those with these row ids: 10\n",
        ),
        (
            "name = 't' AND path IN ('/000/009/', '/001/020/')",
            true,
            "\"t\" has 598 rows",
        ),
        ("name = 't' AND path = '/001/'", true, "has all rows"),
        ("name = 't' AND path = '/'", false, "has all rows"),
        (
            "name = 'sqlite_schema' AND path = '/000/'",
            false,
            "the schema is damaged",
        ),
        (
            "name IN ('by_v', 'keyed') AND path = '/001/' OR name = 'search_data' AND path = '/001/' \
             OR name = 'long' AND path = '/000+000001'",
            true,
            "\"long\" has 4 rows",
        ),
    ] {
        directory::restore(&dir, &intact);
        damage(&site, pages, is_cleared);
        salvage(&mut site, pages, said);
    }
    site.check_all_are_used();
}

fn start(site: &mut Site) {
    let options = "--checkpoint-above 256K --snapshot-threshold 4 --snapshot-trailing 4";
    site.start(1, RUN, &[("--http 127.0.0.1:4001", options)]);
    site.aside("dq-server status --server 10.0.0.1:9000", "Healthy");
}

/// Leaves a stopped node with the database in a checkpoint, and a copy of that in `intact.db`.
fn store(site: &mut Site) {
    let wide = (0..3).map(|n| format!("CREATE TABLE wide{n} ({});", "a".repeat(2000)));
    let sql = format!("{FILL}{}", String::from_iter(wide));
    fs::write(site.root.path().join("fill.sql"), sql).expect("written");
    start(site);
    site.aside(&format!("{SQL} app --bail -f fill.sql"), "");
    let newest = || directory::snapshots(&site.root.path().join("1/dq")).pop();
    // The first snapshot may have begun before the last write.
    for _ in 0..2 {
        let before = newest();
        wait_for(TIMEOUT, "a checkpoint", || {
            site.aside(&format!("{SQL} other 'CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (randomblob(60000))'"), "");
            newest() > None && newest() != before
        });
    }
    site.stop(1);
    let export = "dq-server export --dir /var/lib/dq --database app --out intact.db";
    site.aside(export, "");
}

fn damage(site: &Site, pages: &str, is_cleared: bool) {
    let path = site.root.path().join("1/dq/dq-pages");
    let mut stored = fs::read(&path).expect("it is read");
    let intact = fs::read(site.root.path().join("intact.db")).expect("it is read");
    let find = format!("sqlite3 intact.db \"SELECT pageno FROM dbstat WHERE {pages}\"");
    for number in site.aside(&find, "\n").lines() {
        let number: usize = number.parse().expect("a number");
        let page = &intact[(number - 1) * PAGE..][..PAGE];
        // The export has zeros in a page's unused parts.
        let is_it = |slot: &[u8]| slot.iter().zip(page).all(|(a, b)| a == b || *b == 0);
        for slot in stored.chunks_mut(PAGE).filter(|slot| is_it(slot)) {
            if is_cleared {
                slot.fill(0);
            } else {
                // In an interior page, this is the number of the first child.
                slot[PAGE - 2] ^= 1;
            }
        }
    }
    fs::write(path, stored).expect("written");
}

/// Follows the manual, and compares what the node then serves with the intact database.
fn salvage(site: &mut Site, pages: &str, said: &str) {
    site.aside("rm -f out.db out.db.salvaged served.db", "");
    let export = "dq-server export --dir /var/lib/dq --database NAME --out FILE";
    let values = [("NAME", "app"), ("FILE", "out.db; test $? = 1")];
    let report = site.expect(export, &values, &[]);
    assert_contains!(report, said);

    start(site);
    let values = [("NAME", "app"), ("NEW", "out.db.salvaged")];
    let import = "dq-server import --server 10.0.0.1:9000 --database NAME-new NEW";
    site.expect(import, &values, &[]);
    let delete = format!("{SQL} NAME -c \"BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT\"");
    site.expect(&delete, &values[..1], &[]);
    site.expect(&import.replace("-new", ""), &values, &[]);
    site.expect(&delete, &[("NAME", "app-new")], &[]);
    if report.contains("\"search_data\" has") {
        let rebuild = format!("{SQL} NAME \"INSERT INTO TABLE (TABLE) VALUES ('rebuild')\"");
        site.expect(&rebuild, &[("NAME", "app"), ("TABLE", "search")], &[]);
    }
    site.aside("dq-server status --server 10.0.0.1:9000", "Healthy");
    let checks = "PRAGMA integrity_check; PRAGMA user_version; SELECT count(*) FROM search('word')";
    let checked = site.aside(&format!("{SQL} app \"{checks}\""), "");
    assert_eq!(checked, "ok\n7\n600\n", "{pages}");
    let export = "dq-server export --server 10.0.0.1:9000 --database app --out served.db";
    site.aside(export, "");
    site.stop(1);

    let ask = |sql: &str| {
        let command = format!("sqlite3 intact.db \"ATTACH 'served.db' AS served; {sql}\"");
        site.aside(&command, "\n")
    };
    for table in TABLES {
        let count = |these: &str, but: &str| {
            ask(&format!(
                "SELECT count(*) FROM (SELECT * FROM {these}.{table} EXCEPT SELECT * FROM {but}.{table})"
            ))
        };
        let on_pages = ask(&format!(
            "SELECT ifnull(sum(iif(pagetype = 'overflow', 1, ncell)), 0) FROM dbstat \
             WHERE name = '{table}' AND pagetype != 'internal' AND ({pages})"
        ));
        assert_eq!(count("served", "main"), "0\n", "wrong: {table}, {pages}");
        assert_eq!(count("main", "served"), on_pages, "lost: {table}, {pages}");
    }
}
