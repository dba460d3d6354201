//! `libdq_sqlite.so` in the `sqlite3` shell, in Python and in the bundled SQLite, against real nodes.

mod cache;
mod drivers;
mod guest;
mod outages;
mod restarts;
mod returning;
mod spill;

use std::collections::HashSet;
use std::ffi::CString;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use dq_blackbox::program::{Run, sqlite3};
use dq_blackbox::servers::{Kind, Options, Server, find_in_path, skip, sqlite_extension};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, leader_of, wait_for};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::{assert_contains, needs, or_return};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// Nodes, and a directory whose files are their databases.
struct Testbed {
    servers: Vec<Server>,
    library: PathBuf,
    python: PathBuf,
    directory: TempDir,
}

impl Testbed {
    fn with(start: impl FnOnce() -> Vec<Server>) -> Option<Testbed> {
        // The system's interpreter links SQLite dynamically, which others may not.
        let python = find_in_path("/usr/bin/python3").or_else(|| find_in_path("python3"));
        let has_error_codes = |python: &PathBuf| {
            Command::new(python)
                .args(["-c", "import sqlite3; sqlite3.SQLITE_BUSY"])
                .outcome()
                .0
        };
        let Some(python) = python
            .filter(has_error_codes)
            .filter(|_| find_in_path("sqlite3").is_some())
        else {
            skip("the tests of libdq_sqlite.so need Python 3.11 and the sqlite3 shell");
            return None;
        };
        let library = sqlite_extension();
        Some(Testbed {
            servers: start(),
            library,
            python,
            directory: TempDir::new().expect("a directory"),
        })
    }

    fn single(arguments: &[&str]) -> Option<Testbed> {
        Testbed::with(|| vec![testutil::single(arguments)])
    }

    fn three() -> Option<Testbed> {
        Testbed::with(|| testutil::voters(&[Kind::Dq; 3], &Options::default()))
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("db")
    }

    /// A command for which `node` is the first of the nodes.
    fn command(&self, program: impl AsRef<Path>, node: usize) -> Command {
        let mut addresses: Vec<_> = self.servers.iter().map(Server::address).collect();
        addresses.rotate_left(node);
        let mut command = Command::new(program.as_ref());
        command
            .env("DQ_SERVER", addresses.join(", "))
            .current_dir(self.directory.path());
        for name in ["DQ_TLS_CERT", "DQ_TLS_KEY", "DQ_TLS_CA", "DQ_SQLITE_DIR"] {
            command.env_remove(name);
        }
        command
    }

    fn preloaded(&self, program: impl AsRef<Path>, node: usize) -> Command {
        let mut command = self.command(program, node);
        command
            .env("LD_PRELOAD", &self.library)
            .env("DQ_SQLITE_DIR", self.directory.path());
        command
    }

    /// The shell, which loads the extension and opens the database by its URI.
    fn shell(&self, node: usize, sql: &str) -> Command {
        let mut command = self.command("sqlite3", node);
        let load = format!(".load {}", self.library.display());
        command.args([
            ":memory:",
            &load,
            ".open file:db?vfs=dq",
            ".timeout 60000",
            sql,
        ]);
        command
    }

    /// An unmodified Python that runs a scenario of `extension.py` on the database's path.
    fn python(&self, node: usize, scenario: &str) -> Command {
        self.python_on(node, scenario, &self.path())
    }

    fn python_on(&self, node: usize, scenario: &str, database: &Path) -> Command {
        let mut command = self.preloaded(&self.python, node);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/extension.py"));
        command.arg(scenario).arg(database);
        command
    }

    fn prompt(&self, node: usize) -> Program {
        Program::start(&mut self.python(node, "prompt"))
    }

    /// Creates the table `t`, with a row of `n = 1` on each of this many pages.
    fn fill(&self, pages: u32) {
        self.pool().run(&format!(
            "CREATE TABLE t AS WITH RECURSIVE c(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM c LIMIT {pages})
             SELECT 1 AS n, zeroblob(3000) FROM c"
        ));
    }

    fn pool(&self) -> dq_client::Pool {
        testutil::pool(&self.servers, "db")
    }
}

/// A child process that is driven through its standard streams.
struct Program {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Program {
    fn start(command: &mut Command) -> Program {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Program { child, output }
    }

    fn sql(&mut self, sql: &str) -> String {
        writeln!(self.child.stdin.as_mut().expect("piped"), "{sql}").expect("written");
        self.line().expect("a response")
    }

    fn line(&mut self) -> Option<String> {
        (&mut self.output)
            .lines()
            .next()
            .map(|line| line.expect("text"))
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).expect("signalled");
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn library_exports_only_its_interface() {
    needs!("nm");
    let library = sqlite_extension();
    let symbols = Command::new("nm")
        .args(["-D", "--defined-only", "-j"])
        .arg(library)
        .env("LC_ALL", "C")
        .succeeds();
    assert_eq!(
        symbols,
        include_str!("../../../crates/dq-sqlite-extension/api.txt")
    );
}

#[test]
fn shell_shares_a_database_with_wire_clients() {
    let bed = or_return!(Testbed::three());
    let migration = "BEGIN; CREATE TABLE t (n); INSERT INTO t VALUES (1); ALTER TABLE t ADD m DEFAULT 7; COMMIT;
        BEGIN; DELETE FROM t; ROLLBACK; SELECT * FROM t";
    assert_eq!(bed.shell(1, migration).succeeds(), "1|7\n");
    bed.pool().run("UPDATE t SET n = n + 1");
    std::thread::scope(|scope| {
        for node in 0..3 {
            let mut shell = bed.shell(node, &"UPDATE t SET n = n + 1;".repeat(10));
            scope.spawn(move || shell.succeeds());
        }
    });
    assert_eq!(bed.pool().number("SELECT n FROM t"), 32);
    assert!(!bed.path().exists());

    // Preloaded, with an ordinary file outside the directory.
    let outside = TempDir::new().expect("a directory");
    let copy = outside.path().join("copy");
    let sql = format!("VACUUM INTO '{}'; SELECT n FROM t", copy.display());
    assert_eq!(
        bed.preloaded("sqlite3", 2).args(["db", &sql]).succeeds(),
        "32\n"
    );
    assert_eq!(sqlite3(&copy, "SELECT n FROM t").trim(), "32");
    Command::new("sqlite3")
        .arg(bed.path())
        .arg("SELECT n FROM t")
        .fails_with("not a database");
}

#[test]
fn python_runs_migrations_with_any_cache_size() {
    let bed = or_return!(Testbed::three());
    let pool = bed.pool();
    let mut reader = bed.prompt(2);
    for cache_mib in ["16", "1", "0"] {
        bed.python(1, "migrations")
            .env("DQ_SQLITE_CACHE_MIB", cache_mib)
            .succeeds();
        let sql = "SELECT sum(rank) FROM notes";
        assert_eq!(pool.number(sql), 2000 * 2001 + 20);
        assert_eq!(
            reader.sql(&format!(
                "{sql}; PRAGMA user_version; PRAGMA integrity_check"
            )),
            "4002020 2 ok"
        );
        pool.check_integrity();
        pool.run("DROP TABLE notes");
    }
}

#[test]
fn commit_under_an_open_cursor_keeps_the_cache_coherent() {
    let bed = or_return!(Testbed::three());
    let script = "
import sqlite3
db = sqlite3.connect('db', isolation_level=None)
db.execute('PRAGMA cache_size = 2')
cursor = db.execute('SELECT n FROM t')
db.execute('UPDATE t SET n = -n WHERE rowid % 3 = 0')
db.execute('UPDATE t SET n = 0 WHERE rowid = 300')
print(sum(n for n, in cursor), *db.execute('PRAGMA shrink_memory'), *db.execute('SELECT sum(n) FROM t'))";
    bed.fill(300);
    assert_eq!(
        bed.preloaded(&bed.python, 1)
            .args(["-c", script])
            .succeeds(),
        "101 (101,)\n"
    );
}

#[test]
fn transfers_survive_a_killed_leader() {
    let mut bed = or_return!(Testbed::three());
    let pool = bed.pool();
    pool.run(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, padding); CREATE TABLE transfers (name);
         INSERT INTO accounts SELECT column1, 0, zeroblob(3000) FROM (VALUES (1), (2), (3), (4))",
    );
    let start = |node: usize| Program::start(bed.python(node, "transfers").arg(node.to_string()));
    let mut writers = [0, 1, 2].map(start);
    let wait_for_progress = || {
        let counts = || {
            [0, 1, 2].map(|node| {
                let sql = format!("SELECT count(*) FROM transfers WHERE name LIKE '{node}-%'");
                testutil::retry(TIMEOUT, || pool.query_one::<i64>(&sql, ()))
            })
        };
        let before = counts();
        wait_for(TIMEOUT, "every writer commits", || {
            counts()
                .iter()
                .zip(before)
                .all(|(now, before)| *now >= before + 10)
        });
    };
    let outcomes: Vec<String> = std::thread::scope(|scope| {
        // The writers stop when these are dropped, even by a panic.
        let inputs = writers.each_mut().map(|writer| writer.child.stdin.take());
        let readers = writers
            .each_mut()
            .map(|writer| scope.spawn(|| Vec::from_iter(std::iter::from_fn(|| writer.line()))));
        wait_for_progress();
        let leader = leader_of(&bed.servers);
        bed.servers[leader].kill().expect("killed");
        wait_for_progress();
        drop(inputs);
        readers
            .into_iter()
            .flat_map(|reader| reader.join().expect("read"))
            .collect()
    });
    for writer in &mut writers {
        assert!(writer.child.wait().expect("it exits").success());
    }
    let stored: HashSet<String> = pool
        .rows("SELECT name FROM transfers")
        .into_iter()
        .collect();
    for line in &outcomes {
        let (outcome, name) = line.split_once(' ').expect("two words");
        assert!(
            outcome == "unknown" || stored.contains(name) == (outcome == "committed"),
            "{line}"
        );
    }
    assert_eq!(pool.number("SELECT sum(balance) FROM accounts"), 0);
    pool.check_integrity();
}

#[test]
fn stopped_program_blocks_writers_once_however_many_connections_it_has() {
    let bed = or_return!(Testbed::single(&[]));
    let pool = bed.pool();
    pool.run("CREATE TABLE t (n)");
    let script = "
import sqlite3, threading, time
def lock():
    db = sqlite3.connect('db', isolation_level=None, timeout=600)
    db.execute('BEGIN IMMEDIATE')
    time.sleep(600)
for _ in range(30):
    threading.Thread(target=lock).start()";
    let program = Program::start(bed.preloaded(&bed.python, 0).args(["-c", script]));
    let cluster = testutil::cluster(&bed.servers);
    wait_for(TIMEOUT, "most of them are queued", || {
        let listed = cluster.statements_at(bed.servers[0].address());
        listed.ok().flatten().is_some_and(|all| all.len() > 25)
    });
    program.signal(Signal::SIGSTOP);
    // At 3 s for each of them, this would exceed the request timeout.
    pool.run("INSERT INTO t VALUES (1)");
}

/// Unlike Python, the shell does not ignore SIGPIPE.
#[test]
fn shell_survives_the_loss_of_its_node() {
    let mut bed = or_return!(Testbed::single(&[]));
    let mut shell = Program::start(bed.preloaded("sqlite3", 0).arg("db"));
    let begin = "CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1); SELECT 'begun';";
    assert_eq!(shell.sql(begin), "begun");
    bed.servers[0].kill().expect("killed");
    testutil::lead_again(&mut bed.servers[0]);
    // Long enough for two keepalives, of which the second finds the connection reset.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    assert_eq!(shell.sql("COMMIT;\nSELECT count(*) FROM t;"), "1");
}

#[test]
fn directory_stays_replicated_after_a_new_link_and_a_shutdown() {
    let bed = or_return!(Testbed::single(&[]));
    bed.pool().run("CREATE TABLE t (n)");
    let script = "
import ctypes, os, sqlite3
for n, release in enumerate(['old', 'new', 'newest']):
    os.mkdir(release)
    os.symlink(release, 'next')
    os.replace('next', 'current')
    if release == 'newest':
        ctypes.CDLL('libsqlite3.so.0').sqlite3_shutdown()
    db = sqlite3.connect('current/db', isolation_level=None)
    db.execute('INSERT INTO t VALUES (?)', (n,))
    db.close()";
    let mut python = bed.preloaded(&bed.python, 0);
    python.env("DQ_SQLITE_DIR", bed.directory.path().join("current"));
    python.args(["-c", script]).succeeds();
    assert_eq!(bed.pool().number("SELECT count(*) FROM t"), 3);
}

#[test]
fn commit_fails_if_another_writer_reaches_the_new_leader_first() {
    let mut bed = or_return!(Testbed::three());
    let mut program = bed.prompt(0);
    assert_eq!(
        program.sql("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)"),
        ""
    );
    let leader = leader_of(&bed.servers);
    program.signal(Signal::SIGSTOP);
    bed.servers[leader].kill().expect("killed");
    bed.shell(1, "CREATE TABLE other (n)").succeeds();
    program.signal(Signal::SIGCONT);
    assert_eq!(program.sql("COMMIT"), "error 5");
    assert_ne!(program.sql("PRAGMA dq_error"), "");
    assert_eq!(program.sql("ROLLBACK"), "");
    assert_eq!(
        program.sql("INSERT INTO t VALUES (2); SELECT n FROM t"),
        "2"
    );
}

#[test]
fn dead_or_stopped_holder_loses_the_lock() {
    let bed = or_return!(Testbed::three());
    let (mut killed, mut stopped, mut other) = (bed.prompt(0), bed.prompt(1), bed.prompt(2));
    assert_eq!(
        killed.sql("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (1)"),
        ""
    );
    assert_eq!(
        other.sql("PRAGMA busy_timeout = 50; INSERT INTO t VALUES (2)"),
        "error 5"
    );
    killed.signal(Signal::SIGKILL);
    assert_eq!(stopped.sql("BEGIN; INSERT INTO t VALUES (3)"), "");
    stopped.signal(Signal::SIGSTOP);
    assert_eq!(
        other.sql("PRAGMA busy_timeout = 40000; INSERT INTO t VALUES (4)"),
        "40000"
    );
    stopped.signal(Signal::SIGCONT);
    assert_eq!(stopped.sql("COMMIT"), "error 5");
    assert_eq!(stopped.sql("COMMIT"), "error 10250");
    assert_eq!(
        stopped.sql("INSERT INTO t VALUES (5); SELECT n FROM t"),
        "4 5"
    );
}

#[test]
fn connections_survive_fork() {
    let bed = or_return!(Testbed::three());
    bed.python(1, "fork").succeeds();
    assert_eq!(bed.pool().number("SELECT sum(n) FROM t"), 130);
}

#[test]
fn unsupported_modes_never_give_stale_reads() {
    let bed = or_return!(Testbed::three());
    let mut direct = bed.prompt(1);
    let modes = "PRAGMA journal_mode = DELETE; PRAGMA locking_mode = EXCLUSIVE";
    assert_eq!(
        direct.sql(&format!("{modes}; CREATE TABLE t AS SELECT 0 AS n")),
        "wal normal"
    );
    let outside = TempDir::new().expect("a directory");
    let mut attached =
        Program::start(&mut bed.python_on(2, "prompt", &outside.path().join("plain")));
    assert_eq!(
        attached.sql("ATTACH 'db' AS dq; PRAGMA journal_mode = DELETE"),
        "error 3850"
    );
    assert_eq!(attached.sql("PRAGMA locking_mode = EXCLUSIVE"), "exclusive");
    for expected in ["1", "2"] {
        bed.pool().run("UPDATE t SET n = n + 1");
        assert_eq!(direct.sql("SELECT n FROM t"), expected);
        assert_eq!(attached.sql("SELECT n FROM t"), expected);
        assert_eq!(attached.sql("DELETE FROM t"), "error 3850");
    }
}

#[test]
fn c_leader_is_refused_until_it_hands_over() {
    needs!(Kind::C);
    let bed = or_return!(Testbed::with(|| testutil::voters(
        &[Kind::C, Kind::Dq, Kind::Dq],
        &Options::default()
    )));
    bed.pool().run("CREATE TABLE t AS SELECT 1 AS n");
    // C dqlite cannot list its databases for their stubs.
    std::fs::write(bed.path(), "").expect("written");
    let mut programs = [bed.prompt(0), bed.prompt(1)];
    for program in &mut programs {
        for sql in ["SELECT n FROM t", "BEGIN IMMEDIATE"] {
            assert_eq!(program.sql(sql), "error 14");
            assert_contains!(program.sql("PRAGMA dq_error"), "C dqlite");
        }
    }
    testutil::retry(TIMEOUT, || {
        testutil::cluster(&bed.servers).transfer(Some(2))
    });
    // The transfer needs only a majority, and a node refuses reads for as long as it follows C dqlite.
    for server in &bed.servers[1..] {
        let leader = bed.servers[1].address();
        server.wait_leader(leader).expect("it learns of the leader");
    }
    assert_eq!(programs[1].sql("UPDATE t SET n = 2; SELECT n FROM t"), "2");
}

#[test]
fn tls_is_configured_by_the_environment() {
    let (keys, authority) = (TempDir::new().expect("a directory"), Authority::new());
    let node = authority.issue(&keys.path().join("node"), &["127.0.0.1"], Flaw::None);
    let client = authority.issue(
        &keys.path().join("client"),
        &["127.0.0.1"],
        Flaw::ClientsOnly,
    );
    let bed = or_return!(Testbed::with(|| vec![testutil::start(
        Kind::Dq,
        Options::default().tls(&node)
    )]));
    let variables = [
        ("DQ_TLS_CERT", &client.cert),
        ("DQ_TLS_KEY", &client.key),
        ("DQ_TLS_CA", &client.ca),
    ];
    let sql = "CREATE TABLE t AS SELECT 1 AS n; SELECT n FROM t";
    assert_eq!(bed.shell(0, sql).envs(variables).succeeds(), "1\n");
    let mut plain = Program::start(bed.python(0, "prompt").env("DQ_SQLITE_TIMEOUT_MS", "200"));
    assert_eq!(plain.sql("SELECT n FROM t"), "error 14");
}

#[test]
fn invalid_settings_are_named() {
    let bed = or_return!(Testbed::single(&[]));
    for (name, value) in [
        ("DQ_SERVER", " ,"),
        ("DQ_TLS_KEY", "key.pem"),
        ("DQ_SQLITE_CACHE_MIB", "-1"),
    ] {
        let mut program = Program::start(bed.python(0, "prompt").env(name, value));
        assert_eq!(program.sql("CREATE TABLE t (n)"), "error 14");
        assert_contains!(program.sql("PRAGMA dq_error"), name);
    }
}

#[test]
fn preloading_covers_every_open_function_and_spares_other_programs() {
    let bed = or_return!(Testbed::single(&[]));
    bed.pool().run("CREATE TABLE t (name)");
    let functions = ["sqlite3_open", "sqlite3_open16"];
    for function in functions {
        bed.python(0, "other_open_functions")
            .arg(function)
            .succeeds();
    }
    assert_eq!(bed.pool().rows::<String>("SELECT name FROM t"), functions);
    let output = bed
        .preloaded("sh", 0)
        .args(["-c", "echo fine | cat"])
        .streams();
    assert_eq!(output, (Some(0), "fine\n".to_owned(), String::new()));
}

/// The shell and Python use the system's SQLite. This one is newer, and linked statically.
#[test]
fn bundled_sqlite_loads_the_extension() {
    const IS_CHILD: &str = "DQ_TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_none() {
        // The extension is configured by the environment, so it runs in another process.
        let bed = or_return!(Testbed::three());
        let mut child = bed.command(std::env::current_exe().expect("the test's path"), 1);
        child
            .args([
                "--exact",
                "sqlite_extension::bundled_sqlite_loads_the_extension",
            ])
            .env(IS_CHILD, "1")
            .succeeds();
        assert_eq!(bed.pool().number("SELECT sum(n) FROM t"), 500 * 21);
        return bed.pool().check_integrity();
    }
    let loader = rusqlite::Connection::open_in_memory().expect("opened");
    let path = CString::new(sqlite_extension().as_os_str().as_bytes()).expect("a path");
    // SAFETY: the connection is open, and the other pointers are optional.
    let code = unsafe {
        libsqlite3_sys::sqlite3_enable_load_extension(loader.handle(), 1);
        libsqlite3_sys::sqlite3_load_extension(
            loader.handle(),
            path.as_ptr(),
            std::ptr::null(),
            std::ptr::null_mut(),
        )
    };
    assert_eq!(code, 0);
    drop(loader);
    let run = |sql: &str| {
        let db = rusqlite::Connection::open("file:db?vfs=dq").expect("opened");
        db.busy_timeout(TIMEOUT).expect("set");
        db.execute_batch(sql).expect(sql);
    };
    run("PRAGMA cache_size = 5; BEGIN; CREATE TABLE t (n, padding);
        WITH RECURSIVE c(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM c LIMIT 500)
        INSERT INTO t SELECT 0, zeroblob(2000) FROM c;
        SAVEPOINT s; INSERT INTO t SELECT * FROM t; ROLLBACK TO s; UPDATE t SET n = 1; COMMIT; VACUUM");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..5).for_each(|_| run("UPDATE t SET n = n + 1")));
        }
    });
}

#[test]
fn working_transaction_outlasts_the_idle_timeout() {
    let bed = or_return!(Testbed::single(&["--idle-transaction-timeout-ms", "500"]));
    let (mut job, mut other) = (bed.prompt(0), bed.prompt(0));
    assert_eq!(job.sql("CREATE TABLE t (n); BEGIN"), "");
    for _ in 0..8 {
        // These stay in SQLite's cache, so the VFS sees no call.
        assert_eq!(job.sql("INSERT INTO t VALUES (1)"), "");
        assert_eq!(
            other.sql("PRAGMA busy_timeout = 250; DELETE FROM t"),
            "error 5"
        );
    }
    assert_eq!(job.sql("COMMIT; SELECT count(*) FROM t"), "8");
}

#[test]
fn backfill_may_change_more_than_the_old_pages_limit() {
    let bed = or_return!(Testbed::single(&["--old-pages-mib", "1"]));
    bed.fill(1500);
    bed.python(0, "backfill").succeeds();
    assert_eq!(bed.pool().number("SELECT sum(n) FROM t"), 3000);
}

#[test]
#[cfg(target_os = "linux")]
fn linearizable_reads_ask_the_node_on_their_machine() {
    needs!("/usr/bin/python3", "unshare", "ip", "curl");
    let namespaces = ["-mn", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if !Command::new("unshare")
        .args(namespaces)
        .arg("true")
        .outcome()
        .0
    {
        return skip("a network of its own takes root");
    }
    let directory = TempDir::new().expect("a directory");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/neighbour.py");
    Command::new("unshare")
        .args(namespaces)
        .arg("/usr/bin/python3")
        .args([
            script,
            Kind::Dq.program().expect("it is built"),
            sqlite_extension(),
        ])
        .current_dir(&directory)
        .succeeds();
}
