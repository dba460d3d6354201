//! The tasks of an operator, and all commands that no other test takes.

use std::fs;

use dq_blackbox::needs;
use dq_client::{MemStore, Pool};

use crate::pages::{HTTP, REFERENCE, program, section};
use crate::shares;
use crate::site::{PEERS, STATUS, Site};

const CUSTOMERS: &str = r#"dq-server sql --server 10.0.0.1:9000 --database app --mode json -c "SELECT * FROM customer""#;

#[test]
fn the_tasks_of_an_operator() {
    needs!("curl", "sqlite3");
    let mut site = Site::new(shares::operating());
    let settings = section(REFERENCE, "Configuration file");
    let settings = settings
        .lines()
        .filter(|line| line.starts_with("    ") && line.contains(" = "));
    let settings = site.here(1, &settings.collect::<Vec<_>>().join("\n"));
    fs::write(site.root.path().join("1/dq-server.toml"), settings).expect("written");
    site.start(1, "dq-server run --config /etc/dq/dq-server.toml", &[]);
    let waits = "the node is running, but has no cluster yet: start all of its --peers";
    site.aside(&format!("! {STATUS} 2>&1"), waits);
    for machine in [2, 3] {
        site.start(machine, PEERS, &[]);
    }
    let server = [("dq-server", "DQ_SERVER=10.0.0.1:9000 dq-server")];
    let wait = "dq-server status --wait 60";
    site.expect(wait, &server, &["the loss of 1 voter."]);

    sql(&site);
    statements(&site);
    help(&site);
    members(&mut site);
    site.stop(1);
    http(&mut site);
    repair(&site);
    recovery(&mut site);
    files(&site);
    site.check_all_are_used();
}

fn sql(site: &Site) {
    let schema = "CREATE TABLE customer (id INTEGER PRIMARY KEY, name TEXT);\nINSERT INTO customer (name) VALUES ('first');\n";
    fs::write(site.root.path().join("schema.sql"), schema).expect("written");
    let load = "dq-server sql --server 10.0.0.1:9000 --database app -f schema.sql";
    site.expect(load, &[], &[]);
    site.expect(CUSTOMERS, &[], &[r#""name":"first""#]);
    let shell = "dq-server sql --server 10.0.0.1:9000,10.0.0.2:9000 --database app";
    let typed = [(
        "dq-server sql",
        "echo 'SELECT id, name FROM customer;' | dq-server sql",
    )];
    site.expect(shell, &typed, &["1|first"]);
}

/// Finds a transaction that is left open, and ends it.
fn statements(site: &Site) {
    let list = "dq-server statements --server 10.0.0.1:9000";
    site.expect(list, &[], &["No client has a statement"]);
    let members = MemStore::new([site.here(1, "10.0.0.1:9000")]);
    let pool = Pool::connect(members, "app").expect("it leads");
    let mut open = pool.get().expect("a connection");
    open.execute("BEGIN IMMEDIATE", ()).expect("begun");
    let table = site.expect(list, &[], &["has a transaction open"]);
    let id = table.lines().nth(1).and_then(|line| line.split(' ').next());
    let id = format!(
        "{} --server 10.0.0.1:9000",
        id.expect("a line begins with an id")
    );
    site.expect("dq-server statements end ID", &[("ID", &id)], &[]);
    site.expect(list, &[], &["No client has a statement"]);
}

/// Loads a compressed CSV file, and a dump with a virtual table.
fn files(site: &Site) {
    site.aside(r"printf 'town,people\nBern,134000\n' | gzip >towns.gz", "");
    let import = "gunzip -c FILE | dq-server sql --database app -c '.import /dev/stdin TABLE'";
    let values = [
        ("FILE", "towns.gz"),
        ("TABLE", "town"),
        (" sql", " sql --server 10.0.0.1:9000"),
    ];
    site.expect(import, &values, &[]);
    let sql = "dq-server sql --server 10.0.0.1:9000 --database";
    site.aside(&format!("{sql} app 'SELECT town FROM town'"), "Bern");

    let schema =
        "CREATE VIRTUAL TABLE book USING fts5 (text); INSERT INTO book VALUES ('two words');";
    site.aside(
        &format!("sqlite3 :memory: \"{schema}\" .dump >books.sql"),
        "",
    );
    let import = "dq-server import --server 10.0.0.1:9000 --database books books.sql";
    site.expect(import, &[], &[]);
    site.aside(
        &format!("{sql} books \"SELECT * FROM book('words')\""),
        "two words",
    );
}

fn help(site: &Site) {
    let option = ["--peers"];
    site.expect("dq-server help COMMAND", &[("COMMAND", "run")], &option);
    site.expect("dq-server completions SHELL", &[("SHELL", "bash")], &option);
    site.expect("dq-server manual DIR", &[("DIR", "pages")], &[]);
    site.expect(
        "dq-server manual --options > docs/OPTIONS.md",
        &[("docs/", "")],
        &[],
    );
    site.aside("cat pages/dq-server-run.1", "peers");
}

/// Replaces a dead node at its own address, and then at a new one. Adds and removes another.
fn members(site: &mut Site) {
    site.lose(3);
    site.start(3, PEERS, &[]);
    site.expect(STATUS, &[], &["the loss of 1 voter."]);

    let old = site.id(3);
    site.lose(3);
    let join = "dq-server run --address 10.0.0.4:9000 --dir /var/lib/dq --join 10.0.0.1:9000,10.0.0.2:9000";
    site.start(4, join, &[]);
    let replace = "dq-server member replace OLD-ID NEW-ID --server 10.0.0.1:9000";
    site.expect(replace, &[("OLD-ID", &old), ("NEW-ID", &site.id(4))], &[]);
    site.expect(STATUS, &[], &["the loss of 1 voter."]);

    site.start(
        5,
        &(join.replace("10.0.0.4", "10.0.0.5") + " --standby-only"),
        &[],
    );
    site.expect(STATUS, &[], &["capped at standby"]);

    site.start(3, PEERS, &[]);
    let again = site.id(3);
    assert_ne!(again, old, "an empty directory gets a new id");
    let remove = "dq-server member remove ID --server 10.0.0.1:9000";
    site.expect(remove, &[("ID", &again)], &[]);
    site.stop(3);
    site.expect(remove, &[("ID", &site.id(5))], &[]);
    site.stop(5);
}

fn http(site: &mut Site) {
    let run = "dq-server run --address 127.0.0.1:9000 --dir /var/lib/dq --http 127.0.0.1:4001";
    site.start(1, run, &[]);
    site.expect(STATUS, &[], &["the loss of 1 voter."]);
    let execute = r#"curl -H 'Content-Type: application/json' 'http://127.0.0.1:4001/db/execute' -d '["CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ["INSERT INTO note (text) VALUES (?)", "from curl"]]'"#;
    site.expect(execute, &[], &[r#""last_insert_id":1"#]);
    let query = "curl -G 'http://127.0.0.1:4001/db/query' --data-urlencode 'q=SELECT * FROM note'";
    site.expect(query, &[], &[r#"[[1,"from curl"]]"#]);

    // The request of the page in JavaScript. Its stream has no end but curl's limit.
    let path = program(HTTP, "js").split('"').nth(1).expect("it has a URL");
    let watch = format!("curl -Nm 1 'http://127.0.0.1:4001{path}'");
    site.aside(&format!("{watch} | grep ^data:"), r#""values":[[1,"from"#);
}

/// Exports a database, and reads the file.
fn repair(site: &Site) {
    let export = "dq-server export --server 10.0.0.1:9000 --database NAME --out FILE";
    site.expect(export, &[("NAME", "app"), ("FILE", "exported.db")], &[]);
    let extract = "sqlite3 FILE .dump";
    site.expect(extract, &[("FILE", "exported.db")], &["'first'"]);
}

/// Makes a cluster of one node out of a directory.
fn recovery(site: &mut Site) {
    let id = site.id(1);
    for machine in [1, 2, 4] {
        site.stop(machine);
    }
    let report = [&*format!("the directory of node {id}"), "last entry: term "];
    site.expect("dq-server check DIR", &[("DIR", "/var/lib/dq")], &report);
    let recover = "dq-server recover /var/lib/dq --member 3904417720=10.0.0.3:9000";
    let member = [("3904417720=10.0.0.3", &*format!("{id}=10.0.0.1"))];
    site.expect(&format!("{recover} --dry-run"), &member, &[]);
    site.expect(recover, &member, &[]);
    let run = "dq-server run --address 127.0.0.1:9000 --dir /var/lib/dq --http 127.0.0.1:4001";
    site.start(1, run, &[]);
    site.expect(CUSTOMERS, &[], &["first"]);

    // A member that was left out is refused, until the recovery is undone.
    let dir = site.here(2, "/var/lib/dq");
    let start = format!("! timeout 20 dq-server run --address 10.0.0.2:9000 --dir {dir} 2>&1");
    site.aside(&start, "dq-ended");
    site.stop(1);
    site.expect("rm /var/lib/dq/dq-ended", &[("/var/lib/dq", &dir)], &[]);
    site.start(2, PEERS, &[]);
    site.aside("dq-server health --address 10.0.0.2:9000", "the node is up");
    site.stop(2);
    site.start(1, run, &[]);
}
