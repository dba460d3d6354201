//! Schemas that need an application's own collations, functions or virtual tables, and `dq-server run --extension`.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::directory::names;
use dq_blackbox::http::{begin, get, post, start_with};
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Options, Server, skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, pool, single, wait_for};
use dq_blackbox::{assert_contains, needs, or_return};

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Runs the application that owns the schema, and returns what it prints.
fn application(command: &str, file: &Path, pragmas: &str) -> String {
    let mut python = Command::new("python3");
    python.arg(source("python/own_schema.py")).arg(command);
    python.arg(file).arg(pragmas).succeeds()
}

fn command(server: &Server, arguments: &str, path: &Path) -> Command {
    let mut command = dq_server(arguments.split(' '));
    command.args(["--server", server.address()]).arg(path);
    command
}

/// Returns a file's pages without the header, whose counters and journal mode may change.
fn pages(file: &Path) -> Vec<u8> {
    fs::read(file).expect("it is there").split_off(100)
}

/// Whether a file has these pages. A copy has zeros in the parts that SQLite does not use.
fn is_copy_of(file: &Path, original: &[u8]) -> bool {
    let copy = pages(file);
    let is_kept = |(copied, byte): (&u8, &u8)| copied == byte || *copied == 0;
    copy.len() == original.len() && copy.iter().zip(original).all(is_kept)
}

/// Deletes a database that SQL cannot recreate, which the backup check would try when the server is dropped.
fn delete(server: &Server, database: &str) {
    pool([server], database).run("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
}

#[test]
fn own_schema_is_replicated_backed_up_and_restored_exactly() {
    needs!("python3");
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    application("make", &path("app"), "");
    let expected = pages(&path("app"));
    let scheduled = path("scheduled");
    fs::create_dir(&scheduled).expect("created");
    let options = Options::default().with(&["--snapshot-threshold=16", "--snapshot-trailing=16"]);
    let to = format!("--backup-to={}", scheduled.display());
    let (mut first, http) =
        start_with(
            options
                .clone()
                .with(&[&to, "--backup-every=1s", "--backup-changes-every=off"]),
        );
    let import = command(&first, "import --database app", &path("app")).succeeds();
    assert_eq!(import, "app: 9 tables, 6507 rows\n");

    command(&first, "backup", &path("manual")).succeeds_with("only the structure");
    assert!(is_copy_of(&path("manual/app"), &expected));
    let download = |parameters: &str| {
        // With HTTP/1.0, the content is not in chunks.
        let request = format!("GET /db/backup?{parameters} HTTP/1.0\r\nHost: {http}\r\n\r\n");
        let mut response = Vec::new();
        let read = begin(&http, &request).read_to_end(&mut response);
        read.expect("a response");
        response
    };
    assert!(download("db=app").ends_with(&expected));
    let dump = download("db=app&fmt=sql&tables=checked,collated");
    let row = "INTO \"checked\" VALUES('row 1000')";
    assert_contains!(String::from_utf8_lossy(&dump), row, "COMMIT;");

    // What needs nothing of the application stays usable.
    let app = pool([&first], "app");
    app.run("DELETE FROM plain; CREATE TABLE later (a); INSERT INTO later VALUES (1)");
    assert_eq!(app.number("SELECT count(a) FROM checked"), 1000);
    let error = app.execute("INSERT INTO collated VALUES ('x', 1)", ());
    assert_contains!(error.unwrap_err(), "no such collation sequence: backwards");
    let error = app.execute("INSERT INTO checked VALUES ('x')", ());
    assert_contains!(error.unwrap_err(), "mirror");
    command(&first, "restore --replace", &path("manual")).succeeds();

    // The second backup from now begins after the restore.
    let made = |server: &Server| server.log().matches(", written in ").count();
    let before = made(&first);
    wait_for(TIMEOUT, "a backup", || made(&first) >= before + 2);
    assert!(
        !names(&scheduled)
            .iter()
            .any(|name| name.ends_with(".damaged"))
    );

    // Another node gets the database from a snapshot.
    let other = pool([&first], "other");
    other.run("CREATE TABLE t (a)");
    testutil::retry(TIMEOUT, || {
        other.run("INSERT INTO t VALUES (randomblob(100000))");
        testutil::check_log_is_cut(&first)
    });
    let mut second = testutil::start_as(2, &options);
    testutil::add_voters(&testutil::cluster([&first]), std::slice::from_ref(&second));
    other.run_until_done("DELETE FROM t");
    first.kill().expect("killed");
    second.kill().expect("killed");
    assert!(
        !second.log().contains("database \"app\""),
        "{}",
        second.log()
    );
    dq_server(["check"]).arg(second.data_dir()).succeeds();
    let mut export = dq_server(["export", "--database", "app", "--dir"]);
    export
        .arg(second.data_dir())
        .arg("--out")
        .arg(path("replica"));
    export.succeeds();
    assert!(pages(&path("replica")) == pages(&path("manual/app")));

    let target = single(&[]);
    command(&target, "restore --latest --database app", &scheduled).succeeds();
    command(&target, "backup --database app", &path("restored")).succeeds();
    assert!(pages(&path("restored")) == pages(&path("manual/app")));
    let read = |name| application("read", &path(name), "");
    assert_eq!(read("restored"), read("app"));
    delete(&target, "app");
    for server in [first, second] {
        fs::remove_dir_all(server.data_dir()).expect("removed");
        fs::create_dir(server.data_dir()).expect("created");
    }
}

#[test]
fn own_schema_is_imported_with_its_wal() {
    needs!("python3");
    let (dir, server) = (tempfile::tempdir().expect("a directory"), single(&[]));
    let (file, copy) = (dir.path().join("app"), dir.path().join("copy"));
    application("make", &file, "PRAGMA journal_mode = WAL");
    assert!(fs::metadata(dir.path().join("app-wal")).is_ok_and(|wal| wal.len() > 0));
    command(&server, "import --database app", &file).succeeds();
    command(&server, "backup --database app", &copy).succeeds();
    assert_eq!(
        application("read", &copy, ""),
        application("read", &file, "")
    );
    // The application has checkpointed its file by now.
    assert!(is_copy_of(&copy, &pages(&file)));
    command(&server, "restore --replace", &file).succeeds();
    delete(&server, "app");
}

#[test]
fn own_schema_is_never_rebuilt_without_its_collation() {
    needs!("python3");
    let (dir, server) = (tempfile::tempdir().expect("a directory"), single(&[]));
    let file = dir.path().join("app");
    application("make", &file, "PRAGMA page_size = 1024");
    command(&server, "restore", &file).fails_with("PRAGMA page_size=4096; VACUUM");
    command(&server, "restore --in-parts", &file).fails_with("because of --in-parts");
    let objects = pool([&server], "app").number("SELECT count(*) FROM sqlite_schema");
    assert_eq!(objects, 0);
}

#[test]
fn corruption_is_found_in_every_tree_of_an_own_schema() {
    needs!("python3");
    let (dir, server) = (tempfile::tempdir().expect("a directory"), single(&[]));
    let file = dir.path().join("app");
    application("make", &file, "");
    let db = rusqlite::Connection::open(&file).expect("it opens");
    let roots = db.prepare("SELECT rootpage FROM sqlite_schema WHERE rootpage > 0");
    let mut roots = roots.expect("prepared");
    let roots = roots.query_map([], |row| row.get::<_, u32>(0));
    let roots: Vec<u32> = roots.expect("read").map(Result::unwrap).collect();
    assert!(roots.len() > 10, "{roots:?}");
    let intact = fs::read(&file).expect("it is there");
    for root in roots {
        // The count of fragmented bytes, which only an integrity check looks at.
        let mut bytes = intact.clone();
        bytes[(root as usize - 1) * 4096 + 7] ^= 1;
        fs::write(&file, bytes).expect("written");
        command(&server, "restore --replace", &file).fails_with("it is corrupt");
    }
}

#[test]
fn indexes_on_redefined_builtins_are_restored_as_they_are() {
    needs!("python3");
    let (dir, server) = (tempfile::tempdir().expect("a directory"), single(&[]));
    let script = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
for name in ('lower', sys.argv[2]):
    db.create_function(name, 1, str.lower, deterministic=True)
db.create_collation('NOCASE', lambda a, b: (a.upper() > b.upper()) - (a.upper() < b.upper()))
db.executescript(sys.argv[3])
print(*db.execute('PRAGMA integrity_check').fetchone(), *db.execute('SELECT count(*) FROM t').fetchone())";
    for function in ["lower", "total"] {
        let python = |path: &Path, sql: &str| {
            let mut python = Command::new("python3");
            python.args(["-c", script]).arg(path).args([function, sql]);
            assert_eq!(python.succeeds(), "ok 4\n");
        };
        let (file, all) = (
            dir.path().join(function),
            dir.path().join(format!("all-{function}")),
        );
        let schema = format!(
            "CREATE TABLE t (a); CREATE UNIQUE INDEX i ON t ({function}(a)); CREATE INDEX j ON t (a COLLATE NOCASE);
             CREATE INDEX k ON t (a) WHERE lower(a) = 'émile'; CREATE TABLE u (a COLLATE NOCASE PRIMARY KEY) WITHOUT ROWID;
             INSERT INTO t VALUES ('Émile'), ('Öl'), ('àla'), ('ñu'); INSERT INTO u SELECT a FROM t;
             CREATE TABLE ascii (a COLLATE NOCASE UNIQUE); INSERT INTO ascii VALUES ('a_b'), ('ab'), ('ac');
             CREATE TABLE v (a, [Low a] AS (lower(a))); CREATE INDEX l ON v (a) WHERE `low A` = 'émile';
             INSERT INTO v SELECT a FROM t"
        );
        python(&file, &schema);
        if function == "lower" {
            command(&server, "restore", &file).fails_with("--trust-indexes");
            command(&server, "restore --trust-indexes", &file).succeeds_with("REINDEX");
            command(&server, "restore --replace --trust-indexes", &file).succeeds_with("REINDEX");
            python(&file, "PRAGMA page_size = 1024; VACUUM");
            command(&server, "restore --replace --trust-indexes", &file)
                .fails_with("PRAGMA page_size=4096");
        } else {
            command(&server, "restore --trust-indexes", &file).succeeds();
        }
        command(&server, "backup", &all).succeeds();
        python(&all.join(function), "");
        delete(&server, function);
    }
}

/// Builds a C file as a library, with one of its functions renamed.
fn build(file: &Path, library: &Path, from: &str, to: &str) -> Option<String> {
    if !Path::new("/usr/include/sqlite3ext.h").exists() {
        skip("there is no sqlite3ext.h");
        return None;
    }
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", &format!("-D{from}={to}"), "-o"]);
    cc.arg(library).arg(file).succeeds();
    Some(library.display().to_string())
}

#[test]
fn bad_extension_stops_the_start() {
    needs!("cc");
    let dir = tempfile::tempdir().expect("a directory");
    let build = |name, from, to| build(&source("c/extension.c"), &dir.path().join(name), from, to);
    let good = or_return!(build("good.so", "twice_init", "sqlite3_extension_init"));
    or_return!(build("libbroken.so", "broken_init", "sqlite3_broken_init"));
    or_return!(build("other.so", "broken_init", "unrelated"));
    fs::write(dir.path().join("text"), "not a library").expect("written");
    // The port stays taken, so a node that accepted its extensions would fail with another message.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    for (file, why) in [
        ("missing", "No such file"),
        ("text", "give the path of a shared library"),
        ("other.so", "sqlite3_extension_init or sqlite3_other_init"),
        ("libbroken.so", "broken on purpose"),
    ] {
        let mut run = dq_server(["run", "--address", &address, "--dir", "data"]);
        run.args(["--extension", &good, "--extension", file]);
        let (status, text) = run.current_dir(dir.path()).ends();
        assert_eq!(status, Some(1), "{text}");
        assert_contains!(text, &format!("--extension {file}: "), why);
        assert!(!dir.path().join("data").exists());
    }

    let server = single(&["--extension", &good]);
    let app = pool([&server], "app");
    assert_eq!(app.number("SELECT twice(21)"), 42);
    let loaded = app.query_one::<Option<i64>>("SELECT load_extension(?)", [good.as_str()]);
    assert_contains!(loaded.unwrap_err(), "not authorized");
}

#[test]
fn overloaded_built_in_is_not_taken_for_corruption() {
    needs!("cc");
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let code = fs::read_to_string(source("c/extension.c")).expect("it is there");
    let overload = r#""lower", 2, SQLITE_UTF8 | SQLITE_DETERMINISTIC"#;
    let code = code.replace(r#""twice", 1, SQLITE_UTF8"#, overload);
    fs::write(path("own.c"), code).expect("written");
    let library = build(
        &path("own.c"),
        &path("own.so"),
        "twice_init",
        "sqlite3_own_init",
    );
    let server = single(&["--extension", &or_return!(library)]);
    let app = pool([&server], "app");
    app.run("CREATE TABLE t (a); CREATE INDEX i ON t (lower(a, 'tr')); INSERT INTO t VALUES (21)");
    command(&server, "backup", &path("all")).succeeds_with("only its structure was checked");
    app.run("DELETE FROM t");
    command(&server, "restore --replace", &path("all")).succeeds();
    assert_eq!(app.number("SELECT a FROM t WHERE lower(a, 'tr') = 42"), 21);
    app.check_integrity();
    app.run("DROP INDEX i");
}

#[test]
fn dump_is_indexed_with_the_functions_of_the_node() {
    needs!("cc", "sqlite3");
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let code = fs::read_to_string(source("c/extension.c")).expect("it is there");
    let redefined = r#""lower", 1, SQLITE_UTF8 | SQLITE_DETERMINISTIC"#;
    fs::write(
        path("own.c"),
        code.replace(r#""twice", 1, SQLITE_UTF8"#, redefined),
    )
    .expect("written");
    let library = build(
        &path("own.c"),
        &path("own.so"),
        "twice_init",
        "sqlite3_own_init",
    );
    let (server, http) = start_with(Options::quick(1).with(&["--extension", &or_return!(library)]));
    let dump = |sql: &str| {
        sqlite3(&path("source"), sql);
        sqlite3(&path("source"), ".dump")
    };
    let plain = dump(
        "CREATE TABLE t (a); CREATE UNIQUE INDEX i ON t (lower(a)); INSERT INTO t VALUES (21)",
    );
    let full_text = dump("CREATE VIRTUAL TABLE f USING fts5 (a)");
    let unknown_module = full_text.replace("fts5", "absent");
    // The node's function gives both the same key.
    let conflict = dump("INSERT INTO t VALUES ('a'), ('b')");
    for dump in [&plain, &full_text, &unknown_module, &conflict] {
        fs::write(path("app"), dump).expect("written");
        for way in [
            "sql --database app",
            "import --database app",
            "restore --replace",
            "http",
        ] {
            let app = pool([&server], "app");
            let replaces = way.starts_with("restore");
            if replaces {
                app.run("CREATE TABLE old (a)");
            }
            let mut command = dq_server(way.split(' '));
            command
                .args(["--server", server.address()])
                .args(way.starts_with("sql").then_some("-f"));
            let said = match way {
                "http" => post(&http, "/db/load?db=app", dump).body,
                _ => command.arg(path("app")).outcome().1,
            };
            if way.starts_with("sql") && *dump != plain {
                // The other dumps have a virtual table.
                assert_contains!(said, "dq-server import");
                assert_eq!(app.number("SELECT count(*) FROM sqlite_schema"), 0);
            } else if *dump == conflict {
                assert_contains!(said, "UNIQUE", "nothing was loaded");
                assert_eq!(
                    app.number("SELECT count(*) FROM sqlite_schema"),
                    i64::from(replaces)
                );
            } else {
                let found = app.query_one::<i64>("SELECT a FROM t WHERE lower(a) = 42", ());
                assert_eq!(found.ok(), Some(21), "{way}: {said}\n{dump}");
                app.check_integrity();
            }
            delete(&server, "app");
        }
    }
    // Unlike an index, a stored value cannot be corrected afterwards.
    fs::write(path("app"), "CREATE TABLE t AS SELECT lower(21) + 0 a;").expect("written");
    let mut import = dq_server(["import", "--database=app", "--server", server.address()]);
    import.arg(path("app")).succeeds();
    assert_eq!(pool([&server], "app").number("SELECT a FROM t"), 42);
}

/// Returns the path of sqlite-vec's library as its Python package gives it, which is without the suffix.
fn sqlite_vec() -> Option<String> {
    let mut python = testutil::python("sqlite-vec")?;
    python.args(["-c", "import sqlite_vec; print(sqlite_vec.loadable_path())"]);
    let (is_installed, text) = python.outcome();
    if !is_installed {
        skip("DQ_PYTHON has no sqlite-vec");
    }
    is_installed.then(|| text.trim().to_owned())
}

#[test]
fn sqlite_vec_serves_wire_and_http_clients() {
    const NEAREST: &str = "SELECT rowid FROM items WHERE embedding MATCH '[1,1]' AND k = 1";

    let library = or_return!(sqlite_vec());
    let start = |id| start_with(Options::default().id(id).with(&["--extension", &library]));
    let (servers, http): (Vec<Server>, Vec<String>) = (1..=2).map(start).unzip();
    testutil::add_voters(&testutil::cluster(&servers[..1]), &servers[1..]);
    let app = pool(&servers, "app");
    app.run(
        "CREATE TABLE plain (a); CREATE VIRTUAL TABLE items USING vec0 (embedding float[2]);
         INSERT INTO items (rowid, embedding) VALUES (1, '[9,9]'), (2, '[5,5]')",
    );
    assert_eq!(app.number(NEAREST), 2);

    // The follower runs these on its own replica.
    let query = NEAREST.replace('=', "%3D").replace(' ', "+");
    let host = &http[1];
    let request = format!("GET /db/watch?db=app&q={query} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    let lines = BufReader::new(begin(host, &request)).lines();
    let lines = lines.map(|line| line.expect("the stream continues"));
    let mut events = lines.filter(|line| line.starts_with("data: "));
    assert_contains!(events.next().expect("an event"), "[[2]]");
    let insert = r#"["INSERT INTO items (rowid, embedding) VALUES (3, vec_f32('[2,2]'))"]"#;
    let inserted = post(host, "/db/execute?db=app", insert);
    assert!(!inserted.body.contains("error"), "{inserted:?}");
    assert_contains!(events.next().expect("an event"), "[[3]]");
    // This changes a blob in place.
    app.run("UPDATE items SET embedding = '[1,1]' WHERE rowid = 1");
    assert_contains!(events.next().expect("an event"), "[[1]]");
    for level in ["none", "weak", "linearizable"] {
        let response = get(host, &format!("/db/query?db=app&level={level}&q={query}"));
        assert_contains!(response.body, "[[1]]");
    }
    app.run("BEGIN; DELETE FROM items WHERE rowid = 1; ROLLBACK");
    assert_eq!(app.number(NEAREST), 1);

    // There and back through a node without the extension.
    let dir = tempfile::tempdir().expect("a directory");
    let (there, back) = (dir.path().join("there"), dir.path().join("back"));
    command(&servers[0], "backup", &there).succeeds();
    let without = single(&[]);
    command(&without, "restore", &there).succeeds();
    let copy = pool([&without], "app");
    let nearest = copy.query_one::<i64>(NEAREST, ());
    assert_contains!(nearest.unwrap_err(), "no such module: vec0");
    copy.run("INSERT INTO plain VALUES (7)");
    command(&without, "backup", &back).succeeds();
    app.run("DELETE FROM items");
    command(&servers[0], "restore --replace", &back).succeeds();
    assert_eq!(app.number(NEAREST), 1);
    assert_eq!(app.number("SELECT a FROM plain"), 7);
    delete(&without, "app");
    app.run("DROP TABLE items");
}
