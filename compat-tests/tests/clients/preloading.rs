//! A preloaded program's data is replicated, or the program fails.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use dq_blackbox::program::{Run, sqlite3};
use dq_blackbox::servers::{Server, sqlite_extension};
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{assert_contains, needs};
use tempfile::TempDir;

/// A node whose database `db` has one row, and a machine that has never used it.
struct Testbed {
    server: Server,
    directory: TempDir,
}

impl Testbed {
    fn new() -> Testbed {
        let server = testutil::single(&[]);
        testutil::pool([&server], "db").run("CREATE TABLE t AS SELECT 1 AS n");
        let directory = TempDir::new().expect("a directory");
        Testbed { server, directory }
    }

    fn preloaded(&self, words: &[&str]) -> Command {
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .current_dir(&self.directory)
            .env("DQ_SERVER", self.server.address())
            .env("DQ_SQLITE_DIR", self.directory.path())
            .env("LD_PRELOAD", sqlite_extension());
        command
    }

    fn compile(&self, source: &str, options: &[&str]) {
        fs::write(self.directory.path().join("source.c"), source).expect("written");
        let mut cc = Command::new("cc");
        cc.arg("source.c").args(options);
        cc.current_dir(&self.directory).succeeds();
    }

    fn sum(&self) -> i64 {
        testutil::pool([&self.server], "db").number("SELECT sum(n) FROM t")
    }
}

#[test]
fn stubs_exist_before_the_program_starts() {
    let bed = Testbed::new();
    for name in ["blog-db", "blog-../outside"] {
        testutil::pool([&bed.server], name).run("CREATE TABLE t (n)");
    }
    let mut ls = bed.preloaded(&["ls"]);
    assert_eq!(ls.env("DQ_SQLITE_PREFIX", "blog-").succeeds(), "db\n");
    assert_eq!(bed.preloaded(&["ls"]).ends().1, "blog-db\ndb\n");
}

#[test]
fn program_that_saw_no_stub_cannot_erase_the_database() {
    needs!("sqlite3");
    let mut bed = Testbed::new();
    bed.server.kill().expect("killed");
    let mut shell = bed.preloaded(&["sqlite3"]);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = shell.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut input = shell.stdin.take().expect("piped");
    writeln!(input, "SELECT 'started';").expect("written");
    let output = BufReader::new(shell.stdout.as_mut().expect("piped"));
    assert!(output.lines().next().is_some());
    testutil::lead_again(&mut bed.server);
    writeln!(input, ".open db\nDROP TABLE t;\n.open db\nDROP TABLE t;").expect("written");
    drop(input);
    let errors = shell.wait_with_output().expect("it ends").stderr;
    assert_contains!(String::from_utf8_lossy(&errors), "restart the program");
    assert_eq!(bed.sum(), 1);
}

#[test]
fn refusals_are_explained_on_standard_error() {
    needs!("sqlite3");
    let bed = Testbed::new();
    let read = |name| bed.preloaded(&["sqlite3", name, "SELECT n FROM t"]);
    read("db").succeeds();
    read("db").env("DQ_SERVER", "").fails_with("set DQ_SERVER");
    let path = |name| bed.directory.path().join(name);
    fs::copy(path("db"), path("copy")).expect("copied");
    read("copy").fails_with("the stub of database \"db\"");
    bed.preloaded(&["sqlite3", "new", "CREATE TABLE t (n)"])
        .succeeds();
    fs::rename(path("new"), path("db")).expect("renamed");
    read("db").fails_with("the stub of database \"new\"");
    sqlite3(&bed.directory.path().join("old"), "CREATE TABLE t (n)");
    read("old").fails_with("old is an ordinary SQLite file");
}

#[test]
fn sqlite_that_bypasses_the_library_cannot_write() {
    needs!("sqlite3");
    let (bed, outside) = (Testbed::new(), TempDir::new().expect("a directory"));
    let write = |name: &str| bed.preloaded(&["sqlite3", name, "CREATE TABLE u (n)"]);
    write("file:db?vfs=unix").fails_with("not a database");
    let path = |name| bed.directory.path().join(name);
    fs::create_dir(path("sub")).expect("created");
    sqlite3(&path("sub/logged"), "PRAGMA journal_mode = WAL");
    for name in ["file:new?vfs=unix", "sub/new", "sub/logged"] {
        write(name).fails_with("would not be replicated");
    }
    for name in ["new", "sub/new", "sub/logged"] {
        assert_eq!(sqlite3(&path(name), ".tables"), "", "{name}");
    }
    let read = [
        "sqlite3",
        "sub/logged",
        "SELECT count(*) FROM sqlite_schema",
    ];
    assert_eq!(bed.preloaded(&read).succeeds(), "0\n");
    write(&format!("{}/new", outside.path().display())).succeeds();
}

#[test]
fn stub_cannot_be_backed_up_deleted_or_replaced() {
    needs!("python3", "tar");
    let bed = Testbed::new();
    let sh = |script: &str| bed.preloaded(&["sh", "-ec", script]);
    sh("mkdir sub; echo text >note; ln -s ../db sub/link; test -s db; : >>db").succeeds();
    for copy in [
        "cp db copy",
        "cp sub/link copy",
        "ln db copy",
        "sha256sum db",
        "tar cf sub/all.tar .",
        "python3 -m tarfile -c sub/all.tar .",
    ] {
        sh(copy).fails_with("db, which holds no data");
    }
    for change in ["rm db", "mv db copy", "mv note db", "echo >db"] {
        sh(change).fails_with("db is a replicated database");
    }
    // Nothing else is affected, not even an old backup of the stub.
    let path = |name| bed.directory.path().join(name);
    fs::copy(path("db"), path("sub/db")).expect("copied");
    let others = "cat sub/db note >/dev/null; : <>note-journal; rm -r sub note*; ls";
    assert_eq!(sh(others).succeeds(), "db\n");
}

#[test]
fn php_is_replicated() {
    needs!("php");
    let bed = Testbed::new();
    let script = "$all = [new PDO('sqlite:db'), new PDO('sqlite:db'), new SQLite3('db')];
        foreach ($all as $db) $db->exec('UPDATE t SET n = n + 1');";
    bed.preloaded(&["php", "-r", script]).succeeds();
    assert_eq!(bed.sum(), 4);
}

#[test]
fn dlopen_still_searches_the_runpath_of_its_caller() {
    needs!("cc");
    let bed = Testbed::new();
    bed.compile("int plugin;", &["-shared", "-o", "plugin.so"]);
    let source = "#include <dlfcn.h>\nint main(void) { return !dlopen(\"plugin.so\", RTLD_NOW); }";
    bed.compile(source, &["-Wl,--enable-new-dtags,-rpath,$ORIGIN", "-ldl"]);
    bed.preloaded(&["./a.out"]).succeeds();
}

#[test]
fn first_open_leaves_the_message_of_dlerror() {
    needs!("cc");
    let bed = Testbed::new();
    let source = r#"#include <dlfcn.h>
        #include <stdio.h>
        int main(void) {
            dlopen("/missing.so", RTLD_NOW);
            fopen("source.c", "r");
            return !dlerror();
        }"#;
    bed.compile(source, &["-ldl"]);
    bed.preloaded(&["./a.out"]).succeeds();
}

#[test]
fn uri_works_where_uris_are_off() {
    needs!("cc");
    let bed = Testbed::new();
    let source = r#"#include <sqlite3.h>
        int main(int count, char **words) {
            sqlite3 *db;
            return sqlite3_config(SQLITE_CONFIG_URI, 0) || sqlite3_open(":memory:", &db)
                || sqlite3_enable_load_extension(db, 1) || sqlite3_load_extension(db, words[2], 0, 0)
                || sqlite3_open(words[1], &db) || sqlite3_exec(db, "UPDATE t SET n = n + 1", 0, 0, 0);
        }"#;
    bed.compile(source, &["-lsqlite3"]);
    let open = |uri| {
        let mut command = bed.preloaded(&["./a.out", uri]);
        command.arg(sqlite_extension()).env_remove("LD_PRELOAD");
        command
    };
    open("file:db?vfs=dq").succeeds();
    open("file:db?vfs=dq")
        .env_remove("DQ_SQLITE_DIR")
        .succeeds();
    open("file:db?mode=ro&vfs=dq").fails_with("URIs are off");
    assert_eq!(bed.sum(), 3);
    assert_eq!(bed.preloaded(&["ls"]).succeeds(), "a.out\ndb\nsource.c\n");
}
