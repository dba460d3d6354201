//! The commands of docs/VOLUMES.md, and the systemd unit for them.

use std::fs::{self, File};

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, skip};

use crate::commands::commands;
use crate::pages::{SQLITE_API, VOLUMES, program};
use crate::site::{PEERS, Site};

const SERVE: &str = "gitea web --work-path /var/lib/gitea --config /etc/gitea/app.ini";

/// Stands in for Gitea, which `scripts/soak` runs. It counts its starts in a database and in a file.
const GITEA: &str = r#"#!/bin/sh -e
trap 'exit 0' TERM
sqlite3 "$3/gitea.db" 'UPDATE starts SET n = n + 1 RETURNING n' >>"$3/starts"
cp "$3/starts" seen
while :; do sleep 0.1 || :; done
"#;

#[test]
fn an_application_moves_in_fails_over_and_moves_out() {
    needs!(Kind::Dq, "sqlite3", "systemd-analyze");
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("a volume needs /dev/fuse");
    }
    let mut share = commands(VOLUMES);
    share.insert(PEERS.to_owned());
    let mut site = Site::new(share);
    for machine in 1..=3 {
        site.start(machine, PEERS, &[]);
    }
    fs::write(site.root.path().join("gitea"), GITEA).expect("written");
    site.aside("chmod +x gitea; mkdir 4/gitea; sqlite3 4/gitea/gitea.db 'CREATE TABLE starts AS SELECT 0 AS n'", "");

    let exec = "dq-server exec --server 10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000 --volume gitea:/var/lib/gitea";
    site.start(4, &format!("{exec} --import -- {SERVE}"), &[]);
    site.aside("cat seen", "1\n");
    site.start(5, &format!("{exec} -- {SERVE}"), &[]);
    site.aside("cat 5.log", "standing by");
    site.expect(
        "dq-server volume list --server 10.0.0.1:9000",
        &[],
        &["gitea"],
    );
    site.stop(4);
    site.aside("cat seen", "1\n2\n");
    site.stop(5);

    site.expect(
        "dq-server volume export gitea gitea-files --server 10.0.0.1:9000",
        &[],
        &[],
    );
    site.aside("cat gitea-files/starts", "1\n2\n");
    unit(&site);
    site.expect(
        "dq-server volume delete NAME",
        &[("NAME", "gitea --server 10.0.0.1:9000")],
        &[],
    );
    site.check_all_are_used();
}

fn unit(site: &Site) {
    let binary = Kind::Dq.program().expect("it is built");
    let unit = program(SQLITE_API, "text").replace("/usr/bin/dq-server", &binary.to_string_lossy());
    fs::write(site.root.path().join("gitea.service"), &unit).expect("written");
    let findings = site.aside("systemd-analyze verify ./gitea.service 2>&1", "");
    assert!(!findings.contains("gitea.service"), "{findings}");

    let value = |key| {
        unit.lines()
            .find_map(|line| line.strip_prefix(key))
            .expect("it is there")
    };
    let start = value("ExecStart=").replace(SERVE, "cat /var/lib/gitea/starts");
    site.aside(&format!("{} {start}", value("Environment=")), "1\n2\n");
}
