//! One secret: who gets in, where a process without it may listen, and how a running cluster gets or changes it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread;

use dq_blackbox::needs;
use dq_blackbox::program::{Run, dq_server};
use dq_client::TlsConfig;
use dq_server::{BindAddr, Node, StartError};

use super::*;

fn new_secret() -> String {
    dq_server(["secret"]).succeeds()
}

/// Replaces a file in one step.
fn write(dir: &TempDir, name: &str, text: &str) -> PathBuf {
    let (new, path) = (dir.path().join("new"), dir.path().join(name));
    fs::write(&new, text).unwrap();
    fs::set_permissions(&new, Permissions::from_mode(0o640)).unwrap();
    fs::rename(new, &path).unwrap();
    path
}

fn option(file: &Path) -> String {
    format!("--secret-file={}", file.display())
}

fn with_secret(secret: &str) -> Config {
    testutil::patient().tls(TlsConfig::from_secret(secret).unwrap())
}

fn with_file(file: &Path) -> Config {
    testutil::patient().tls(TlsConfig::from_secret_file(file).unwrap())
}

fn options(id: u64, file: &Path) -> Options {
    Options::with_roles(id).with(&[&option(file)])
}

fn wait_until_healthy(servers: &[Server], credentials: &[&str]) -> String {
    let addresses = Vec::from_iter(servers.iter().map(Server::address)).join(",");
    let mut status = dq_server(["status", "--wait=60", "--server", &addresses]);
    status.args(credentials).succeeds()
}

/// Inserts rows while `act` runs. None may fail, and each must be stored once.
fn under_load(pool: &Pool, act: impl FnOnce()) {
    pool.run("CREATE TABLE IF NOT EXISTS t (n); DELETE FROM t");
    let (is_done, count) = (AtomicBool::new(false), AtomicI64::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                pool.run_with("INSERT INTO t VALUES (?)", (count.fetch_add(1, SeqCst),));
                thread::sleep(std::time::Duration::from_millis(5));
            }
        });
        let acted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(act));
        is_done.store(true, SeqCst);
        acted.unwrap();
    });
    let stored: (i64, i64) = pool
        .query_one("SELECT count(*), count(DISTINCT n) FROM t", ())
        .unwrap();
    assert_eq!(stored, (count.load(SeqCst), count.load(SeqCst)));
}

#[test]
fn secret_admits_its_holders_and_an_issued_file_only_with_its_rights() {
    let dir = TempDir::new().unwrap();
    let secret = new_secret();
    let file = write(&dir, "secret", &secret);
    let server = start(Kind::Dq, options(1, &file));
    let sql = |database: &str, text: &str| {
        dq_server([
            "sql",
            "--server",
            server.address(),
            "--database",
            database,
            text,
        ])
    };
    sql("app", "CREATE TABLE t (n)")
        .env("DQ_SECRET", &secret)
        .succeeds();
    sql("app", "SELECT 1").fails_with("--secret-file");
    sql("app", "SELECT 1")
        .arg("--insecure")
        .fails_with("TLS only");

    let mut issue = dq_server(["cert", "client", "reports", &option(&file)]);
    issue.current_dir(&dir).fails_with("--read");
    issue.args(["--read", "app"]).succeeds();
    issue.fails_with("exists");
    let issued = dir.path().join("reports.pem");
    sql("app", "SELECT * FROM t")
        .arg(option(&issued))
        .succeeds();
    sql("app", "DROP TABLE t")
        .arg(option(&issued))
        .fails_with("write access");
    let mut node = dq_server([
        "run",
        "--address=127.0.0.1:1",
        "--dir=data",
        &option(&issued),
    ]);
    node.current_dir(&dir).fails_with("issued to a client");
    let mut escalate = dq_server(["cert", "client", "root", "--admin", &option(&issued)]);
    escalate
        .current_dir(&dir)
        .fails_with("not the cluster's secret");
}

#[test]
fn both_sides_name_a_different_secret() {
    let dir = TempDir::new().unwrap();
    let server = start(Kind::Dq, options(1, &write(&dir, "secret", &new_secret())));
    is_refused(with_secret(&new_secret()), &server, "a different secret");
    testutil::wait_for_log(TIMEOUT, &server, "a different secret");
}

#[test]
fn weak_or_public_secret_is_refused() {
    let dir = TempDir::new().unwrap();
    let status = || dq_server(["status", "--server=127.0.0.1:1"]);
    status()
        .env("DQ_SECRET", "hunter2")
        .fails_with("DQ_SECRET: a secret is");
    let mut run = dq_server(["run", "--address=127.0.0.1:1", "--dir=data"]);
    for command in [&mut status(), run.current_dir(&dir)] {
        (command.env("DQ_SECRET", "")).fails_with("DQ_SECRET: holds no secret");
    }
    let file = dir.path().join("secret");
    status()
        .arg(option(&file))
        .fails_with("run `dq-server secret ");
    let mut create = dq_server([Path::new("secret"), &file]);
    create.succeeds();
    let first = fs::read(&file).unwrap();
    assert_contains!(create.succeeds(), "already holds");
    assert_eq!(fs::read(&file).unwrap(), first);
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    status().arg(option(&file)).fails_with("chmod o=");
    create.fails_with("left alone");
}

#[test]
#[ignore = "needs root"]
fn public_secret_of_a_container_is_accepted_except_under_systemd() {
    if !nix::unistd::geteuid().is_root() {
        return dq_blackbox::servers::skip("mounting needs root");
    }
    let dir = TempDir::new().unwrap();
    let file = write(&dir, "secret", &new_secret());
    for (mode, mount, is_service, is_accepted) in [
        (0o444, "bind,ro", false, true),
        (0o644, "bind,ro", false, true),
        (0o444, "bind", false, true),
        (0o644, "bind", false, false),
        (0o666, "bind,ro", false, false),
        (0o444, "bind,ro", true, false),
    ] {
        fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        let mut command = std::process::Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-ec",
            r#"mount -o $2 "$1" "$1"; exec "$0" secret "$1""#,
        ]);
        command
            .arg(Kind::Dq.program().unwrap())
            .arg(&file)
            .arg(mount);
        command
            .env_remove("INVOCATION_ID")
            .envs(is_service.then_some(("INVOCATION_ID", "1")));
        assert_contains!(
            command.ends().1,
            if is_accepted {
                "already holds"
            } else {
                "chmod o="
            }
        );
    }
}

#[test]
fn plain_http_to_a_port_with_tls_is_told_to_use_https() {
    let dir = TempDir::new().unwrap();
    let (file, http) = (
        write(&dir, "secret", &new_secret()),
        free_address().unwrap(),
    );
    let server = start(Kind::Dq, options(1, &file).with(&["--http", &http]));
    assert_contains!(dq_blackbox::http::get(server.address(), "/").body, "--http");
    for path in ["/", "/db/query?q=SELECT+1"] {
        let response = dq_blackbox::http::get(&http, path);
        assert_eq!(response.status, 400);
        assert_contains!(response.body, "https://");
    }
}

#[test]
fn nothing_listens_beyond_loopback_without_credentials() {
    let dir = TempDir::new().unwrap();
    let run = format!(
        "run --dir {} --address 127.0.0.1:1 --bind",
        dir.path().display()
    );
    for command in [
        format!("{run} 0.0.0.0:0"),
        format!("{run} 127.0.0.1:0 --http 0.0.0.0:0"),
        format!("{run} 127.0.0.1:0 --http 0.0.0.0:0 --http-sql on"),
        "proxy --server 127.0.0.1:1 --listen 0.0.0.0:0".to_owned(),
    ] {
        let (status, text) = dq_server(command.split(' ')).ends();
        assert_eq!(status, Some(2), "{command}: {text}");
        assert_contains!(text, "anyone who reaches", "--insecure");
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn running_cluster_gets_a_secret_node_by_node() {
    let dir = TempDir::new().unwrap();
    let file = write(&dir, "secret", &new_secret());
    let mut servers = testutil::joined((1..=3).map(Options::with_roles));
    let (secret, both) = (
        option(&file),
        [&option(&file), "--insecure"].map(str::to_owned),
    );
    let restart_all = |servers: &mut [Server], arguments: &[String]| {
        for at in 0..3 {
            servers[at].stop().unwrap();
            servers[at].set_arguments(arguments.to_vec());
            servers[at].start_again().unwrap();
            wait_until_healthy(servers, &[&secret, "--insecure"]);
        }
    };
    let plain = testutil::pool_with(testutil::patient(), &servers, "db");
    under_load(&plain, || restart_all(&mut servers, &both));
    let count = |text: &str| {
        wait_until_healthy(&servers, &[&secret])
            .matches(text)
            .count()
    };
    wait_for("the pool is counted", || {
        count("give all nodes and clients") > 0
    });
    drop(plain);
    wait_for("all connections use TLS", || count("and has none") == 3);

    let secured = testutil::pool_with(with_file(&file), &servers, "db");
    under_load(&secured, || restart_all(&mut servers, &both[..1]));
    assert!(!wait_until_healthy(&servers, &[&secret]).contains("without TLS"));
    is_refused(testutil::patient(), &servers[0], "TLS only");
}

#[test]
fn failed_verification_never_falls_back() {
    let dir = TempDir::new().unwrap();
    let file = write(&dir, "secret", &new_secret());
    let server = start(Kind::Dq, options(1, &file).with(&["--insecure"]));
    let mut status = dq_server(["status", "--insecure", "--server", server.address()]);
    testutil::retry(TIMEOUT, || {
        status.outcome().0.then_some(()).ok_or("no leader")
    });
    status
        .env("DQ_SECRET", new_secret())
        .fails_with("a different secret");
}

#[test]
fn rotation_needs_no_restart_and_ends_the_old_connections() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (new_secret(), new_secret());
    let names = ["1", "2", "3", "client"];
    let files = names.map(|name| write(&dir, name, &old));
    let mut servers = vec![start(Kind::Dq, options(1, &files[0]))];
    for id in [2, 3] {
        let joining = options(id, &files[id as usize - 1]).with(&["--join", servers[0].address()]);
        servers.push(start(Kind::Dq, joining));
    }
    let client = option(&files[3]);
    wait_until_healthy(&servers, &[&client]);
    let admits = |secret: &str, server: &Server| {
        Cluster::new(with_secret(secret), testutil::store([server]))
            .describe(server.address())
            .is_ok()
    };
    let left_behind = testutil::pool_with(with_secret(&old).pool_size(1), &servers, "other");
    left_behind.run("CREATE TABLE t (n)");

    under_load(
        &testutil::pool_with(with_file(&files[3]), &servers, "db"),
        || {
            for (name, server) in names.iter().zip(&servers) {
                write(&dir, name, &format!("{new}{old}"));
                wait_for("it has the new secret", || admits(&new, server));
                assert!(admits(&old, server));
            }
            left_behind.run("INSERT INTO t VALUES (1)");
            write(&dir, "client", &new);
            for (name, server) in names.iter().zip(&servers) {
                write(&dir, name, &new);
                wait_for("it has lost the old secret", || !admits(&old, server));
            }
            wait_until_healthy(&servers, &[&client]);
        },
    );
    let logs = || servers.iter().map(Server::log).collect::<String>();
    wait_for("the open connection is closed", || {
        logs().contains("no longer trusted")
    });
}

/// Issues `NAME.pem` from a file of secrets.
fn issue(dir: &TempDir, name: &str, from: &Path) -> PathBuf {
    let mut issue = dq_server(["cert", "client", name, "--write=db", &option(from)]);
    issue.current_dir(dir).succeeds();
    dir.path().join(format!("{name}.pem"))
}

fn admits(config: Config, server: &Server) -> bool {
    let cluster = Cluster::new(config, testutil::store([server]));
    cluster.describe(server.address()).is_ok()
}

#[test]
fn file_from_a_rotation_trusts_no_node_with_only_the_old_secret() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (new_secret(), new_secret());
    let both = format!("{new}{old}");
    let issued = issue(&dir, "app", &write(&dir, "issuer", &both));
    for (secrets, is_trusted) in [(&both, true), (&new, true), (&old, false)] {
        let server = start(Kind::Dq, options(1, &write(&dir, "secret", secrets)));
        // The client's own check fails first, and it sends nothing.
        let tls = TlsConfig::from_secret_file(&issued).unwrap();
        let socket = std::net::TcpStream::connect(server.address()).unwrap();
        let handshake = tls.connect(server.address(), socket, |_| Ok(()), TIMEOUT);
        assert_eq!(handshake.is_ok(), is_trusted);
        assert_eq!(admits(with_file(&issued), &server), is_trusted);
    }
}

/// Unlike Go and rustls, OpenSSL tries only one of the intermediates that have the same name.
#[test]
#[ignore = "needs curl"]
fn openssl_accepts_a_node_throughout_a_rotation() {
    needs!("curl");
    for is_appended in [false, true] {
        let dir = TempDir::new().unwrap();
        let (old, new, http) = (new_secret(), new_secret(), free_address().unwrap());
        let file = write(&dir, "secret", &old);
        let mut server = start(Kind::Dq, options(1, &file).with(&["--http", &http]));
        let connects = |issued: &Path| {
            let mut curl = std::process::Command::new("curl");
            curl.args(["-fsS", "--noproxy", "*", &format!("https://{http}/livez")]);
            curl.arg("--cert").arg(issued).arg("--cacert").arg(issued);
            curl.outcome().0
        };
        let before = issue(&dir, "before", &file);
        wait_for("HTTP is served", || connects(&before));
        if is_appended {
            write(&dir, "secret", &format!("{old}{new}"));
            wait_for("it has the new secret", || {
                admits(with_secret(&new), &server)
            });
            assert!(connects(&before));
            server.stop().expect("it stops");
            server.start_again().expect("it starts");
            wait_for("it still knows the older one", || connects(&before));
        }
        write(&dir, "secret", &format!("{new}{old}"));
        wait_for("it has the new secret", || {
            admits(with_secret(&new), &server)
        });
        let during = issue(&dir, "during", &file);
        assert!(connects(&before) && connects(&during));
        write(&dir, "secret", &new);
        wait_for("it has lost the old secret", || {
            !admits(with_secret(&old), &server)
        });
        assert!(!connects(&before) && connects(&during));
    }
}

#[test]
fn secret_is_withdrawn_even_by_a_file_that_all_users_can_read() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (new_secret(), new_secret());
    let file = write(&dir, "secret", &format!("{new}{old}"));
    let server = start(Kind::Dq, options(1, &file));
    let admits = |secret: &str| {
        let cluster = Cluster::new(with_secret(secret), testutil::store([&server]));
        cluster.describe(server.address()).is_ok()
    };
    assert!(admits(&old));
    let public = write(&dir, "public", &new);
    fs::set_permissions(&public, Permissions::from_mode(0o644)).unwrap();
    fs::rename(public, &file).unwrap();
    wait_for("it has lost the old secret", || !admits(&old));
    assert!(admits(&new));
    assert_contains!(server.log(), "chmod o=");
}

#[test]
fn status_names_a_node_that_keeps_its_old_secret() {
    let dir = TempDir::new().unwrap();
    let secret = new_secret();
    let (file, own) = (write(&dir, "secret", &secret), write(&dir, "own", &secret));
    let server = start(Kind::Dq, options(1, &file));
    let is_named = || {
        let mut status = dq_server(["status", "--server", server.address(), "--secret-file"]);
        status
            .arg(&own)
            .outcome()
            .1
            .contains("still accepts its old secret")
    };
    write(&dir, "secret", "cut off");
    wait_for("the failure is reported", is_named);
    write(&dir, "secret", &secret);
    wait_for("the report has ended", || !is_named());
}

#[test]
fn unusable_file_shuts_out_the_old_secrets_clients_but_not_its_members() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (new_secret(), new_secret());
    let files = ["1", "2"].map(|name| write(&dir, name, &old));
    let lost = issue(&dir, "lost", &files[0]);
    let mut servers = [0, 1].map(|at| {
        let options = Options::quick(at as u64 + 1).latency_ms(500);
        start(Kind::Dq, options.with(&[&option(&files[at])]))
    });
    let cluster = Cluster::new(with_secret(&old), testutil::store(&servers[..1]));
    testutil::add_voters(&cluster, &servers[1..]);
    let both = write(&dir, "both", &format!("{new}{old}"));
    let status = || dq_server(["status", "--server", servers[0].address(), &option(&both)]).ends();

    // The rotation has not reached node 2.
    write(&dir, "1", &format!("{new}{old}"));
    wait_for("it has the new secret", || {
        admits(with_secret(&new), &servers[0])
    });
    let pool = |config| testutil::pool_with(config, &servers[..1], "db");
    let (of_old, of_new) = (pool(with_secret(&old)), pool(with_secret(&new)));
    let open = of_old.get().unwrap();
    write(&dir, "1", "cut off");
    under_load(&of_new, || {
        wait_for("the open connection is closed", || open.is_stale());
    });
    drop(open);
    assert_contains!(
        of_old.execute("SELECT * FROM t", ()).unwrap_err(),
        "not authorized"
    );
    is_refused(with_file(&lost), &servers[0], "a different secret");
    let said = testutil::wait_until(TIMEOUT, status, |(_, said)| {
        said.contains("act as a member")
    });
    assert_eq!(said.0, Some(1), "{}", said.1);

    // A commit needs both voters.
    servers[1].kill().unwrap();
    servers[1].start_again().unwrap();
    testutil::retry(TIMEOUT, || of_new.execute("DELETE FROM t", ()));

    write(&dir, "1", &format!("{new}{old}"));
    testutil::retry(TIMEOUT, || of_old.execute("DELETE FROM t", ()));
    assert!(admits(with_file(&lost), &servers[0]));
}

#[test]
fn rotation_breaks_no_transaction_of_a_pool_or_a_proxy() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (new_secret(), new_secret());
    let [of_node, of_client] = ["node", "client"].map(|name| write(&dir, name, &old));
    let server = start(Kind::Dq, options(1, &of_node));
    let options = Options {
        environment: vec![("DQ_SECRET_FILE".into(), of_client.clone().into())],
        ..Options::default()
    };
    let proxy = Server::start_proxy([&server], options).unwrap();
    let admits = |secret: &str| {
        Cluster::new(with_secret(secret), testutil::store([&server]))
            .describe(server.address())
            .is_ok()
    };
    let tls = TlsConfig::from_secret_file(&of_client).unwrap();
    let pools = [
        testutil::pool_with(
            testutil::patient().tls(tls).pool_size(1),
            [&server],
            "direct",
        ),
        testutil::pool_with(testutil::patient().pool_size(1), [&proxy], "proxied"),
    ];
    for pool in &pools {
        pool.run("CREATE TABLE t (n)");
    }

    write(&dir, "node", &format!("{new}{old}"));
    wait_for("the node has the new secret", || admits(&new));
    write(&dir, "client", &new);
    // That is how often a file is checked.
    thread::sleep(std::time::Duration::from_millis(1100));
    let mut open = pools.each_ref().map(|it| it.get().unwrap());
    for connection in &mut open {
        connection
            .execute_batch("BEGIN; INSERT INTO t VALUES (1)")
            .unwrap();
    }
    let left_behind = testutil::pool_with(with_secret(&old), [&server], "other");
    let left_behind = left_behind.get().unwrap();
    write(&dir, "node", &new);
    wait_for("old connections are closed", || left_behind.is_stale());
    for connection in &mut open {
        connection.execute_batch("COMMIT").unwrap();
    }
}

#[test]
#[ignore = "needs curl"]
fn http_counts_plain_clients_and_serves_sql_only_to_the_others_while_it_admits_both() {
    needs!("curl");
    let dir = TempDir::new().unwrap();
    let (file, http) = (
        write(&dir, "secret", &new_secret()),
        free_address().unwrap(),
    );
    let everywhere = http.replace("127.0.0.1", "0.0.0.0");
    let server = start(
        Kind::Dq,
        options(1, &file).with(&["--insecure", "--http", &everywhere]),
    );
    testutil::pool_with(with_file(&file), [&server], "payroll").run("CREATE TABLE t (n)");
    dq_server(["cert", "client", "web", "--admin", &option(&file)])
        .current_dir(&dir)
        .succeeds();
    let curl = |scheme: &str, path: &str| {
        let mut curl = std::process::Command::new("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "--cert",
            "web.pem",
            "--cacert",
            "web.pem",
        ]);
        curl.arg(format!("{scheme}://{http}{path}"))
            .current_dir(&dir)
            .succeeds()
    };
    for (path, word) in [
        ("/db/query?q=SELECT+6*7", "[[42]]"),
        ("/page.json", "payroll"),
        ("/db/backup?db=payroll&fmt=sql", "CREATE"),
    ] {
        wait_for(path, || curl("https", path).contains(word));
        assert!(!curl("http", path).contains(word), "{path}");
    }
    let status = || wait_until_healthy(std::slice::from_ref(&server), &[&option(&file)]);
    wait_for("there is no plain client", || {
        status().contains("and has none")
    });
    wait_for("a plain client is counted", || {
        let _open = dq_blackbox::http::begin(&http, "GET /status HTTP/1.1\r\n");
        (0..10).any(|_| {
            thread::sleep(std::time::Duration::from_millis(700));
            status().contains("and has 1:")
        })
    });
}

#[test]
#[ignore = "needs curl"]
fn secret_appears_in_no_output_or_file() {
    needs!("curl", "grep");
    let dir = TempDir::new().unwrap();
    let secret = new_secret();
    let file = write(&dir, "secret", &secret);
    let (secret, metrics) = (secret.trim(), free_address().unwrap());
    let mut options = options(1, &file).with(&["--metrics", &metrics]);
    options.environment = vec![
        ("DQ_SECRET".into(), secret.into()),
        ("RUST_LOG".into(), "debug".into()),
    ];
    let server = start(Kind::Dq, options);
    let config = with_secret(secret);
    testutil::pool_with(config.clone(), [&server], "db").run("CREATE TABLE t (n)");
    let backup = dir.path().join("backup");
    let command = |arguments: &[&str]| dq_server(arguments).env("DQ_SECRET", secret).ends().1;
    let outputs = [
        command(&[
            "backup",
            "--server",
            server.address(),
            backup.to_str().unwrap(),
        ]),
        command(&["status", "--json", "--server", server.address()]),
        command(&["run", "--help"]),
        dq_server(["status", "--server=a:1"])
            .env("DQ_SECRET", format!("{secret}0"))
            .ends()
            .1,
        command(&["status", "--server=a:1", "--secret-file", secret]),
        format!("{config:?} {:?}", TlsConfig::from_secret(secret)),
        std::process::Command::new("curl")
            .args(["-fsS", "--noproxy", "*", &format!("{metrics}/metrics")])
            .succeeds(),
        fs::read_to_string(format!("/proc/{}/cmdline", server.pid().unwrap())).unwrap_or_default(),
        server.log(),
    ];
    for output in outputs {
        assert!(!output.contains(&secret[..16]), "{output}");
    }
    let mut grep = std::process::Command::new("grep");
    grep.args(["-r", &secret[..16]])
        .args([server.data_dir(), backup]);
    assert_eq!(grep.ends().0, Some(1));
}

#[test]
#[ignore = "needs curl"]
fn http_takes_an_issued_file_or_a_password_on_loopback() {
    needs!("curl");
    let dir = TempDir::new().unwrap();
    let file = write(&dir, "secret", &new_secret());
    let users = write(
        &dir,
        "users",
        r#"[{"username": "ops", "password": "dummy", "perms": ["all"]}]"#,
    );
    let http = free_address().unwrap();
    let arguments = ["--http", &http, "--http-auth", users.to_str().unwrap()];
    let _server = start(Kind::Dq, options(1, &file).with(&arguments));
    dq_server(["cert", "client", "web", "--read=app", &option(&file)])
        .current_dir(&dir)
        .succeeds();
    let query = |scheme: &str, credentials: &[&str]| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-w", " %{http_code}"])
            .args(credentials);
        curl.arg(format!("{scheme}://{http}/db/query?q=SELECT+6*7"))
            .current_dir(&dir)
            .ends()
            .1
    };
    wait_for("a password", || {
        query("http", &["-u", "ops:dummy"]).contains("[[42]]")
    });
    assert_contains!(
        query("https", &["--cert", "web.pem", "--cacert", "web.pem"]),
        "[[42]]"
    );
    assert_contains!(query("http", &[]), " 401");
    assert_contains!(query("https", &["--cacert", "web.pem"]), " 401");
}

#[test]
fn embedded_node_needs_credentials_beyond_loopback() {
    let dir = TempDir::new().unwrap();
    let everywhere = BindAddr::parse("0.0.0.0:0").unwrap();
    let builder = Node::builder(dir.path())
        .id(1)
        .address("127.0.0.1:1")
        .bind(everywhere);
    let error = builder.clone().start().unwrap_err();
    assert!(matches!(error, StartError::Unprotected(_)));
    assert_contains!(format!("{error:?}"), "DQ_SECRET_FILE", "DQ_INSECURE=true");
    assert_contains!(error, "dq-server secret", "DQ_INSECURE");
    builder
        .tls(TlsConfig::from_secret(&new_secret()).unwrap())
        .start()
        .unwrap()
        .stop()
        .unwrap();
}

#[test]
fn environment_supplies_whichever_setting_the_program_has_not_chosen() {
    let Ok(secret) = std::env::var("DQ_SECRET") else {
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        again.args(["--exact", thread::current().name().unwrap()]);
        again
            .env("DQ_SECRET", new_secret())
            .env("DQ_INSECURE", "true");
        return assert_contains!(again.succeeds(), "1 passed");
    };
    for (has_tls, is_insecure, admits_plain) in [
        (true, None, true),
        (false, Some(true), true),
        (false, Some(false), false),
    ] {
        let (dir, address) = (TempDir::new().unwrap(), free_address().unwrap());
        let mut builder = Node::builder(dir.path()).id(1).address(&address);
        if has_tls {
            builder = builder.tls(TlsConfig::from_secret(&secret).unwrap());
        }
        if let Some(on) = is_insecure {
            builder = builder.insecure(on);
        }
        let node = builder.start().unwrap();
        let admits = |config| {
            Cluster::new(config, dq_client::MemStore::new([&address]))
                .describe(&address)
                .is_ok()
        };
        assert!(admits(with_secret(&secret)));
        assert_eq!(admits(testutil::patient()), admits_plain);
        node.stop().unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn embedded_node_on_loopback_admits_only_its_own_user() {
    if !nix::unistd::geteuid().is_root() {
        return dq_blackbox::servers::skip("connecting as another user needs root");
    }
    for is_insecure in [false, true] {
        let (dir, address) = (TempDir::new().unwrap(), free_address().unwrap());
        let node = Node::builder(dir.path())
            .id(1)
            .address(&address)
            .insecure(is_insecure)
            .start()
            .unwrap();
        dq_server(["status", "--server", &address]).succeeds();
        let expected = if is_insecure {
            &address
        } else {
            "only its own user"
        };
        wait_for(expected, || ask_as(65534, &address).contains(expected));
        node.stop().unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn proxy_lends_its_secret_only_to_the_users_that_it_is_given() {
    if !nix::unistd::geteuid().is_root() {
        return dq_blackbox::servers::skip("connecting as another user needs root");
    }
    let dir = TempDir::new().unwrap();
    let file = write(&dir, "secret", &new_secret());
    let server = start(Kind::Dq, options(1, &file));
    for (allowed, admitted) in [
        (None, [false, false]),
        (Some(""), [false, false]),
        (Some("daemon, 4000,"), [true, false]),
        (Some("*"), [true, true]),
    ] {
        let mut options = Options::default();
        (options.environment).push(("DQ_SECRET_FILE".into(), file.clone().into()));
        (options.environment).extend(allowed.map(|it| ("DQ_ALLOW_USERS".into(), it.into())));
        let proxy = Server::start_proxy([&server], options).unwrap();
        assert_eq!(testutil::pool([&proxy], "db").number("SELECT 1"), 1);
        for (user, is_admitted) in [4000, 4001].into_iter().zip(admitted) {
            for _ in 0..2 {
                let expected = if is_admitted {
                    proxy.address()
                } else {
                    "--allow-users"
                };
                assert_contains!(ask_as(user, proxy.address()), expected);
            }
            let logged = proxy.log().matches(&format!("of user {user}:")).count();
            assert_eq!(logged, usize::from(!is_admitted));
        }
    }
    let proxy =
        |options: &str| dq_server(format!("proxy --server=127.0.0.1:1 {options}").split(' '));
    proxy("--listen=127.0.0.1:0 --allow-users=no-such").fails_with("no such user");
    proxy("--listen=0.0.0.0:0 --insecure --allow-users=4000").fails_with("cannot be told apart");
}

/// Returns the response to a request for the members that a process of this user gets.
fn ask_as(user: u32, address: &str) -> String {
    // The protocol's version, and the request.
    let request = r"\1\0\0\0\0\0\0\0\1\0\0\0\20\0\0\0\0\0\0\0\0\0\0\0";
    let port = address.replace(':', "/");
    let script = format!("exec 3<>/dev/tcp/{port}; printf '{request}' >&3; dd bs=400 count=1 <&3");
    let mut stranger = std::process::Command::new("bash");
    stranger.args(["-c", &script]).uid(user).current_dir("/");
    String::from_utf8_lossy(&stranger.output().unwrap().stdout).into_owned()
}

/// Any SHA-256 checksum would be accepted too, so this looks at those that stand alone, or that something calls a secret.
#[test]
#[ignore = "needs git"]
fn repository_has_no_valid_secret() {
    needs!("git");
    let secrets_in = |dir: &Path| {
        let mut grep = std::process::Command::new("git");
        grep.args(["grep", "--no-index", "--exclude-standard", "-IiE"]);
        let (status, found) = grep.arg("(^|secret.*)[0-9a-f]{64}").current_dir(dir).ends();
        assert!(matches!(status, Some(0 | 1)), "{found}");
        let is_secret = |word: &str| TlsConfig::from_secret(word).is_ok();
        let has_one = |line: &&str| line.split(|c: char| !c.is_ascii_hexdigit()).any(is_secret);
        Vec::from_iter(found.lines().filter(has_one).map(str::to_owned))
    };
    let dir = TempDir::new().unwrap();
    write(&dir, "leak", &format!("{0}DQ_SECRET={0}", new_secret()));
    assert_eq!(secrets_in(dir.path()).len(), 2);
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    assert_eq!(secrets_in(&repository), [""; 0]);
}
