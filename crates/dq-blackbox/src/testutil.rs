//! Test utilities: starting clusters, creating pools, running statements and polling with a timeout.
//!
//! These functions panic on failure, and report the caller's line.

use std::fmt::Debug;
use std::io;
use std::iter;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{
    Cluster, Config, Done, Error, ErrorKind, FromRow, MemStore, Member, Outcome, Params, Pool, Role,
};

use crate::directory;
use crate::program::Run;
use crate::servers::{Kind, Options, Server, find_in_path_or_skip, needs_system, skip};

/// The deadline for any single step. It only ends a hang, so it is far above what a slow and busy machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Says in an error that a socket's timeout has expired, which the system calls "Resource temporarily unavailable".
pub fn name_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ io::ErrorKind::WouldBlock => {
            io::Error::new(kind, "the test's deadline for a response expired")
        }
        _ => error,
    }
}

/// A prerequisite of a test: one or more kinds of server, or a program given by name.
pub trait Need {
    /// Returns whether it is available. If not, prints to stderr that the test is skipped.
    fn is_met(&self) -> bool;
}

impl Need for Kind {
    fn is_met(&self) -> bool {
        self.available_or_skip()
    }
}

impl Need for [Kind] {
    fn is_met(&self) -> bool {
        self.iter().all(Kind::is_met)
    }
}

impl Need for str {
    fn is_met(&self) -> bool {
        find_in_path_or_skip(self).is_some()
    }
}

/// Returns from a test unless each [`Need`] is met.
#[macro_export]
macro_rules! needs {
    ($($need:expr),+) => {{
        use $crate::testutil::Need as _;
        if !($($need.is_met())&&+) {
            return;
        }
    }};
}

/// Unwraps the result of a setup function, or returns early if that function has reported the test as skipped.
#[macro_export]
macro_rules! or_return {
    ($option:expr) => {
        match $option {
            Some(value) => value,
            None => return,
        }
    };
}

/// Asserts that a string or an error message contains all of these substrings.
#[macro_export]
macro_rules! assert_contains {
    ($text:expr, $($part:expr),+ $(,)?) => {{
        let text = $text.to_string();
        $(assert!(text.contains($part), "{:?} is missing in: {text}", $part);)+
    }};
}

/// Defines two tests for each scenario (a function that takes a [`Kind`]): one against C dqlite and one against dq.
#[macro_export]
macro_rules! on_both {
    ($($scenario:ident: $c:ident, $ours:ident;)*) => {$(
        #[test]
        fn $c() {
            $scenario($crate::servers::Kind::C);
        }

        #[test]
        fn $ours() {
            $scenario($crate::servers::Kind::Dq);
        }
    )*};
}

/// Retries `attempt` until it succeeds, for at most `limit`.
#[track_caller]
pub fn retry<T, E: Debug>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(
                began.elapsed() < limit,
                "the deadline of {limit:?} expired: {error:?}"
            ),
        }
        // An attempt may start a process or connect to every node, so steady polling would take the CPUs from the other tests.
        // Release builds are for benchmarks, which time some of their waits.
        let longest = Duration::from_millis(if cfg!(debug_assertions) { 200 } else { 10 });
        let pause = began.elapsed() / 4;
        thread::sleep(pause.clamp(Duration::from_millis(10), longest));
    }
}

/// Waits until `holds` returns true, for at most `limit`.
#[track_caller]
pub fn wait_for(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    retry(limit, || holds().then_some(()).ok_or(what));
}

/// Polls `ask` until its result satisfies `is_wanted`, for at most `limit`, and returns that result.
#[track_caller]
pub fn wait_until<T: Debug>(
    limit: Duration,
    mut ask: impl FnMut() -> T,
    is_wanted: impl Fn(&T) -> bool,
) -> T {
    retry(limit, || match ask() {
        response if is_wanted(&response) => Ok(response),
        response => Err(response),
    })
}

/// Waits until a server's log contains `text`, for at most `limit`.
#[track_caller]
pub fn wait_for_log(limit: Duration, server: &Server, text: &str) {
    retry(limit, || {
        let log = server.log();
        log.contains(text).then_some(()).ok_or((text, log))
    });
}

/// Sets a stop flag on drop, so that other threads stop even if the test panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs each of `steps` in a loop on its own thread while `act` runs, and returns all their results.
pub fn repeat_during<T: Send>(
    steps: impl IntoIterator<Item = impl FnMut() -> T + Send>,
    act: impl FnOnce(),
) -> Vec<T> {
    let stop = AtomicBool::new(false);
    let is_running = || !stop.load(Ordering::Relaxed);
    thread::scope(|scope| {
        let stop = StopOnDrop(&stop);
        let mut threads = Vec::new();
        for mut step in steps {
            let results = iter::from_fn(move || is_running().then(&mut step));
            threads.push(scope.spawn(|| results.collect::<Vec<T>>()));
        }
        act();
        drop(stop);
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .flat_map(|all| all.expect("no step fails"))
            .collect()
    })
}

/// Returns how long `act` takes.
pub fn time<T>(act: impl FnOnce() -> T) -> Duration {
    let begin = Instant::now();
    act();
    begin.elapsed()
}

/// Parses an environment variable as a number.
#[track_caller]
pub fn setting(name: &str) -> Option<u64> {
    let number = std::env::var(name).ok()?.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is not a number")))
}

/// Returns a command for the interpreter in `DQ_PYTHON`, which is expected to have `package` installed. If the variable
/// is unset, prints that the test is skipped and returns `None`.
pub fn python(package: &str) -> Option<Command> {
    needs_system(package);
    let python = std::env::var_os("DQ_PYTHON");
    if python.is_none() {
        skip(&format!("DQ_PYTHON names no Python with {package}"));
    }
    python.map(Command::new)
}

/// Starts a server. For node 1, also waits until it is the leader.
#[track_caller]
pub fn start(kind: Kind, options: Options) -> Server {
    let server = Server::start(kind, options).expect("the server starts");
    if server.id() == 1 {
        server.wait_leader(server.address()).expect("it leads");
    }
    server
}

/// Starts a single-node dq cluster with these arguments.
#[track_caller]
pub fn single(arguments: &[&str]) -> Server {
    start(Kind::Dq, Options::default().with(arguments))
}

/// Starts `dq-server proxy` for these servers, and waits until it has found their leader.
#[track_caller]
pub fn proxy<'s>(servers: impl IntoIterator<Item = &'s Server>) -> Server {
    let proxy = Server::start_proxy(servers, Options::default()).expect("the proxy starts");
    proxy.wait_leader(proxy.address()).expect("it has a leader");
    proxy
}

/// Runs the body of the calling test in a process of its own, whose temporary directory is empty.
///
/// # Panics
/// If it fails there.
pub fn in_own_process(test: impl FnOnce()) {
    const IS_CHILD: &str = "DQ_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        // Ends a hang with SIGALRM.
        nix::unistd::alarm::set(120);
        return test();
    }
    let dir = tempfile::tempdir().expect("a directory");
    let output = Command::new(std::env::current_exe().expect("it is known"))
        .args(["--exact", thread::current().name().expect("a test")])
        .env(IS_CHILD, "1")
        .env("TMPDIR", dir.path())
        .output()
        .expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        printed.contains(" 1 passed"),
        "{}: {printed}",
        output.status
    );
}

/// Starts a dq node with this id.
#[track_caller]
pub fn start_as(id: u64, options: &Options) -> Server {
    start(Kind::Dq, options.clone().id(id))
}

/// Restarts the only voter of a cluster and waits until it is the leader.
#[track_caller]
pub fn lead_again(server: &mut Server) {
    server.start_again().expect("it starts again");
    server.wait_leader(server.address()).expect("it leads");
}

/// Starts a single-node cluster. If this kind of server is unavailable, prints that and returns `None`.
#[track_caller]
pub fn node(kind: Kind) -> Option<Server> {
    kind.available_or_skip()
        .then(|| Server::start_single(kind).expect("the server starts"))
}

/// Starts a cluster of voters of these kinds. The first is the leader.
#[track_caller]
pub fn voters(kinds: &[Kind], options: &Options) -> Vec<Server> {
    let start = |(id, kind): (u64, &Kind)| start(*kind, options.clone().id(id));
    let servers: Vec<Server> = (1..).zip(kinds).map(start).collect();
    add_voters(&cluster(&servers), &servers[1..]);
    servers
}

/// Starts nodes that manage their own roles, each joining the first, and waits until none is a spare.
#[track_caller]
pub fn joined(options: impl IntoIterator<Item = Options>) -> Vec<Server> {
    let mut servers: Vec<Server> = Vec::new();
    for options in options {
        let options = match servers.first() {
            Some(first) => options.with(&["--join", first.address()]),
            None => options,
        };
        servers.push(start(Kind::Dq, options));
        let is_settled = |members: Vec<Member>| {
            let count = |role| members.iter().filter(|it| it.role == role).count();
            let voters = if servers.len() < 3 { 1 } else { 3 };
            (count(Role::Voter), count(Role::Standby)) == (voters, servers.len() - voters)
        };
        wait_for(TIMEOUT, "roles", || {
            cluster(&servers).members().is_ok_and(is_settled)
        });
    }
    servers
}

/// Waits until exactly these members are voters, in the order in which they joined.
#[track_caller]
pub fn wait_for_voters(servers: &[Server], ids: &[u64]) {
    let voters = || -> Vec<u64> {
        let members = cluster(servers).members().unwrap_or_default().into_iter();
        members
            .filter(|it| it.role == Role::Voter)
            .map(|it| it.id)
            .collect()
    };
    wait_until(TIMEOUT, voters, |found| found == ids);
}

/// Kills each of these servers.
#[track_caller]
pub fn kill_all(servers: &mut [Server]) {
    for server in servers {
        server.kill().expect("it can be killed");
    }
}

/// Restarts each of these servers.
#[track_caller]
pub fn start_all(servers: &mut [Server]) {
    for server in servers {
        server.start_again().expect("it starts again");
    }
}

/// Waits until a restarted voter has caught up with its leader, which a read on it proves.
#[track_caller]
pub fn wait_until_current(server: &Server) {
    retry(TIMEOUT, || {
        let pool = Config::new().read_only().connect(store([server]), "db")?;
        pool.query_one::<i64>("SELECT count(*) FROM sqlite_schema", ())
    });
}

/// Returns the index of the leader in `servers`.
#[track_caller]
pub fn leader_of(servers: &[Server]) -> usize {
    let leader = cluster(servers).leader().expect("there is a leader");
    let leads = |server: &Server| server.address() == leader.address;
    servers.iter().position(leads).expect("it is one of them")
}

/// Adds servers to a cluster, as voters.
#[track_caller]
pub fn add_voters(cluster: &Cluster<'_>, servers: &[Server]) {
    for server in servers {
        let added = cluster.add(server.id(), server.address(), Role::Voter);
        added.unwrap_or_else(|error| panic!("{error}; the new voter's log:\n{}", server.log()));
    }
}

/// Checks that a server has taken a snapshot and compacted its log, so that a new member needs a snapshot transfer. The
/// error lists the files in its data directory.
pub fn check_log_is_cut(server: &Server) -> Result<(), Vec<String>> {
    let names = directory::names(&server.data_dir());
    let begins_with = |part: &str| names.iter().any(|name| name.starts_with(part));
    if begins_with("snapshot-") && !begins_with("0000000000000001-") {
        Ok(())
    } else {
        Err(names)
    }
}

/// Returns a store with the addresses of these servers.
pub fn store<'s>(servers: impl IntoIterator<Item = &'s Server>) -> MemStore {
    MemStore::new(servers.into_iter().map(Server::address))
}

/// Returns a cluster membership client with [`patient`] timeouts.
pub fn cluster<'s>(servers: impl IntoIterator<Item = &'s Server>) -> Cluster<'static> {
    Cluster::new(patient(), store(servers))
}

/// Returns a pool for a database, with the default settings apart from [`patient`] timeouts.
#[track_caller]
pub fn pool<'s>(servers: impl IntoIterator<Item = &'s Server>, database: &str) -> Pool {
    pool_with(patient(), servers, database)
}

/// Returns a client configuration whose timeouts only end a hang.
pub fn patient() -> Config {
    Config::new()
        .acquire_timeout(TIMEOUT)
        .request_timeout(Some(TIMEOUT))
}

/// Returns a client configuration with a request timeout of `seconds`.
pub fn within(seconds: u64) -> Config {
    Config::new().request_timeout(Some(Duration::from_secs(seconds)))
}

/// Returns a pool for a database, with these settings.
#[track_caller]
pub fn pool_with<'s>(
    config: Config,
    servers: impl IntoIterator<Item = &'s Server>,
    database: &str,
) -> Pool {
    let pool = config.connect(store(servers), database);
    pool.expect("a leader answers")
}

/// Returns the parts of a client error that applications match on.
pub fn sort(error: &Error) -> (ErrorKind, Outcome) {
    (error.kind(), error.outcome())
}

/// Asserts that a call failed, and returns the error's kind and outcome.
#[track_caller]
pub fn failure<T: Debug>(result: Result<T, Error>) -> (ErrorKind, Outcome) {
    sort(&result.expect_err("it fails"))
}

/// Asserts that a call failed with this SQLite error code, and returns the error.
#[track_caller]
pub fn fails_with<T: Debug>(code: i32, result: Result<T, Error>) -> Error {
    let error = result.expect_err("it fails");
    assert_eq!(error.sqlite_code(), Some(code), "{error}");
    error
}

/// Helpers that run SQL and panic if it fails.
pub trait Sql {
    /// Runs statements without parameters.
    #[track_caller]
    fn run(&self, sql: &str) -> Done;

    /// Runs statements with parameters.
    #[track_caller]
    fn run_with(&self, sql: &str, params: impl Params) -> Done;

    /// Retries statements until they succeed. They must be idempotent.
    #[track_caller]
    fn run_until_done(&self, sql: &str);

    /// Returns the rows of a query.
    #[track_caller]
    fn rows<T: FromRow>(&self, sql: &str) -> Vec<T>;

    /// Returns the result of a query that yields a single integer.
    #[track_caller]
    fn number(&self, sql: &str) -> i64;

    /// Runs SQLite's integrity check.
    #[track_caller]
    fn check_integrity(&self);
}

impl Sql for Pool {
    fn run(&self, sql: &str) -> Done {
        self.run_with(sql, ())
    }

    fn run_with(&self, sql: &str, params: impl Params) -> Done {
        let done = self.execute(sql, params);
        done.unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    fn run_until_done(&self, sql: &str) {
        retry(TIMEOUT, || self.execute(sql, ()));
    }

    fn rows<T: FromRow>(&self, sql: &str) -> Vec<T> {
        let rows = self.query(sql, (), T::from_row);
        rows.unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    fn number(&self, sql: &str) -> i64 {
        match self.rows(sql)[..] {
            [number] => number,
            ref rows => panic!("{sql}: {} rows", rows.len()),
        }
    }

    fn check_integrity(&self) {
        assert_eq!(self.rows::<String>("PRAGMA integrity_check"), ["ok"]);
    }
}

/// Returns whether `bytes` contain `part`. A search in unoptimised Rust would take seconds for a node's files.
#[expect(
    unsafe_code,
    reason = "the C library has a search that is compiled already"
)]
pub fn has_bytes(bytes: &[u8], part: &[u8]) -> bool {
    // SAFETY: both pointers are valid for their lengths.
    let found = unsafe {
        libc::memmem(
            bytes.as_ptr().cast(),
            bytes.len(),
            part.as_ptr().cast(),
            part.len(),
        )
    };
    !found.is_null()
}

/// Builds the Go program in `go/NAME` with the compiler `go`, and returns its path in `directory`.
///
/// The program appears there atomically, so other tests and processes may build or run it meanwhile.
///
/// # Errors
/// The directory cannot be written, or the build fails; then the error is the compiler's output.
pub fn build_go(go: &Path, name: &str, directory: &Path) -> io::Result<PathBuf> {
    // Optimising a bundled SQLite takes much longer than the tests do.
    let mut build = Command::new(go);
    build_go_with(build.arg("build").env("CGO_CFLAGS", "-O0"), name, directory)
}

/// The same for a program that uses only the client of go-dqlite, which needs no C library.
///
/// # Errors
/// The build fails.
pub fn build_go_client(name: &str, directory: &Path) -> io::Result<PathBuf> {
    let mut build = Command::new("go");
    build.args(["build", "-tags", "nosqlite3"]);
    build_go_with(build.env("CGO_ENABLED", "0"), name, directory)
}

fn build_go_with(build: &mut Command, name: &str, directory: &Path) -> io::Result<PathBuf> {
    // Concurrent builds would each compile the standard library, instead of finding it in the cache.
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat-tests/go");
    let turn = std::fs::File::open(&sources)?;
    turn.lock()?;
    // The compiler cannot replace a running program: "text file busy".
    let own = tempfile::Builder::new()
        .prefix(&format!("{name}-"))
        .tempdir_in(directory)?;
    let (built, program) = (own.path().join(name), directory.join(name));
    // The compiler then finds it up to date, instead of linking it again for each test.
    if program.exists() {
        std::fs::hard_link(&program, &built)?;
    }
    let (succeeds, text) = build
        .args(["-buildvcs=false", "-mod=readonly", "-o"])
        .arg(&built)
        .arg(".")
        .current_dir(sources.join(name))
        .outcome();
    if !succeeds {
        return Err(io::Error::other(text));
    }
    std::fs::rename(built, &program)?;
    Ok(program)
}
