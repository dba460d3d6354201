//! The commands of docs/VOLUMES.md, and the systemd template. The sections that need three machines with systemd are
//! followed by `unmodified/manual.py`, in `scripts/soak volume`.

use std::fs::{self, File};

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, skip};

use crate::commands::commands;
use crate::pages::{VOLUMES, program, section};
use crate::site::{PEERS, Site};

const TEMPLATE: &str = include_str!("../../../scripts/package/dq-volume@.service");

/// Stands in for Gitea, which `scripts/soak` runs. It counts its starts in a database and in a file.
const GITEA: &str = r#"#!/bin/sh -e
trap 'exit 0' TERM
sqlite3 "$3/gitea.db" 'CREATE TABLE IF NOT EXISTS starts AS SELECT 0 AS n; UPDATE starts SET n = n + 1 RETURNING n' >>"$3/starts"
cp "$3/starts" seen
while :; do sleep 0.1 || :; done
"#;

#[test]
fn an_application_fails_over_and_moves_out() {
    needs!("sqlite3", "systemd-analyze");
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("a volume needs /dev/fuse");
    }
    let mut share = commands(VOLUMES);
    for title in ["Set up three machines", "Upgrade the application"] {
        share = &share - &commands(section(VOLUMES, title));
    }
    share.insert(PEERS.to_owned());
    let mut site = Site::new(share);
    for machine in 1..=3 {
        site.start(machine, PEERS, &[]);
    }
    fs::write(site.root.path().join("gitea"), GITEA).expect("written");
    site.aside("chmod +x gitea", "");

    let exec = "dq-server exec --server 10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000 --volume trial:/var/lib/trial -- \
                gitea web --work-path /var/lib/trial";
    site.start(4, exec, &[("trial", "gitea")]);
    site.aside("cat seen", "1\n");
    site.start(5, exec, &[("trial", "gitea")]);
    site.aside("cat 5.log", "standing by");
    site.stop(4);
    site.aside("cat seen", "1\n2\n");
    site.stop(5);

    site.expect(
        "dq-server volume export gitea gitea-files --server 10.0.0.1:9000",
        &[],
        &[],
    );
    site.aside("cat gitea-files/starts", "1\n2\n");
    template(&site);
    site.expect(
        "dq-server volume delete NAME",
        &[("NAME", "gitea --server 10.0.0.1:9000")],
        &[],
    );
    site.check_all_are_used();
}

/// Has systemd check the template with the page's settings, and runs its commands.
fn template(site: &Site) {
    let binary = Kind::Dq.program().expect("it is built");
    let unit = TEMPLATE.replace("/usr/bin/dq-server", &binary.to_string_lossy());
    let path = site.root.path().join("dq-volume@gitea.service");
    fs::write(path, unit.clone() + program(VOLUMES, "text")).expect("written");
    let verify = "systemd-analyze verify --man=no ./dq-volume@gitea.service 2>&1";
    let findings = site.aside(verify, "");
    assert!(!findings.contains("dq-volume@"), "{findings}");

    let [defaults, prepare, start] = ["Environment=", "ExecStartPre=-", "ExecStart="].map(|key| {
        let value = unit.lines().find_map(|line| line.strip_prefix(key));
        value
            .expect("it is there")
            .replace("%i", "gitea")
            .replace("$$", "$")
    });
    let settings = "DQ_SERVER=10.0.0.1:9000 PROGRAM='cat /var/lib/gitea/starts'";
    site.aside(&format!("export {defaults} {settings}; {start}"), "1\n2\n");

    // The preparation spares a live mount, and detaches a dead one.
    let script = format!(
        "export {defaults} DQ_SERVER=10.0.0.1:9000 PROGRAM='sleep 600'; {start} &
        until test -e $DIRECTORY/starts; do kill -0 $! || exit; sleep 0.1; done
        {prepare}; live=$(ls $DIRECTORY/starts); kill -KILL $!; wait
        {prepare}; test -n \"$live\" && ls -A $DIRECTORY"
    );
    site.aside(&script, ".dq-volume");
}
