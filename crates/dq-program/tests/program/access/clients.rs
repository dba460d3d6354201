//! Published clients and dq's own commands work unchanged with restricted certificates.

use std::fs;
use std::path::Path;

use dq_blackbox::or_return;
use dq_blackbox::servers::find_in_path_or_skip;

use super::*;

#[test]
#[ignore = "needs the dqlite shell"]
fn go_dqlite_shell_works_with_restricted_certificates() {
    let program = or_return!(find_in_path_or_skip("dqlite"));
    let ca = Ca::new();
    let server = ca.single(&[]);
    let shell = |name: &str, sql: &str| {
        let (files, chain) = (ca.files(name), ca.path("chain.crt"));
        let pem = [&files.cert, &files.ca].map(|path| fs::read(path).expect("it is there"));
        fs::write(&chain, pem.concat()).expect("written");
        let mut shell = Command::new(&program);
        shell.arg("--cert").arg(chain).arg("--key").arg(files.key);
        shell.args(["-s", server.address(), "sales", sql]);
        shell
    };
    shell("writer", "UPDATE t SET a = 42").succeeds();
    shell("reader", "SELECT a FROM t").succeeds_with("42");
    shell("reader", ".cluster").succeeds_with(server.address());
    shell("reader", "DELETE FROM t").fails_with(NO_WRITE);
    shell("outsider", "SELECT a FROM t").fails_with(NO_READ);
    shell("writer", &format!(".remove {}", server.address())).fails_with(NO_ADMIN);
}

#[test]
#[ignore = "needs Python"]
fn python_clients_work_with_restricted_certificates() {
    let mut python = or_return!(testutil::python("dqlite-client"));
    let ca = Ca::new();
    let server = ca.single(&[]);
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat-tests/python/rights.py"));
    python
        .arg(server.address())
        .current_dir(ca.0.path())
        .succeeds_with("rights: ok");
}

#[test]
fn commands_work_within_the_rights() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let command = |name, subcommand| ca.command(name, &server, subcommand);
    let status = command("reader", "status").succeeds();
    assert!(!status.contains("access rights"), "{status}");
    command("reader", "sql")
        .args(["--database=sales", "SELECT a + 41 FROM t"])
        .succeeds_with("42");
    command("reader", "sql")
        .args(["--database=sales", "DELETE FROM t"])
        .fails_with(NO_WRITE);
    command("writer", "sql")
        .args(["--database=sales", "INSERT INTO t VALUES (2)"])
        .succeeds();
}

#[test]
fn writer_loads_a_dump_with_the_shell() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let dump = "DROP TABLE t; PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE c (a REFERENCES p); INSERT INTO \"c\" VALUES(7); \
                CREATE TABLE p (a PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT; SELECT a FROM c";
    let mut shell = ca.command("writer", &server, "sql");
    assert_eq!(shell.args(["--database=sales", dump]).succeeds(), "7\n");

    // A writer may not send the pages of the file that this builds.
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "CREATE TABLE t AS SELECT 8;").expect("written");
    let mut restore = ca.command("writer", &server, "restore");
    restore
        .args(["--replace", "--database=sales"])
        .arg(file.path())
        .succeeds_with(", 1 row\n");
}
