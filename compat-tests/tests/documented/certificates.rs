//! The commands of docs/SECURITY.md.

use dq_blackbox::needs;

use crate::commands::commands;
use crate::pages::SECURITY;
use crate::site::{PEERS, Site};

const STATUS: &str = "dq-server status --server 10.0.0.1:9000 --tls-cert app1.crt --tls-key app1.key --tls-ca ca.crt";

#[test]
fn the_certificates_of_the_manual_admit_nodes_and_clients() {
    needs!("dqlite", "curl");
    let mut site = Site::new(commands(SECURITY));
    one_secret(&mut site);
    one_for_each(&mut site);
    restricted(&mut site);
    https(&mut site);
    another_authority(&site);
    let typed = [(
        "dq-server hash-password",
        "echo dummy | dq-server hash-password --cost 4",
    )];
    site.expect("dq-server hash-password", &typed, &["$2b$04$"]);
    site.check_all_are_used();
}

fn one_secret(site: &mut Site) {
    site.expect("dq-server secret /etc/dq/secret", &[], &["created"]);
    site.expect("export DQ_SECRET_FILE=/etc/dq/secret", &[], &[]);
    let mut node = site.shell(&site.here(1, "export DQ_SECRET_FILE=/etc/dq/secret; exec dq-server run --address 10.0.0.5:9000 --dir single"));
    site.adopt(5, &mut node);
    site.expect(
        "dq-server cert client app --write app --secret-file /etc/dq/secret",
        &[],
        &["app.pem"],
    );
    let sql = "dq-server sql --server 10.0.0.5:9000 --database app 'SELECT 6 * 7'";
    site.aside(&format!("{sql} --secret-file app.pem"), "42");
    site.aside(&format!("! {sql} 2>&1"), "--secret-file");
    site.aside(
        "dqlite --cert app.pem --key app.pem -s 10.0.0.5:9000 app 'SELECT 6 * 7'",
        "42",
    );
    site.stop(5);

    // The tests of the dashboard take the steps in the browser.
    let cert = "dq-server cert node web 10.0.0.1 10.0.0.2 10.0.0.3";
    site.expect("dq-server cert ca", &[], &[]);
    site.expect(cert, &[], &["web.crt"]);
    site.aside("rm ca.crt ca.key", "");
}

fn one_for_each(site: &mut Site) {
    site.expect("dq-server cert ca", &[], &[]);
    site.expect("dq-server cert client app1 --admin", &[], &[]);
    for machine in 1..=3 {
        let own = format!("node{machine} 10.0.0.{machine}");
        let cert = "dq-server cert node node1 10.0.0.1";
        site.expect(cert, &[("node1 10.0.0.1", &own)], &[]);
        site.start(machine, &run(), &[("node1", &format!("node{machine}"))]);
    }
    site.expect(STATUS, &[], &["the loss of 1 voter."]);
    site.expect("cat app1.crt ca.crt > app1-chain.crt", &[], &[]);
    let shell =
        r#"dqlite --cert app1-chain.crt --key app1.key -s 10.0.0.1:9000 demo "SELECT 6 * 7""#;
    site.expect(shell, &[], &["42"]);
}

fn restricted(site: &mut Site) {
    let cert = "dq-server cert client reports --read sales --write scratch";
    site.expect(cert, &[], &[]);
    let status = STATUS.replace("app1", "reports");
    let sql = status.replace("status", "sql");
    site.aside(&format!("{sql} --database sales 'SELECT 6 * 7'"), "42");
    site.aside(
        &format!("! {sql} --database sales 'CREATE TABLE t (a)' 2>&1"),
        "missing write access",
    );
    site.expect("dq-server cert revoke reports.crt", &[], &["ca.crt"]);
    site.aside(&format!("! {status} 2>&1"), "revoked");
}

fn run() -> String {
    format!("{PEERS} --tls-cert node1.crt --tls-key node1.key --tls-ca ca.crt")
}

fn https(site: &mut Site) {
    site.stop(1);
    site.aside("rm node1.crt node1.key", "");
    // 127.0.0.1 would become the first address once more.
    let other = ("127.0.0.1", "10.0.0.9");
    let cert = "dq-server cert node node1 10.0.0.1 127.0.0.1";
    site.expect(cert, &[other], &[]);
    site.start(1, &run(), &[("--dir", "--http 10.0.0.9:4001 --dir")]);
    let curl = "curl --cert app1.crt --key app1.key --cacert ca.crt";
    site.aside(
        &format!("{curl} 'https://10.0.0.9:4001/db/query?q=SELECT+6*7'"),
        "[[42]]",
    );
}

/// Lets the running nodes accept a client of a second CA.
fn another_authority(site: &Site) {
    site.aside(
        "mkdir next && cd next && dq-server cert ca && dq-server cert client app2 --admin",
        "",
    );
    let status = STATUS.replace("app1", "next/app2");
    site.aside(&format!("! {status}"), "");
    site.aside("cp ca.crt old.crt && cp next/ca.crt new.crt", "");
    site.expect("cat old.crt new.crt > ca.crt", &[], &[]);
    site.aside(&status, "the loss of 1 voter.");
}
