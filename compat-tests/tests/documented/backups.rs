//! The commands of docs/BACKUPS.md.

use dq_blackbox::needs;

use crate::commands::commands;
use crate::pages::{BACKUPS, program};
use crate::site::{STATUS, Site};

const RUN: &str = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --peers 10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000 --backup-to /mnt/backup";
const APP: &str = "dq-server sql --server 10.0.0.1:9000 --database app -c";
const COUNT: &str = "\"SELECT count(*) FROM customer\"";

#[test]
fn mistake_is_undone_and_lost_cluster_is_rebuilt() {
    needs!("sqlite3", "age", "zstd");
    let mut site = Site::new(commands(BACKUPS));
    site.expect("age-keygen -o backup.key", &[], &[]);
    start(&mut site, RUN, &[]);
    let fill = "CREATE TABLE IF NOT EXISTS customer (id INTEGER PRIMARY KEY, email DEFAULT 40); REPLACE INTO customer (id) VALUES (1), (2)";
    site.aside(&format!("{APP} '{fill}'"), "");
    undo_a_mistake(&site);
    rebuild(&mut site);
    decrypt(&site);
    follow(&mut site);
    single_backups(&site);
    site.check_all_are_used();
}

#[test]
fn embedded_example_is_the_doctest_of_its_crate() {
    let source = include_str!("../../../crates/dq-backup/src/lib.rs").replace("//! ", "");
    assert!(source.contains(program(BACKUPS, "rust")));
}

fn start(site: &mut Site, run: &str, values: &[(&str, &str)]) {
    for machine in 1..=3 {
        site.start(machine, run, values);
    }
    site.expect(&format!("{STATUS} --wait 60"), &[], &[]);
}

/// Waits until the backup has this many customers, and returns a time at which it has.
fn rehearse(site: &Site, customers: u32) -> String {
    let drill = "dq-server restore --latest --to /backup/drill /mnt/backup";
    let counted = format!(
        "rm -rf /backup/drill; {drill} --identity backup.key && sqlite3 -line /backup/drill/app {COUNT}"
    );
    let output = site.expect(
        drill,
        &[(drill, &counted)],
        &[&format!("count(*) = {customers}")],
    );
    let time = output
        .lines()
        .find_map(|it| it.strip_prefix("restored to "));
    time.expect("it prints the time").to_owned()
}

fn undo_a_mistake(site: &Site) {
    let time = rehearse(site, 2);
    site.aside(&format!("{APP} 'DELETE FROM customer'"), "");
    rehearse(site, 0);
    let restore = "dq-server restore --server 10.0.0.1:9000 --at";
    let copy = format!("{restore} '10m ago' --database app --as before /mnt/backup");
    site.expect(&copy, &[("10m ago", &time)], &["restored to"]);
    let check = format!("dq-server sql --server 10.0.0.1:9000 --database before -c {COUNT}");
    site.expect(&check, &[], &["2"]);
    let pipe = "dq-server sql --server 10.0.0.1:9000 --database before -c '.mode insert customer' \
                -c 'SELECT * FROM customer WHERE id = 2' | dq-server sql --server 10.0.0.1:9000 --database app";
    site.expect(pipe, &[], &[]);
    site.aside(&format!("{APP} 'SELECT id * 21 FROM customer'"), "42");
    let mistake = "UPDATE customer SET email = 0; INSERT INTO customer VALUES (9, 7)";
    site.aside(&format!("{APP} '{mistake}'"), "");
    let attach = commands(BACKUPS)
        .into_iter()
        .find(|it| it.contains("ATTACH"));
    if std::fs::File::options()
        .write(true)
        .open("/dev/fuse")
        .is_ok()
    {
        site.expect(&attach.expect("it is there"), &[], &[]);
        site.aside(
            &format!("{APP} 'SELECT group_concat(email) FROM customer'"),
            "40,7",
        );
    } else {
        site.command(1, &attach.expect("it is there"), &[]);
        dq_blackbox::servers::skip("undoing an UPDATE needs /dev/fuse");
    }
    let example = "2026-12-29T14:03:06.512Z";
    let back = format!("{restore} {example} --database app --replace /mnt/backup");
    site.expect(&back, &[(example, &time)], &[]);
    site.aside(&format!("{APP} {COUNT}"), "2");
    let delete = r#"dq-server sql --server 10.0.0.1:9000 --database before -c "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT""#;
    site.expect(delete, &[], &[]);
}

/// The new cluster encrypts its backups.
fn rebuild(site: &mut Site) {
    site.aside(
        &format!("{APP} 'REPLACE INTO customer (id) VALUES (3)'"),
        "",
    );
    rehearse(site, 3);
    for machine in 1..=3 {
        site.lose(machine);
    }
    let encrypted = format!("{RUN} --backup-compress --backup-encrypt-to PUBLIC_KEY");
    start(
        site,
        &encrypted,
        &[("PUBLIC_KEY", "$(age-keygen -y backup.key)")],
    );
    site.expect(
        "dq-server restore --server 10.0.0.1:9000 --latest --take-over /mnt/backup",
        &[],
        &["app: 1 table, 3 rows", "now belongs to this cluster"],
    );
}

fn decrypt(site: &Site) {
    site.aside(
        &format!("{APP} 'REPLACE INTO customer (id) VALUES (4)'"),
        "",
    );
    let time = rehearse(site, 4);
    site.aside(
        &format!("{APP} 'REPLACE INTO customer (id) VALUES (5)'"),
        "",
    );
    rehearse(site, 5);
    let restore = "dq-server restore --server 10.0.0.1:9000 --identity backup.key --at '10m ago' --database app --as before /mnt/backup";
    site.expect(
        restore,
        &[("10m ago", &time), ("before", "decrypted")],
        &["1 table, 4 rows"],
    );

    site.expect(
        "dq-server list-backups /mnt/backup",
        &[],
        &["complete", "restorable"],
    );
    let open = "age --decrypt -i backup.key /mnt/backup/2026-12-29T00-00-05Z/app.zst.age | zstd --decompress > app.db";
    site.expect(open, &[("2026-12-29T00-00-05Z", "*Z")], &[]);
    site.aside("sqlite3 app.db .tables", "customer");
}

fn follow(site: &mut Site) {
    let follow = "dq-server backup --follow --server 10.0.0.1:9000 /var/backups/dq";
    site.aside("mkdir followed", "");
    site.start(4, follow, &[("/var/backups/dq", "followed")]);
    site.aside("dq-server list-backups followed", "restorable");
    site.stop(4);
}

fn single_backups(site: &Site) {
    let backup = "dq-server backup --server 10.0.0.1:9000,10.0.0.2:9000";
    site.expect(&format!("{backup} /backup/2026-12-18"), &[], &[]);
    site.expect(&format!("{backup} --database app /backup/app.db"), &[], &[]);
    for database in ["app", "decrypted"] {
        site.aside(
            &format!(
                "{} 'DROP TABLE IF EXISTS customer'",
                APP.replace("app", database)
            ),
            "",
        );
    }
    let restore = "dq-server restore --server 10.0.0.1:9000,10.0.0.2:9000";
    for backup in [
        "/backup/2026-12-18",
        "--replace --database app /backup/2026-12-18",
        "--database copy /backup/app.db",
    ] {
        site.expect(&format!("{restore} {backup}"), &[], &["1 table, 5 rows"]);
    }
}
