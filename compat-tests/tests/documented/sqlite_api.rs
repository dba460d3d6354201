//! The commands of docs/SQLITE-API.md.

use std::fs::File;
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{skip, sqlite_extension};
use dq_blackbox::testutil::{Sql, pool, single};
use dq_blackbox::{assert_contains, needs};

use crate::commands::in_order;
use crate::pages::SQLITE_API;

#[test]
fn the_shell_runs_on_the_mount_and_on_the_extension() {
    needs!("sqlite3");
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("exec --mount needs /dev/fuse");
    }
    let extension = sqlite_extension();
    let built = extension.parent().expect("the build directory").display();
    let (server, dir) = (single(&[]), tempfile::tempdir().expect("a directory"));
    let run = |command: &str| {
        let command = command
            .replace("127.0.0.1:9001", server.address())
            .replace("/var/backups/", "")
            .replace("/srv/", "")
            .replace("/usr/lib/dq", &built.to_string());
        Command::new("sh")
            .args(["-ec", &format!("PATH='{built}':$PATH; {command}")])
            .env("DQ_SERVER", server.address())
            .current_dir(&dir)
            .succeeds()
    };

    let [mount, import, backup, preload, load, migrate, migrate_mount] =
        in_order(SQLITE_API).try_into().expect("seven commands");
    run("mkdir shop; sqlite3 shop/shop.db 'CREATE TABLE imported (a)'");
    for command in [import, mount, migrate_mount, backup, preload, load, migrate] {
        run(&command);
    }
    let unit = include_str!("../../../scripts/package/dq-mount@.service").replace("%i", "shop");
    let line = |key| {
        unit.lines()
            .find_map(|it| it.strip_prefix(key))
            .expect("it is there")
    };
    let tool = "sqlite3 /srv/shop-migrate/shop.db 'ALTER TABLE tag ADD colour'";
    let script = format!(
        "{}; {} PROGRAM='sqlite3 /srv/shop/shop.db .schema'; {}",
        line("#   ExecStartPre=").replace("COMMAND", tool),
        line("Environment="),
        line("ExecStart=")
    );
    assert_contains!(
        run(&script
            .replace("/var/lib/", "/srv/")
            .replace("/usr/bin/", "")),
        "colour"
    );
    assert_contains!(run("sqlite3 shop.db .tables"), "imported", "item", "tag");
    pool([&server], "blog-db.sqlite3").run("DELETE FROM post");
    pool([&server], "notes").run("DELETE FROM note; DELETE FROM tag");
}
