//! Access control for HTTP: certificates, passwords, and their withdrawal.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dq_blackbox::assert_contains;
use dq_blackbox::http::{JSON, Response, get, parse, request, start_with};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{TIMEOUT, add_voters, store, wait_for_log, wait_until};
use dq_blackbox::tls::Files;
use dq_client::{Cluster, Config};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};
use tempfile::TempDir;

/// The password of every user.
const PASSWORD: &str = "dummy-pa55word";

/// A kind of client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Who {
    Anonymous,
    Certificate(&'static str),
    User(&'static str),
    /// A user name and a password.
    Login(&'static str, &'static str),
    /// A certificate and a user.
    Both(&'static str, &'static str),
}

use Who::{Anonymous, Both, Certificate, Login, User};

trait Stream: Read + Write {}
impl<S: Read + Write> Stream for S {}

fn user(name: &str, permissions: &[&str], databases: &[&str]) -> Value {
    json!({"username": name, "password": PASSWORD, "perms": permissions, "databases": databases})
}

fn usual_users() -> Vec<Value> {
    vec![
        user("reader", &["query", "ui"], &["sales"]),
        user("writer", &["query", "execute", "ui"], &["sales"]),
        json!({"username": "admin", "password": PASSWORD, "perms": ["all"]}),
    ]
}

/// The files of a cluster: certificates, a revocation list and passwords.
struct Site {
    dir: TempDir,
    has_tls: bool,
}

impl Site {
    fn plain(users: &[Value]) -> Site {
        let dir = tempfile::tempdir().expect("a directory");
        let site = Site {
            dir,
            has_tls: false,
        };
        site.set_users(users);
        site
    }

    fn with_tls(users: &[Value]) -> Site {
        let site = Site {
            has_tls: true,
            ..Site::plain(users)
        };
        for arguments in [
            "ca",
            "node node 127.0.0.1",
            "client reader --read sales",
            "client writer --write sales",
            "client other --write other",
            "client admin --admin",
            "client revoked --admin",
            "revoke revoked.crt",
        ] {
            site.cert(arguments);
        }
        dq_blackbox::tls::Files::issue_without_rights(site.dir.path(), "unrestricted");
        site
    }

    fn cert(&self, arguments: &str) {
        let mut command = dq_server(["cert"]);
        command
            .args(arguments.split(' '))
            .current_dir(&self.dir)
            .succeeds();
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn files(&self, name: &str) -> Files {
        Files {
            cert: self.path(&format!("{name}.crt")).into(),
            key: self.path(&format!("{name}.key")).into(),
            ca: self.path("ca.crt").into(),
        }
    }

    fn set_users(&self, users: &[Value]) {
        self.set_file(&json!(users).to_string());
    }

    fn set_file(&self, text: &str) {
        fs::write(self.path("new"), text).expect("written");
        fs::rename(self.path("new"), self.path("users.json")).expect("renamed");
    }

    fn options(&self, id: u64) -> Options {
        let options = Options::quick(id);
        if !self.has_tls {
            return options;
        }
        let options = options.tls(&self.files("node"));
        options.with(&["--tls-crl", &self.path("ca.crl")])
    }

    fn start(&self, options: Options) -> Node<'_> {
        let (server, http) = start_with(options.with(&["--http-auth", &self.path("users.json")]));
        Node {
            site: self,
            server,
            http,
        }
    }

    /// Starts a node with some data.
    fn single(&self) -> Node<'_> {
        let node = self.start(self.options(1));
        node.fill();
        node
    }

    /// Starts a leader and a follower. They are slow to start an election, so that they keep these roles.
    fn pair(&self) -> [Node<'_>; 2] {
        let nodes = [1, 2].map(|id| self.start(self.options(id).latency_ms(500)));
        let config = Config::new().tls(self.files("node").config());
        let cluster = Cluster::new(config, store([&nodes[0].server]));
        add_voters(&cluster, std::slice::from_ref(&nodes[1].server));
        nodes[0].fill();
        nodes
    }
}

struct Node<'s> {
    site: &'s Site,
    server: Server,
    http: String,
}

impl Node<'_> {
    fn fill(&self) {
        for database in ["sales", "secret"] {
            let create = [
                "CREATE TABLE IF NOT EXISTS t (a PRIMARY KEY)",
                "REPLACE INTO t VALUES (1)",
            ];
            let create = || self.sql(User("admin"), &format!("execute?db={database}"), &create);
            wait_until(TIMEOUT, create, |done| !done.body.contains("error"));
        }
    }

    /// Connects, and sends a request. Errors show as a missing response.
    fn begin(&self, who: Who, method: &str, path: &str, body: &str) -> Box<dyn Stream> {
        let mut stream = self.connect(who);
        let _ = stream.write_all(format_request(who, method, path, body).as_bytes());
        stream
    }

    fn connect(&self, who: Who) -> Box<dyn Stream> {
        let socket = TcpStream::connect(&self.http).expect("it listens");
        socket.set_read_timeout(Some(TIMEOUT)).expect("set");
        if !self.site.has_tls {
            return Box::new(socket);
        }
        let config = if let Certificate(name) | Both(name, _) = who {
            self.site.files(name).config().client()
        } else {
            let mut roots = RootCertStore::empty();
            let ca = CertificateDer::from_pem_file(self.site.path("ca.crt"));
            roots.add(ca.expect("a certificate")).expect("a CA");
            #[allow(deprecated, reason = "the same provider as in dq-tls")]
            let builder = ClientConfig::builder();
            Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
        };
        let tls = ClientConnection::new(config, "127.0.0.1".try_into().expect("an address"));
        Box::new(StreamOwned::new(tls.expect("a connection"), socket))
    }

    /// Returns the status of the response, or 0 if there is none.
    fn status(&self, who: Who, method: &str, path: &str, body: &str) -> u16 {
        let head = read_until(&mut self.begin(who, method, path, body), "\r\n\r\n");
        head.map_or(0, |head| head[9..12].parse().expect("a status"))
    }

    fn ask(&self, who: Who, method: &str, path: &str, body: &str) -> Response {
        let mut response = Vec::new();
        // TLS may end without its closing message. `parse` checks the length.
        let _ = self
            .begin(who, method, path, body)
            .read_to_end(&mut response);
        parse(&String::from_utf8(response).expect("text"))
    }

    fn sql(&self, who: Who, route: &str, statements: &[&str]) -> Response {
        self.ask(
            who,
            "POST",
            &format!("/db/{route}"),
            &json!(statements).to_string(),
        )
    }

    /// Opens a watch stream, and reads its first event.
    fn watch(&self, who: Who) -> Box<dyn Stream> {
        let mut stream = self.begin(who, "GET", "/db/watch?db=sales&q=SELECT+max(a)+FROM+t", "");
        read_until(&mut stream, "[[1]]").expect("an event");
        stream
    }
}

fn format_request(who: Who, method: &str, path: &str, body: &str) -> String {
    let login = match who {
        Anonymous | Certificate(_) => return request(method, path, &[JSON], body),
        User(name) | Both(_, name) => format!("{name}:{PASSWORD}"),
        Login(name, password) => format!("{name}:{password}"),
    };
    let login = format!("Authorization: Basic {}", STANDARD.encode(login));
    request(method, path, &[JSON, &login], body)
}

/// Reads up to and including `end`. Returns `None` if the connection closes first.
#[track_caller]
fn read_until(stream: &mut dyn Read, end: &str) -> Option<String> {
    let (mut read, mut byte) = (Vec::new(), [0]);
    let began = Instant::now();
    while !read.ends_with(end.as_bytes()) {
        // Heartbeats keep a stream from timing out.
        assert!(began.elapsed() < TIMEOUT, "no {end:?}, and still open");
        match stream.read_exact(&mut byte) {
            Ok(()) => read.push(byte[0]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                panic!("no {end:?}, and still open")
            }
            Err(_) => return None,
        }
    }
    Some(String::from_utf8(read).expect("text"))
}

#[track_caller]
fn assert_closes(mut stream: Box<dyn Stream>) {
    assert_eq!(read_until(&mut stream, "data:"), None);
}

const SELECT: &str = r#"["SELECT * FROM t"]"#;
const REPLACE: &str = r#"["REPLACE INTO t VALUES (1)"]"#;

/// Every route: its method, its path, a body, the permission that it needs, and its status with that permission. The
/// requests of the console and for membership changes are invalid, so that the cluster stays as it is.
const ROUTES: &[(&str, &str, &str, &str, u16)] = &[
    ("GET", "/", "", "ui", 200),
    ("GET", "/page.json", "", "ui", 200),
    ("GET", "/page/alive", "", "ui", 200),
    ("POST", "/page/run", "SELECT 1", "query", 400),
    ("DELETE", "/page/run", "", "query", 400),
    ("GET", "/metrics", "", "status", 200),
    ("GET", "/livez", "", "ready", 200),
    ("GET", "/readyz", "", "ready", 200),
    ("GET", "/status", "", "status", 200),
    ("GET", "/nodes", "", "status", 200),
    ("GET", "/leader", "", "status", 200),
    ("POST", "/leader", "[]", "leader-ops", 400),
    ("DELETE", "/remove", "[]", "remove", 400),
    ("GET", "/db/query", "", "query", 200),
    ("POST", "/db/query", SELECT, "query", 200),
    ("POST", "/db/request", SELECT, "query", 200),
    ("POST", "/db/execute", REPLACE, "execute", 200),
    ("GET", "/db/watch", "", "query", 200),
    ("GET", "/db/backup", "", "backup", 200),
    (
        "POST",
        "/db/load",
        "REPLACE INTO t VALUES (1);",
        "load",
        200,
    ),
];

#[test]
fn table_has_every_route() {
    let router = include_str!("../../src/http/router.rs");
    let (_, table) = router.split_once("const ROUTES").expect("a table");
    let (table, _) = table.split_once("];").expect("its end");
    let strings: Vec<&str> = table.split('"').skip(1).step_by(2).collect();
    let served: BTreeSet<_> = strings.chunks(2).map(|pair| (pair[0], pair[1])).collect();
    assert_eq!(
        served,
        ROUTES.iter().map(|route| (route.0, route.1)).collect()
    );
}

#[test]
fn every_route_checks_every_kind_of_client() {
    const ALL: &str = "ui status ready query backup execute load remove leader-ops";
    // Each client, with what it may do with the database `sales`, and its status otherwise.
    let mut clients = vec![
        (Anonymous, "", 401),
        (Certificate("reader"), "ui status ready query backup", 403),
        (
            Certificate("writer"),
            "ui status ready query backup execute",
            403,
        ),
        (Certificate("other"), "ui status ready", 403),
        (Certificate("admin"), ALL, 403),
        (Certificate("unrestricted"), ALL, 403),
        (Certificate("node"), ALL, 403),
        (Certificate("revoked"), "", 0),
        (User("reader"), "ui query", 403),
        (User("writer"), "ui query execute", 403),
        (User("other"), "ui status ready", 403),
        (User("admin"), ALL, 403),
        (Both("admin", "reader"), "ui query", 403),
        (Both("revoked", "admin"), "", 0),
        (Login("other", "wrong"), "", 401),
    ];
    let mut users = usual_users();
    users.push(user("other", &["all"], &["other"]));
    for permission in ALL.split(' ') {
        users.push(user(permission, &[permission], &["sales"]));
        clients.insert(0, (User(permission), permission, 403));
    }
    let site = Site::with_tls(&users);
    let nodes = site.pair();
    for node in &nodes {
        for &(who, permissions, refusal) in &clients {
            for &(method, path, body, needed, success) in ROUTES {
                let is_allowed = permissions.split(' ').any(|it| it == needed);
                let path = format!("{path}?db=sales&q=SELECT+1");
                // A node that is starved of CPU may be unavailable for a moment, and wrong passwords reach the limit.
                let status = || node.status(who, method, &path, body);
                let status = wait_until(TIMEOUT, status, |status| *status != 503);
                let wanted = if is_allowed { success } else { refusal };
                let is_limited = status == 429 && matches!(who, Login(..));
                let id = node.server.id();
                assert!(
                    status == wanted || is_limited,
                    "{who:?} on node {id}: {method} {path}: {status}"
                );
            }
        }
        assert_eq!(node.status(Anonymous, "HEAD", "/status", ""), 401);
        assert_eq!(node.status(Anonymous, "GET", "/page/main.js", ""), 401);
        // The first value counts, for the check and for the query alike.
        let twice = |first, second| format!("/db/query?db={first}&db={second}&q=SELECT+1");
        assert_eq!(
            node.status(User("reader"), "GET", &twice("secret", "sales"), ""),
            403
        );
        assert_eq!(
            node.status(User("reader"), "GET", "/db/query?q=SELECT+1", ""),
            403
        );
    }
    // Narrow permissions suffice for the real thing.
    let dump = "/db/backup?db=sales&fmt=sql";
    let mut dump = nodes[1].begin(User("backup"), "GET", dump, "");
    assert_contains!(
        read_until(&mut dump, "COMMIT;").expect("a dump"),
        "CREATE TABLE t"
    );
    let removed = nodes[0].ask(User("remove"), "DELETE", "/remove", r#"{"id": "2"}"#);
    assert_eq!(removed.status, 200, "{removed:?}");
}

#[test]
fn certificates_are_checked_without_password_file() {
    let site = Site::with_tls(&[]);
    let (server, http) = start_with(site.options(1));
    let node = Node {
        site: &site,
        server,
        http,
    };
    for (who, status) in [
        (Anonymous, 0),
        (User("admin"), 0),
        (Certificate("reader"), 403),
        (Both("reader", "admin"), 403),
        (Both("writer", "unknown"), 200),
    ] {
        assert_eq!(
            node.status(who, "POST", "/db/execute?db=sales", "[\"SELECT 1\"]"),
            status,
            "{who:?}"
        );
    }
    let refused = node.sql(Certificate("reader"), "execute?db=sales", &["SELECT 1"]);
    assert_contains!(
        refused.body,
        r#"missing write access to database \"sales\""#
    );
}

#[test]
fn reader_cannot_write_by_any_sql() {
    let site = Site::with_tls(&usual_users());
    let nodes = site.pair();
    let state = "SELECT (SELECT group_concat(a) FROM t), (SELECT group_concat(name) FROM sqlite_schema), * \
                 FROM pragma_user_version, pragma_schema_version";
    let state = || nodes[0].sql(User("admin"), "query?db=sales", &[state]).body;
    let before = state();
    assert_contains!(before, r#""values":[["1","#);
    for node in &nodes {
        for who in [User("reader"), Certificate("reader")] {
            for route in [
                "query?",
                "request?",
                "request?transaction&",
                "request?level=none&",
            ] {
                for sql in [
                    "INSERT INTO t VALUES (2)",
                    "SELECT 1; DELETE FROM t RETURNING a",
                    "PRAGMA query_only = OFF; DROP TABLE t",
                    "PRAGMA user_version = 7",
                    "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT",
                    "VACUUM",
                ] {
                    let response = node.sql(who, &format!("{route}db=sales"), &[sql]);
                    assert_contains!(response.body, "\"error\"");
                }
            }
            let refused = node.sql(who, "request?db=sales", &["SELECT 1", "DELETE FROM t"]);
            assert_eq!(refused.status, 403, "{refused:?}");
        }
    }
    assert_eq!(state(), before);
}

#[test]
fn pooled_sessions_carry_no_rights_or_state() {
    let site = Site::with_tls(&usual_users());
    let nodes = site.pair();
    let delete = ["BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT"];
    thread::scope(|scope| {
        for node in &nodes {
            for who in [
                User("admin"),
                User("writer"),
                Certificate("writer"),
                User("reader"),
            ] {
                scope.spawn(move || {
                    // On a slow machine, a statement may find the database locked.
                    let run = |sql: &str, wanted: &str| {
                        let run = || node.sql(who, "request?db=sales", &[sql]).body;
                        let body = wait_until(TIMEOUT, run, |body| !body.contains("locked"));
                        assert_contains!(body, wanted);
                    };
                    for round in 0..10 {
                        let insert =
                            format!("REPLACE INTO t VALUES ('{who:?} {} {round}')", node.http);
                        let is_reader = who == User("reader");
                        run(
                            &insert,
                            if is_reader {
                                "not authorized"
                            } else {
                                "rows_affected"
                            },
                        );
                        run(
                            "SELECT count(*), last_insert_rowid() FROM sqlite_temp_schema",
                            "[[0,0]]",
                        );
                        node.sql(who, "request?db=sales", &["CREATE TEMP TABLE mine (a)"]);
                        if who != User("admin") {
                            run(delete[0], "not authorized");
                        }
                    }
                });
            }
        }
    });
    let count = || nodes[1].sql(User("admin"), "query?db=sales", &["SELECT count(*) FROM t"]);
    assert_contains!(count().body, "[[61]]");
    nodes[1].sql(User("admin"), "execute?db=sales", &delete);
    assert_contains!(count().body, "no such table");
}

#[test]
fn each_request_of_connection_has_own_rights() {
    let site = Site::plain(&usual_users());
    let node = site.single();
    let mut stream = node.connect(Anonymous);
    for (who, status) in [
        (User("admin"), 200),
        (Anonymous, 401),
        (User("reader"), 403),
        (User("writer"), 200),
    ] {
        let request = format_request(who, "POST", "/db/execute?db=sales", REPLACE);
        let request = request.replace("Connection: close\r\n", "");
        stream.write_all(request.as_bytes()).expect("sent");
        read_until(&mut stream, "HTTP/1.1 ").expect("a response");
        assert_eq!(
            read_until(&mut stream, " "),
            Some(format!("{status} ")),
            "{who:?}"
        );
    }
}

#[test]
fn dashboard_shows_only_readable_databases() {
    let site = Site::with_tls(&usual_users());
    let node = site.start(site.options(1).with(&["--slow-statement-ms", "1"]));
    node.fill();
    let count =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM";
    let _running = ["sales", "secret"].map(|database| {
        let slow = format!("{count} (SELECT i FROM n LIMIT 300000)");
        node.sql(User("admin"), &format!("query?db={database}"), &[&slow]);
        let path = format!("/db/query?db={database}&timeout=10m");
        node.begin(
            User("admin"),
            "POST",
            &path,
            &json!([format!("{count} n")]).to_string(),
        )
    });
    let page = |who| node.ask(who, "GET", "/page.json", "").body;
    let lists_with = |page: &str, database: &str| {
        let page: Value = serde_json::from_str(page).expect("JSON");
        let lists = ["databases", "statements", "slow"].map(|list| page[list].to_string());
        lists.iter().filter(|list| list.contains(database)).count()
    };
    wait_until(
        TIMEOUT,
        || page(User("admin")),
        |page| lists_with(page, "secret") == 3,
    );
    for who in [User("reader"), Certificate("reader")] {
        let page = wait_until(TIMEOUT, || page(who), |page| lists_with(page, "sales") == 3);
        assert!(!page.contains("secret"), "{page}");
        assert_contains!(page, r#""sql":"sales""#);
    }
    for path in ["/page.json", "/status", "/metrics"] {
        let body = node.ask(Certificate("other"), "GET", path, "").body;
        assert!(
            !body.contains("secret") && !body.contains("sales"),
            "{body}"
        );
    }
}

#[test]
fn star_user_applies_to_every_request() {
    let mut users = usual_users();
    users.push(
        json!({"username": "*", "perms": ["ready", "query", "join"], "databases": ["public"]}),
    );
    let site = Site::plain(&users);
    let node = site.single();
    for (who, route, status) in [
        (Anonymous, "query?db=public", 200),
        (Anonymous, "query?db=sales", 401),
        (Anonymous, "execute?db=public", 401),
        (User("writer"), "query?db=public", 200),
        (User("writer"), "execute?db=public", 403),
        (Login("writer", "wrong"), "query?db=public", 401),
    ] {
        assert_eq!(
            node.sql(who, route, &["SELECT 1"]).status,
            status,
            "{who:?}: {route}"
        );
    }
    assert_eq!(get(&node.http, "/readyz").status, 200);
}

#[test]
fn reload_closes_only_connections_that_lost_rights() {
    let names = ["kept", "removed", "narrowed", "changed"];
    let mut users = usual_users();
    users.extend(names.map(|name| user(name, &["query"], &["sales"])));
    users.push(json!({"username": "*", "perms": ["query"], "databases": ["public"]}));
    let site = Site::with_tls(&users);
    let node = site.single();
    let [mut kept, removed, narrowed, changed] = names.map(|name| node.watch(User(name)));
    let [mut valid, revoked] = ["writer", "reader"].map(|name| node.watch(Certificate(name)));
    let mut anonymous = node.begin(Anonymous, "GET", "/db/watch?db=public&q=SELECT+1", "");
    read_until(&mut anonymous, "[[1]]").expect("an event");

    users = usual_users();
    users.push(user("kept", &["query", "status"], &["sales", "more"]));
    users.push(user("narrowed", &["query"], &["other"]));
    users.push(json!({"username": "changed", "password": "dummy-new", "perms": ["query"]}));
    site.set_users(&users);
    for stream in [removed, narrowed, changed, anonymous] {
        assert_closes(stream);
    }
    for (who, status) in [
        (User("removed"), 401),
        (User("narrowed"), 403),
        (User("changed"), 401),
        (Login("changed", "dummy-new"), 200),
    ] {
        assert_eq!(
            node.sql(who, "query?db=sales", &["SELECT 1"]).status,
            status,
            "{who:?}"
        );
    }

    site.cert("revoke reader.crt");
    assert_closes(revoked);
    assert_eq!(node.status(Certificate("reader"), "GET", "/status", ""), 0);

    node.server.reload().expect("a signal");
    let reloads = || node.server.log().matches("users.json: reloaded").count();
    wait_until(TIMEOUT, reloads, |count| *count == 2);
    node.sql(
        User("writer"),
        "execute?db=sales",
        &["INSERT INTO t VALUES (2)"],
    );
    for stream in [&mut kept, &mut valid] {
        read_until(stream, "[[2]]").expect("it is still open");
    }
}

#[test]
fn invalid_file_admits_no_password_until_it_is_corrected() {
    let mut users = usual_users();
    users.push(user("leaving", &["query"], &["sales"]));
    let site = Site::with_tls(&users);
    let node = site.single();
    let status = |who| node.sql(who, "query?db=sales", &["SELECT 1"]).status;
    let stream = node.watch(User("leaving"));

    site.set_file("[{\"username\": \"kept\",\n\"password\": 31415926}]");
    wait_for_log(
        TIMEOUT,
        &node.server,
        "users.json: unexpected or missing key or value at line 2",
    );
    assert_closes(stream);
    assert_eq!(status(User("leaving")), 503);
    assert_eq!(status(Certificate("writer")), 200);

    site.set_users(&usual_users());
    wait_until(TIMEOUT, || status(User("writer")), |it| *it == 200);
    assert_eq!(status(User("leaving")), 401);
    assert!(!node.server.log().contains("31415926"));
}

#[test]
fn invalid_file_leaves_visitors_only_the_probes() {
    let mut users = usual_users();
    users.push(json!({"username": "*", "perms": ["all"]}));
    let site = Site::plain(&users);
    let node = site.single();
    let query = || node.sql(Anonymous, "query?db=sales", &["SELECT 1"]).status;
    let status = || dq_server(["status", "--server", node.server.address()]).ends();
    let stream = node.watch(Anonymous);

    site.set_file(&json!(usual_users()).to_string().replace("}]", "},]"));
    assert_closes(stream);
    assert_eq!(query(), 401);
    assert_eq!(node.status(Anonymous, "GET", "/readyz", ""), 200);
    let (_, said) = wait_until(TIMEOUT, status, |(code, _)| *code == Some(1));
    assert_contains!(said, "Needs attention", "its password file is invalid");

    site.set_users(&users);
    wait_until(TIMEOUT, query, |it| *it == 200);
    wait_until(TIMEOUT, status, |(code, _)| *code == Some(0));
}

#[test]
fn refusals_are_explained_counted_and_logged_without_secrets() {
    let site = Site::plain(&usual_users());
    let metrics = free_address().expect("a port");
    let mut options = site.options(1).with(&["--metrics", &metrics]);
    options
        .environment
        .push(("RUST_LOG".into(), "debug".into()));
    let node = site.start(options);
    let refused = node.sql(User("reader"), "execute?db=sales", &["SELECT 1"]);
    assert_contains!(
        refused.body,
        r#"missing permission \"execute\" for database \"sales\""#
    );
    wait_for_log(TIMEOUT, &node.server, r#"HTTP user "reader" at 127.0.0.1"#);
    // The node logs one refusal a second.
    thread::sleep(Duration::from_secs(2));
    for who in [Login("dummy-typo", "reader"), Anonymous] {
        let refused = node.ask(who, "GET", "/", "");
        assert_eq!(refused.status, 401);
        assert_contains!(refused.head, "\r\nWww-Authenticate: Basic realm=");
    }
    wait_for_log(
        TIMEOUT,
        &node.server,
        "HTTP client at 127.0.0.1: wrong user name or password",
    );
    let mut count = 3;
    let guess = || {
        count += 1;
        node.ask(Login("writer", "dummy-guess"), "GET", "/", "")
    };
    let limited = wait_until(TIMEOUT, guess, |response| response.status != 401);
    assert_eq!(limited.status, 429);
    assert_contains!(limited.head, "\r\nRetry-After: 1");
    assert_eq!(node.status(User("reader"), "GET", "/", ""), 200);
    let counted = format!("\ndq_access_refusals_total {count}\n");
    wait_until(
        TIMEOUT,
        || get(&metrics, "/metrics").body,
        |all| all.contains(&counted),
    );
    let login = || node.status(User("writer"), "GET", "/", "");
    wait_until(TIMEOUT, login, |status| *status == 200);
    let log = node.server.log();
    assert!(!log.contains("dummy-") && !log.contains("Basic "), "{log}");
}

fn hash_password(site: &Site, input: &str) -> Command {
    fs::write(site.path("input"), input).expect("written");
    let mut command = dq_server(["hash-password", "--cost", "4"]);
    command.stdin(fs::File::open(site.path("input")).expect("opened"));
    command
}

#[test]
fn bcrypt_hashes_are_accepted() {
    let site = Site::plain(&[]);
    for input in ["", "\n", "x\0x", &"x".repeat(73)] {
        hash_password(&site, input).fails_with("1 to 72 bytes long");
    }
    let own = hash_password(&site, &format!("{PASSWORD}\r\n")).succeeds();
    assert!(own.starts_with("$2b$04$"), "{own}");
    // From libxcrypt, in the form that `htpasswd -B` writes.
    let foreign = "$2y$05$abcdefghijklmnopqrstuux6JYB1PMcMIxBW2.NdxKWfqVhc2nn8m";
    let entry = |name, hash| json!({"username": name, "password": hash, "perms": ["ui"]});
    site.set_users(&[entry("own", own.trim()), entry("foreign", foreign)]);
    let node = site.start(site.options(1));
    for (who, status) in [
        (Login("foreign", foreign), 401),
        (User("foreign"), 200),
        (User("own"), 200),
        (Login("own", "wrong"), 401),
    ] {
        assert_eq!(node.status(who, "GET", "/", ""), status, "{who:?}");
    }
}

/// The hash of [`PASSWORD`] at cost 10.
const HASH: &str = "$2b$10$dcZK/6yeyj3SpmC1ftmHCeegyfvR2TukhpCYDwP1SYPqiiSxqkL1u";

fn user_with(name: &str, password: &str) -> Value {
    json!({"username": name, "password": password, "perms": ["ui"]})
}

#[test]
fn hash_matches_only_whole_password() {
    let long: &str = "x".repeat(73).leak();
    let site = Site::plain(&[]);
    let entry = |name, password| user_with(name, hash_password(&site, password).succeeds().trim());
    site.set_users(&[entry("long", &long[..72]), entry("short", "x")]);
    let node = site.start(site.options(1));
    for (who, status) in [
        (Login("long", long), 401),
        (Login("long", &long[..72]), 200),
        (Login("long", long), 401),
        (Login("short", "x\0x"), 401),
        (Login("short", "x"), 200),
    ] {
        assert_eq!(node.status(who, "GET", "/", ""), status, "{who:?}");
    }
}

#[test]
fn hashes_are_not_taken_for_plain_passwords() {
    let plain = ["$ecret", "pa$$word$", "{a b}", " spaced "];
    let site = Site::plain(&plain.map(|password| user_with(password, password)));
    let node = site.start(site.options(1));
    for password in plain {
        assert_eq!(node.status(Login(password, password), "GET", "/", ""), 200);
    }
    for (number, (hash, wanted)) in [
        ("$pbkdf2-sha256$29000$abc$def", "looks like a hash"),
        ("{SHA}abc=", "looks like a hash"),
        ("{SSHA256}abc=", "looks like a hash"),
        (&format!(" {HASH}"), "looks like a hash"),
        (&format!("{HASH}\n"), "is malformed"),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("user{number}");
        site.set_users(&[user_with(&name, hash)]);
        node.server.reload().expect("a signal");
        let is_error = |line: &str| line.contains(&name) && line.contains(wanted);
        wait_until(
            TIMEOUT,
            || node.server.log(),
            |log| log.lines().any(is_error),
        );
    }
}

#[test]
fn waiting_logins_do_not_lock_users_out() {
    let slow = HASH.replacen("$10$", "$14$", 1);
    let site = Site::plain(&[user_with("slow", &slow), user_with("known", PASSWORD)]);
    let node = site.start(site.options(1));
    let mut guesses = Vec::new();
    for round in 0..10 {
        // Together, they are more than the connection limit.
        for number in 0..20 {
            let name = format!("nobody-{round}-{number}").leak();
            guesses.push(node.begin(User(name), "GET", "/", ""));
        }
        assert_eq!(node.status(User("known"), "GET", "/", ""), 200);
    }
}

#[test]
fn unknown_user_takes_as_long_as_costliest_hash() {
    let entry = |cost| user_with(cost, &HASH.replacen("$10$", cost, 1));
    let site = Site::plain(&["$04$", "$12$", "$05$"].map(entry));
    let node = site.start(site.options(1));
    let began = Instant::now();
    assert_eq!(node.status(User("nobody"), "GET", "/", ""), 401);
    // Cost 12 takes several times as long on any machine, and cost 5 about 2 ms.
    assert!(began.elapsed() > Duration::from_millis(40));
}

#[test]
fn concurrent_first_logins_succeed() {
    let site = Site::plain(&[user_with("new", HASH)]);
    let node = site.start(site.options(1));
    for mut stream in [User("new"); 100].map(|who| node.begin(who, "GET", "/", "")) {
        let head = read_until(&mut stream, "\r\n").expect("a response");
        assert_contains!(head, " 200 ");
    }
}

/// Waits until the node has counted exactly this many refusals.
#[track_caller]
fn wait_for_refusals(node: &Node<'_>, count: usize) {
    let counted = format!("\ndq_access_refusals_total {count}\n");
    let metrics = || node.ask(User("admin"), "GET", "/metrics", "").body;
    wait_until(TIMEOUT, metrics, |all| all.contains(&counted));
}

#[test]
fn refused_certificates_are_counted_and_logged() {
    let site = Site::with_tls(&usual_users());
    let node = site.start(site.options(1).with(&["--tls-require-rights"]));
    for (name, count) in [("unrestricted", 1), ("revoked", 2)] {
        assert_eq!(node.status(Certificate(name), "GET", "/status", ""), 0);
        wait_for_refusals(&node, count);
    }
    wait_for_log(TIMEOUT, &node.server, "refused HTTP client at 127.0.0.1: ");
}

#[test]
fn refused_statements_name_user_and_count_once() {
    let site = Site::plain(&usual_users());
    let node = site.single();
    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    let refused = node.sql(User("writer"), "execute?db=sales", &[delete]);
    assert_contains!(refused.body, "missing admin access");
    let line = r#"HTTP user "writer" at 127.0.0.1: not authorized: missing admin access"#;
    wait_for_log(TIMEOUT, &node.server, line);
    wait_for_refusals(&node, 1);
    let writes = [
        "DELETE FROM t",
        "BEGIN IMMEDIATE",
        "PRAGMA delete_database",
        delete,
    ];
    for (sql, count) in writes.into_iter().zip(2..) {
        let refused = node.sql(User("reader"), "request?db=sales", &[sql]);
        assert_eq!(refused.status, 403, "{sql}: {refused:?}");
        wait_for_refusals(&node, count);
    }
}

#[test]
fn start_fails_with_bad_file_or_unencrypted_passwords() {
    let site = Site::plain(&[user("bob", &["write"], &[])]);
    let run = |file: &str, http: &str| {
        let mut command = dq_server(["run", "--address", &free_address().expect("a port")]);
        command.args(["--dir", &site.path("data")]);
        command.args(["--http", http, "--http-auth", &site.path(file)]);
        command
    };
    run("missing.json", "127.0.0.1:0").fails_with("missing.json: No such file");
    run("users.json", "127.0.0.1:0")
        .fails_with(r#"users.json: entry 1 (user "bob"): unknown permission "write""#);
    site.set_users(&usual_users());
    run("users.json", "0.0.0.0:0").fails_with("--http-auth-without-tls");

    let http = free_address().expect("a port");
    let options = site
        .options(1)
        .with(&["--http", &http.replace("127.0.0.1", "0.0.0.0")]);
    let options = options.with(&[
        "--http-auth",
        &site.path("users.json"),
        "--http-auth-without-tls",
    ]);
    let server = dq_blackbox::testutil::start(Kind::Dq, options);
    let node = Node {
        site: &site,
        server,
        http,
    };
    assert_eq!(
        node.sql(User("reader"), "query?db=sales", &["SELECT 1"])
            .status,
        200
    );
    assert_eq!(
        node.sql(Anonymous, "query?db=sales", &["SELECT 1"]).status,
        401
    );
}
