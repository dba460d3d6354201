//! The commands of the README, and the programs of docs/CLIENTS.md as clients of that cluster.

use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::{assert_contains, needs, or_return, testutil};

use crate::go::Go;
use crate::pages::{CLIENTS, README, program};
use crate::shares;
use crate::site::Site;

#[test]
fn the_first_steps_and_a_program_in_each_language() {
    needs!("dqlite", "curl");
    let mut site = Site::new(shares::first_steps());
    let first = "dq-server run --address 127.0.0.1:9001 --dir /tmp/dq-1 --http 127.0.0.1:4001";
    site.start(1, first, &[]);
    let shell = "dq-server sql --server 127.0.0.1:9001 --database app";
    let write = r#""CREATE TABLE t (name TEXT); INSERT INTO t VALUES ('first')""#;
    site.expect(&format!("{shell} {write}"), &[], &[]);
    // The README shows the output on a terminal.
    let read = format!(r#"{shell} "SELECT rowid, name FROM t""#);
    let table = site.expect(&read, &[("app", "app --mode table")], &["first"]);
    let shown: String = table.lines().map(|line| format!("    {line}\n")).collect();
    assert!(README.contains(&format!("{read}\n{shown}\n")), "{table}");

    for machine in [2, 3] {
        let own = format!("--address 127.0.0.1:900{machine} --dir /tmp/dq-{machine}");
        let join = format!("dq-server run {own} --join 127.0.0.1:9001");
        site.start(machine, &join, &[]);
    }
    let status = "dq-server status --server 127.0.0.1:9001";
    site.expect(status, &[], &["the loss of 1 voter."]);
    site.aside("curl http://127.0.0.1:4001", "<title>");
    // Without a name, HTTP and the dashboard use the database that the README has written to.
    site.aside(
        "curl http://127.0.0.1:4001/db/query?q=SELECT+name+FROM+t",
        "first",
    );

    // The programs that connect directly know this member only, and have to find the leader.
    site.aside("dq-server member lead --server 127.0.0.1:9001", "");
    rust_program(&site);
    let proxy = "dq-server proxy --listen 127.0.0.1:9010 --server 127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003";
    site.start(4, proxy, &[]);
    let dqlite = r#"dqlite -s 127.0.0.1:9010 app "SELECT * FROM note""#;
    site.expect(dqlite, &[], &["from Rust"]);
    let health = "dq-server health --address 127.0.0.1:9010";
    site.expect(health, &[], &["the proxy is up, and reaches a leader"]);
    go_programs(&site);
    python_programs(&site);
    let members = "dqlite -s 127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003 app .cluster";
    site.expect(members, &[], &["127.0.0.1:9003"]);
    site.check_all_are_used();
}

/// The program in Rust, which a process of this test runs: it gets the address from its environment.
mod documented_program {
    include!("client.rs");

    #[test]
    #[ignore = "runs in a process of its own, for another test"]
    fn runs() {
        main().expect("it succeeds");
    }
}

fn rust_program(site: &Site) {
    let source = include_str!("client.rs");
    assert_eq!(program(CLIENTS, "rust"), source);
    let mut command = Command::new(std::env::current_exe().expect("it is known"));
    command
        .args(["--exact", "first_steps::documented_program::runs"])
        .args(["--ignored", "--nocapture"])
        .env("DQ_SERVER", site.here(1, "127.0.0.1:9001"));
    command.succeeds_with("from Rust");
}

/// Runs the program in Go with Debian's packages: through the proxy, directly, and with the recipes.
fn go_programs(site: &Site) {
    let go = or_return!(Go::find());
    let run = |texts: &[&str]| {
        let texts = texts.iter().map(|text| site.here(1, text));
        go.run(site.root.path(), texts).succeeds()
    };
    let main = program(CLIENTS, "go");
    assert_contains!(run(&[main]), "from Go");
    let direct = main.replace(":9010", ":9001");
    assert_contains!(run(&[&direct]), "from Go, from Go");

    let numbered = "UPDATE note SET text = ?2 WHERE id = ?1";
    assert_contains!(CLIENTS, numbered);
    let (_, differences) = CLIENTS.split_once("`sql.Named`").expect("it is there");
    let checks = include_str!("../../go/recipes/checks.go");
    let call = format!("fmt.Println(checkRecipes(db, transact, {numbered:?}))");
    let main = main.replace("fmt.Println(notes)", &call);
    assert_eq!(run(&[&main, program(differences, "go"), checks]), "<nil>\n");
}

fn python_programs(site: &Site) {
    let (_, sqlalchemy) = CLIENTS.split_once("### SQLAlchemy").expect("it is there");
    for (page, row) in [(CLIENTS, "from Python"), (sqlalchemy, "from SQLAlchemy")] {
        let mut python = or_return!(testutil::python("dqlite-client and SQLAlchemy"));
        let text = site.here(1, program(page, "python"));
        python.args(["-c", &text]).succeeds_with(row);
    }
}
