//! Backups in S3, against moto on loopback (`python/s3_server.py`). The tests are skipped without `DQ_PYTHON`.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, SystemTime};

use dq_blackbox::directory::names;
use dq_blackbox::point_in_time::follower::next_second;
use dq_blackbox::point_in_time::restarts::check_restarts;
use dq_blackbox::point_in_time::{Location, check_random_history, text};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, pool, single, wait_for, wait_for_log};
use dq_blackbox::{assert_contains, or_return};
use dq_client::{Config, Pool};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// moto is slow on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

const LOCATION: &str = "s3://bucket/p";

/// A database that needs a multipart upload.
const LARGE: &str = "CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(9 << 20))";

struct Store {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The environment of dq's processes.
    variables: Vec<(OsString, OsString)>,
}

impl Store {
    fn start(tls: &[&Path]) -> Option<Store> {
        let mut python = testutil::python("moto")?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/s3_server.py");
        python.arg("-B").arg(script).args(tls);
        let spawned = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.expect("Python starts");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        // An empty variable counts as unset.
        let inherited = std::env::vars_os().map(|(name, _)| (name, OsString::new()));
        let inherited = inherited.filter(|(name, _)| name.to_string_lossy().starts_with("AWS_"));
        let mut store = Store {
            process,
            output,
            variables: inherited.collect(),
        };
        let url = store.read_line();
        store.set("AWS_ENDPOINT_URL_S3", url);
        store.set("AWS_REGION", "us-east-1");
        store.set("AWS_ACCESS_KEY_ID", "dummy");
        store.set("AWS_SECRET_ACCESS_KEY", "dummy");
        store.set("AWS_EC2_METADATA_DISABLED", "true");
        store.set("NO_PROXY", "127.0.0.1");
        Some(store)
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.variables.push((name.into(), value.into()));
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        let count = self.output.read_line(&mut line).expect("readable");
        assert!(count > 0, "moto has exited");
        line.trim_end().to_owned()
    }

    /// Evaluates a Python expression in the store's process.
    fn eval(&mut self, expression: &str) -> String {
        let input = self.process.stdin.as_mut().expect("piped");
        writeln!(input, "{expression}").expect("moto runs");
        self.read_line()
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = dq_server(arguments.split(' '));
        command.envs(self.variables.iter().cloned());
        command
    }

    fn location(&self) -> Location {
        Location {
            path: LOCATION.to_owned(),
            environment: self.variables.clone(),
        }
    }

    fn list(&self) -> Command {
        self.command(&format!("list-backups {LOCATION}"))
    }

    fn restore(&self, server: &Server, arguments: &str) -> Command {
        let address = server.address();
        self.command(&format!("restore --replace --server {address} {arguments}"))
    }

    /// Starts a node that makes backups.
    fn node(&self) -> Server {
        let mut options = Options::quick(1).with(&["--backup-to", LOCATION]);
        options.environment.clone_from(&self.variables);
        testutil::start(
            Kind::Dq,
            options.with(&["--backup-every=1s", "--backup-changes-every=off"]),
        )
    }

    /// Puts one backup into `s3://bucket/q`, of databases that each hold their index. Returns its name.
    fn back_up(&mut self, databases: &[&[u8]]) -> String {
        let mut node = self.node();
        for (index, name) in databases.iter().enumerate() {
            let sql = format!("CREATE TABLE t (a); INSERT INTO t VALUES ({index})");
            named(&node, name).run(&sql);
        }
        // The next backup may have begun before the last write.
        let before = made(&node).len();
        wait_for(TIMEOUT, "a backup", || made(&node).len() >= before + 2);
        node.stop().expect("it stops");
        let name = made(&node).pop().expect("a backup");
        self.copy(&name);
        name
    }

    /// Copies a backup to `s3://bucket/q`, where it has no others next to it.
    fn copy(&mut self, name: &str) {
        self.eval(&format!(
            "[put('q' + key[1:], get(key)) for key in keys_of('p/{name}')]"
        ));
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn named(server: &Server, database: &[u8]) -> Pool {
    let pool = Config::new().connect_named(testutil::store([server]), database);
    pool.expect("a leader responds")
}

/// Returns the names of the backups that a node has logged.
fn made(node: &Server) -> Vec<String> {
    let name = |line: &str| {
        let (start, _) = line.split_once(" is in s3://")?;
        start.rsplit(' ').next().map(str::to_owned)
    };
    node.log().lines().filter_map(name).collect()
}

fn tables(server: &Server, database: &str) -> i64 {
    pool([server], database).number("SELECT count(*) FROM sqlite_schema")
}

/// The checks share one store and one backup, since moto takes seconds to start.
#[test]
fn full_backup_is_restored_or_refused() {
    let mut store = or_return!(Store::start(&[]));
    let name = store.back_up(&[b"app", b"other", &[b'n'; 300]]);
    for check in [
        restore_verifies_the_backup_and_reads_only_what_it_needs,
        backup_without_its_marker_is_restored_by_name,
        restore_ignores_foreign_objects_with_or_without_a_manifest,
        signal_removes_the_downloads,
    ] {
        check(&mut store, &name);
        store.copy(&name);
    }
}

fn restore_verifies_the_backup_and_reads_only_what_it_needs(store: &mut Store, name: &str) {
    let (target, latest) = (single(&[]), "--latest s3://bucket/q");
    let list = |store: &Store| store.command("list-backups s3://bucket/q").succeeds();
    assert_contains!(list(store), name, " complete ");
    store.restore(&target, "s3://bucket/q").fails_with(name);

    let (key, copy) = (format!("'q/{name}/other'"), format!("'q/{name}/copy'"));
    store.eval(&format!("put({copy}, get({key}))"));
    for (corruption, message) in [
        (
            format!("put({key}, get({copy})[:-1] + b'x')"),
            "has a wrong checksum",
        ),
        (format!("put({key}, get({copy})[:4096])"), "has 4096 bytes"),
        (format!("delete({key})"), "is missing"),
    ] {
        store.eval(&corruption);
        let message = format!("\"other\" {message}");
        store.restore(&target, latest).fails_with(&message);
        assert_eq!(tables(&target, "app"), 0);
    }
    assert_contains!(list(store), "incomplete");

    store.eval(&format!("put({key}, get({copy})), requests.clear()"));
    let one = format!("--database app {latest}");
    store.restore(&target, &one).succeeds_with(name);
    let requests = store.eval("[one for one in requests if '/q/' in one]");
    assert!(requests.contains("/app") && !requests.contains("/other"));
    assert_eq!((tables(&target, "app"), tables(&target, "other")), (1, 0));
    store.restore(&target, latest).succeeds();
    assert_eq!(tables(&target, "other"), 1);

    // A backup that has lost all its files is still the latest.
    store.eval(&format!("[delete(key) for key in keys_of('q/{name}/')]"));
    store.restore(&target, latest).fails_with("is missing");
    store.eval(&format!("delete('q/{name}.complete')"));
    let url = format!("s3://bucket/q/{name}");
    store
        .restore(&target, &url)
        .fails_with("no complete backup");
}

fn backup_without_its_marker_is_restored_by_name(store: &mut Store, name: &str) {
    store.eval(&format!("delete('q/{name}.complete')"));
    let (target, url) = (single(&[]), format!("s3://bucket/q/{name}"));
    let list = |store: &Store| store.command("list-backups s3://bucket/q").succeeds();
    assert_contains!(list(store), &format!("{name} "), " unmarked ");
    let mut latest = store.restore(&target, "--latest s3://bucket/q");
    latest.fails_with(&format!("restore {url}"));
    store.restore(&target, &url).succeeds();
    assert_eq!((tables(&target, "app"), tables(&target, "other")), (1, 1));

    // An interrupted upload or deletion.
    store.eval(&format!("delete('q/{name}/other')"));
    assert_contains!(list(store), " unfinished ");
    store.restore(&target, &url).fails_with("is missing");
}

fn restore_ignores_foreign_objects_with_or_without_a_manifest(store: &mut Store, name: &str) {
    store.eval(&format!(
        "put('q/'), put('q//notes'), put('q/{name}/'), put('q/{name}//notes'), put('q/{name}/.DS_Store', b'x'), put('q/{name}/Thumbs.db', b'x')"
    ));
    let restores = |store: &Store, message: &str| {
        let target = single(&[]);
        let mut restore = store.restore(&target, "--latest s3://bucket/q");
        restore.succeeds_with(message);
        assert_eq!(tables(&target, "app"), 1);
        assert_eq!(tables(&target, &"n".repeat(300)), 1);
    };
    restores(store, name);
    // The layout of earlier releases.
    store.eval(&format!(
        "put('q/{name}.complete', '{name}'), delete('q/{name}/.manifest-journal')"
    ));
    restores(store, "has no manifest");
}

fn signal_removes_the_downloads(store: &mut Store, _: &str) {
    store.eval("faults.add('hold downloads')");
    let dir = tempfile::tempdir().expect("a directory");
    let target = single(&[]);
    let mut restore = store.restore(&target, "--latest s3://bucket/q");
    let mut restore = restore.env("TMPDIR", dir.path()).spawn().expect("started");
    wait_for(TIMEOUT, "a download", || {
        let has_file = |name: &String| !names(&dir.path().join(name)).is_empty();
        names(dir.path()).iter().any(has_file)
    });
    kill(Pid::from_raw(restore.id() as i32), Signal::SIGTERM).expect("sent");
    let status = restore.wait().expect("it ends");
    assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    assert!(names(dir.path()).is_empty());
}

#[test]
fn every_covered_moment_restores_to_a_state_that_existed() {
    let mut store = or_return!(Store::start(&[]));
    check_random_history(&store.location(), 12, |is_down| {
        store.eval(if is_down {
            "faults.add('read only')"
        } else {
            "faults.clear()"
        });
    });
}

#[test]
fn one_full_backup_lasts_through_ten_restarts_and_five_kills() {
    let mut store = or_return!(Store::start(&[]));
    let location = store.location();
    let options = |id| location.options(Options::with_roles(id).latency_ms(50), "1s");
    check_restarts(
        &location,
        &mut testutil::joined((1..=3).map(options)),
        10,
        5,
    );
    // This also counts uploads that were abandoned.
    let begun = "len({one.split('Z')[0] for one in requests if one.startswith('PUT /bucket/p/2')})";
    assert_eq!(store.eval(begun), "1");
}

/// Adds a row, and waits until it is backed up. Returns a time that has it.
fn save(node: &Server, location: &Location, id: i64) -> SystemTime {
    let sql = format!(
        "BEGIN; CREATE TABLE IF NOT EXISTS t (id, v); INSERT INTO t VALUES ({id}, 0); COMMIT"
    );
    pool([node], "app").run(&sql);
    testutil::retry(TIMEOUT, || match location.restore(None)? {
        (state, time) if state["app"].contains_key(&id) => Ok(time),
        other => Err(format!("{other:?}")),
    })
}

#[test]
fn store_that_is_unlike_s3_works_or_is_named_at_the_first_backup() {
    let mut store = or_return!(Store::start(&[]));
    store.eval("faults.update(['unsorted', 'whole objects'])");
    let location = store.location();
    let node = testutil::start(Kind::Dq, location.options(Options::quick(1), "100ms"));
    pool([&node], "app").run("CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
    wait_for_log(TIMEOUT, &node, "supports GetObject with ranges");
    store.eval("faults.remove('whole objects'), faults.add('range with 200')");
    let times = [1, 2, 3].map(|id| save(&node, &location, id));
    assert_contains!(node.log(), "does not sort its keys");
    let (state, _) = location.restore(Some(times[1])).expect("restored");
    assert_eq!(state["app"].len(), 2);
}

#[test]
fn tick_without_a_response_is_sent_again_and_a_damaged_one_is_refused() {
    let mut store = or_return!(Store::start(&[]));
    let location = store.location();
    let mut node = testutil::start(Kind::Dq, location.options(Options::quick(1), "50ms"));
    let first = save(&node, &location, 0);
    store.eval("faults.add('hold one tick')");
    save(&node, &location, 1);
    let last = save(&node, &location, 2);
    node.kill().expect("killed");
    assert_eq!(store.eval("requests.count('PUT ' + held[0]) > 1"), "True");
    assert_eq!(location.periods("restorable"), [(first, last)]);
    let key = "keys_of('p/changes/')[-2]";
    for damage in [
        format!("put({key}, get({key})[:-1])"),
        format!("delete({key})"),
    ] {
        store.eval(&damage);
        let error = location.restore(None).expect_err("damaged");
        assert_contains!(
            error,
            &format!("nearest restorable time is {}", text(first))
        );
    }
}

/// Returns the time up to which `status` calls the backup restorable, rounded down to a second.
fn restorable_until(node: &Server) -> Option<SystemTime> {
    let status = testutil::cluster([node]).status_at(node.address()).ok()??;
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs(status.report.host?.restorable_until?))
}

#[test]
fn every_restorable_time_is_exact_behind_a_faulty_proxy() {
    let mut store = or_return!(Store::start(&[]));
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    println!("DQ_SEED={seed}");
    let direct = store.location();
    let url = store.eval(&format!("start_proxy({seed})"));
    store.set("AWS_ENDPOINT_URL_S3", url);
    // These words occur in the texts of errors.
    let [direct, faulty] = [direct, store.location()].map(|it| Location {
        path: "s3://bucket/certificate-redirect-InternalError".to_owned(),
        ..it
    });
    let mut node = testutil::start(Kind::Dq, faulty.options(Options::quick(1), "200ms"));
    pool([&node], "app").run("CREATE TABLE t (id, v, padding)");
    wait_for(TIMEOUT, "a full backup", || {
        restorable_until(&node).is_some()
    });

    // Each row is written in a second of its own, so that `status` tells when its tick is stored.
    let write = |node: &Server, id: usize, padding: u32| {
        next_second();
        let before = restorable_until(node);
        pool([node], "app").run(&format!(
            "INSERT INTO t VALUES ({id}, 0, randomblob({padding}))"
        ));
        wait_for(TIMEOUT, "a tick", || restorable_until(node) > before);
        let (state, time) = direct.restore(None).expect("it was called restorable");
        assert!(state["app"].keys().copied().eq(0..=id as i64), "{state:?}");
        (state, time)
    };
    let mut states = Vec::new();
    let all = "proxies[0].seen >= {'drop', 'lose', 'cut', 'busy', 'stall', 'delete'}";
    while states.len() < 2 || store.eval(all) != "True" {
        states.push(write(&node, states.len(), 1));
        node.kill().expect("killed");
        testutil::lead_again(&mut node);
        wait_for(TIMEOUT, "a bridge", || restorable_until(&node).is_some());
    }
    // More than the proxy takes in one request.
    states.push(write(&node, states.len(), 9 << 20));
    node.kill().expect("killed");
    assert_eq!(store.eval("'overwrite' in proxies[0].seen"), "True");

    faulty.command(&["list-backups", "--verify"]).succeeds();
    assert_eq!(direct.full_backups().len(), 1);
    for (before, (state, time)) in (0..).zip(states) {
        assert_eq!(faulty.restore(Some(time)).expect("covered").0, state);
        let earlier = direct
            .restore(Some(time - Duration::from_millis(1)))
            .expect("covered")
            .0;
        assert!(earlier["app"].keys().copied().eq(0..before), "{earlier:?}");
    }
}

#[test]
fn ticks_expire_with_their_backups() {
    let mut store = or_return!(Store::start(&[]));
    let orphan = "p/changes/0123456789abcdef";
    store.eval(&format!(
        "put('{orphan}/notes'), [put(f'{orphan}/{{n:012}}-2020-01-01T00-00-00.000Z') for n in range(1, 71)]"
    ));
    let location = store.location();
    let options = Options::quick(1).with(&["--backup-every=1s", "--backup-keep=2"]);
    let mut node = testutil::start(Kind::Dq, location.options(options, "50ms"));
    pool([&node], "app").run("CREATE TABLE t (id, v)");
    let deleted =
        "len({one for one in requests if one.startswith('DELETE /bucket/p/changes')}) > 72";
    wait_for(TIMEOUT, "an expired tick", || store.eval(deleted) == "True");
    node.stop().expect("it stops");
    assert_eq!(
        store.eval(&format!("keys_of('{orphan}')")),
        format!("['{orphan}/notes']")
    );
    location.restore(None).expect("restorable");
}

#[test]
fn retention_ignores_folder_markers_and_invalid_keys() {
    let mut store = or_return!(Store::start(&[]));
    let old = "p/2020-01-01T00-00-00Z";
    let foreign = ["/", "//notes", "/b//c", "/tab\\t"].map(|end| format!("'{old}{end}'"));
    let foreign = foreign.join(", ");
    store.eval(&format!(
        "[put(key) for key in [{foreign}, 'p//x', 'p/2\\t/x', '{old}/a', '{old}/z']]"
    ));
    assert_contains!(store.list().succeeds(), "2020-01-01T00-00-00Z.unfinished");
    let mut node = store.node();
    pool([&node], "app").run("CREATE TABLE t (a)");
    wait_for(TIMEOUT, "a backup", || !made(&node).is_empty());
    node.stop().expect("it stops");
    assert!(
        !node.log().contains("cannot delete old backups"),
        "{}",
        node.log()
    );
    assert_eq!(
        store.eval(&format!("keys_of('{old}')")),
        format!("[{foreign}]")
    );
    let listed = store.list().succeeds();
    assert!(
        listed.contains(" complete ") && !listed.contains("2020-"),
        "{listed}"
    );
}

#[test]
fn extreme_database_names_round_trip() {
    let mut store = or_return!(Store::start(&[]));
    let databases: [&[u8]; 7] = [
        b"sales\\europe",
        b"space ",
        b"a+b&c?d#e<f>%41",
        b".manifest-journal.x",
        "\u{ffff}".as_bytes(),
        &[b'n'; 504],
        &[0xff; 504],
    ];
    let name = store.back_up(&databases);
    // moto accepts these, but other stores do not.
    let is_portable = "all(len(key) < 1024 and chr(92) not in key for key in keys_of(''))";
    assert_eq!(store.eval(is_portable), "True");
    let target = single(&[]);
    let url = format!("s3://bucket/q/{name}/");
    store.restore(&target, &url).succeeds();
    for (index, name) in databases.iter().enumerate() {
        let found = named(&target, name).number("SELECT a FROM t");
        assert_eq!(found, index as i64);
    }
}

#[test]
fn stopping_node_aborts_its_upload() {
    let mut store = or_return!(Store::start(&[]));
    store.eval("faults.add('hold parts')");
    let mut node = store.node();
    pool([&node], "app").run(LARGE);
    wait_for(TIMEOUT, "a part", || store.eval("len(held)") != "0");
    assert_eq!(store.eval("uploads()"), "1");
    node.stop().expect("it stops");
    wait_for(TIMEOUT, "no upload", || store.eval("uploads()") == "0");
}

#[test]
fn each_request_of_a_backup_may_fail() {
    let mut store = or_return!(Store::start(&[]));
    store.eval("faults.update(['refuse', 'read only'])");
    let mut node = store.node();
    pool([&node], "app").run(LARGE);
    store.eval("faults.remove('read only')");
    wait_for_log(TIMEOUT, &node, " is in s3://");
    let attempts: usize = store
        .eval("len(requests_by_backup)")
        .parse()
        .expect("a number");
    assert!(attempts > 8, "{attempts}");
    assert_contains!(node.log(), "refused by the test");
    store.eval("faults.clear()");
    let first = made(&node).remove(0);
    let before = |marker: &str| {
        format!("[key for key in keys_of('p/2') if key < 'p/{first}' and '{marker}' in key]")
    };
    // No failed attempt counts as a backup, and the first good one has deleted what they left, unless only the marker
    // is missing.
    assert_eq!(store.eval(&before(".complete")), "[]");
    let is_whole = "key.rsplit('/', 1)[0] + '/.manifest-journal' in keys_of('p/2')";
    let partial = format!("[key for key in {} if not {is_whole}]", before("/"));
    assert_eq!(store.eval(&partial), "[]");
    let left = "[one for one in s3.list_multipart_uploads(Bucket='bucket').get('Uploads', []) if one['Key'] < ";
    assert_eq!(store.eval(&format!("{left}'p/{first}']")), "[]");
    node.stop().expect("it stops");
    let target = single(&[]);
    let latest = format!("--latest {LOCATION}");
    store.restore(&target, &latest).succeeds();
    let size = pool([&target], "app").number("SELECT length(a) FROM t");
    assert_eq!(size, 9 << 20);
}

#[test]
fn settings_are_trimmed_and_checked_before_the_node_starts() {
    let mut store = or_return!(Store::start(&[]));
    store.set("AWS_ACCESS_KEY_ID", "dummy\n");
    // Plain HTTP needs no CA certificates.
    let dir = tempfile::tempdir().expect("a directory");
    store.set("SSL_CERT_FILE", "/dev/null");
    store.set("SSL_CERT_DIR", dir.path());
    store.list().fails_with("has no scheduled backups");
    store
        .command("list-backups s3://absent")
        .fails_with("create the bucket");

    // The port stays taken, so a node that accepted its settings would fail with another message.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let run = format!("run --address {address} --backup-to {LOCATION} --dir");
    for (endpoint, message) in [
        (address.clone(), "AWS_ENDPOINT_URL_S3 is not a URL"),
        (format!("https://{address}"), "install ca-certificates"),
    ] {
        store.set("AWS_ENDPOINT_URL_S3", endpoint);
        let data = dir.path().join("data");
        store.command(&run).arg(&data).fails_with(message);
        assert!(!data.exists());
    }
}

#[test]
fn private_ca_is_trusted_through_the_bundle() {
    dq_blackbox::needs!("openssl");
    let dir = tempfile::tempdir().expect("a directory");
    let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2";
    for arguments in [
        "-subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign",
        "-subj /CN=other -keyout other.key -out other.crt",
        "-subj /CN=store -keyout store.key -out store.crt -CA ca.crt -CAkey ca.key \
         -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ] {
        let mut openssl = Command::new("openssl");
        openssl.args(new.split(' ')).args(arguments.split(' '));
        openssl.current_dir(dir.path()).succeeds();
    }
    let [cert, key, ca] = ["store.crt", "store.key", "ca.crt"].map(|name| dir.path().join(name));
    let mut store = or_return!(Store::start(&[&cert, &key, &ca]));
    store.set("AWS_CA_BUNDLE", dir.path().join("other.crt"));
    store.list().fails_with("set AWS_CA_BUNDLE");
    store.set("AWS_CA_BUNDLE", ca);
    let name = store.back_up(&[b"app"]);
    store.list().succeeds_with(&name);
}
