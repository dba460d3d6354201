//! `dq-server status` and `dq-server member` on clusters of C dqlite and dq, and the way out of each symptom.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{
    self, Sql, TIMEOUT, kill_all, pool, retry, start, start_all, wait_until,
};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_blackbox::{assert_contains, directory, http, needs, or_return};
use dq_client::{Config, ErrorKind, Role};

/// Runs `dq-server` with these arguments on a cluster, and checks its exit status and these words.
#[track_caller]
fn expect(arguments: &str, server: &Server, status: i32, words: &[&str]) {
    let mut command = dq_server(arguments.split(' '));
    let (code, text) = command.args(["--server", server.address()]).ends();
    assert_eq!(code, Some(status), "{arguments}: {text}");
    for word in words {
        assert_contains!(text, word);
    }
}

#[test]
fn change_of_role_waits_for_a_promotion_in_progress() {
    // With these timeouts, the leader does not give up on the paused node.
    let servers = [1, 2].map(|id| start(Kind::Dq, Options::default().id(id).latency_ms(2000)));
    let cluster = testutil::cluster(&servers[..1]).timeout(None);
    (cluster.add(2, servers[1].address(), Role::Spare)).expect("added");
    servers[1].pause().expect("paused");
    std::thread::scope(|scope| {
        let promotion = scope.spawn(|| {
            retry(TIMEOUT, || cluster.assign(2, Role::Voter));
        });
        testutil::wait_for(TIMEOUT, "the promotion", || {
            (cluster.assign(77, Role::Voter)).is_err_and(|it| it.kind() == ErrorKind::Busy)
        });
        let mut command = dq_server(["member", "role", "2", "voter"]);
        let command = command.args(["--server", servers[0].address()]);
        let mut child = command.stderr(Stdio::piped()).spawn().expect("it starts");
        let mut log = BufReader::new(child.stderr.take().expect("piped"));
        let mut line = String::new();
        log.read_line(&mut line).expect("text");
        servers[1].resume().expect("resumed");
        assert_contains!(line, "waiting for another change");
        assert!(child.wait().expect("it ends").success());
        promotion.join().expect("no panic");
    });
}

#[test]
fn status_waits_until_a_new_cluster_has_its_voters() {
    let addresses = [(); 3].map(|()| free_address().expect("a port"));
    let peers = addresses.join(",");
    let node = |(id, address)| {
        let options = Options {
            address: Some(address),
            arguments: vec!["--peers".to_owned(), peers.clone()],
            ..Options::quick(id)
        };
        Server::start(Kind::Dq, options).expect("it starts")
    };
    let mut servers: Vec<Server> = (1..).zip(addresses).map(node).collect();
    let complete = ["Healthy. The cluster tolerates the loss of 1 voter."];
    expect("status --wait 60", &servers[0], 0, &complete);
    expect("status --wait 18446744073709551615", &servers[0], 0, &[]);
    servers[2].stop().expect("it stops");
    expect("status --wait 1", &servers[0], 1, &["start node 3"]);
}

fn status_and_member_commands_work(kind: Kind) {
    needs!(kind);
    let start = |id| start(kind, Options::quick(id));
    let mut servers: Vec<Server> = (1..=3).map(start).collect();
    let first = ["leads", "Healthy. With one voter there is no failover."];
    expect("status", &servers[0], 0, &first);
    for server in &servers[1..] {
        let (id, address) = (server.id(), server.address());
        let add = format!("member add {id} {address} --role voter");
        expect(&add, &servers[0], 0, &["is a member", address]);
    }
    let three = [
        "follows node 1",
        "Healthy. The cluster tolerates the loss of 1 voter.",
    ];
    expect("status", &servers[2], 0, &three);
    let twice = "member add 2 127.0.0.1:1";
    expect(twice, &servers[0], 1, &["already in use"]);
    expect("member lead 2", &servers[0], 0, &["follows node 2"]);
    for unknown in ["member remove 77", "member role 77 voter", "member lead 77"] {
        expect(unknown, &servers[0], 1, &["node 77 is not a member"]);
    }

    servers[2].kill().expect("killed");
    let gone = [
        " -  unreachable",
        "Losing a voter will stop writes: start node 3 at",
    ];
    expect("status", &servers[0], 1, &gone);
    let unsafe_removal = ["1 of 2 voters respond", "--force"];
    expect("member remove 1", &servers[0], 1, &unsafe_removal);
    let removed = ["node 3 is no longer a member"];
    expect("member remove 3", &servers[0], 0, &removed);
    let json = ["\"leader\":2,\"voters_that_may_fail\":0"];
    expect("status --json", &servers[1], 0, &json);
    let spare = ["node 1 is a spare"];
    expect("member role 1 spare", &servers[0], 0, &spare);
    servers[1].kill().expect("killed");
    let lost = ["--server` with all current nodes", "start node 2"];
    expect("status", &servers[0], 2, &lost);
    expect("member remove 2 --force", &servers[0], 1, &lost);
}

#[test]
#[ignore = "needs C dqlite"]
fn status_and_member_commands_work_on_c_dqlite() {
    status_and_member_commands_work(Kind::C);
}

#[test]
fn status_and_member_commands_work_on_dq() {
    status_and_member_commands_work(Kind::Dq);
}

fn only_voter_hands_over_when_it_is_removed(kind: Kind) {
    needs!(kind);
    let mut servers = [1, 2].map(|id| start(kind, Options::quick(id)));
    pool(&servers[..1], "db").run("CREATE TABLE t AS SELECT 7 AS a");
    expect("member remove 1", &servers[0], 1, &["the only member"]);
    let add = format!("member add 2 {} --role standby", servers[1].address());
    expect(&add, &servers[0], 0, &[]);
    servers[1].kill().expect("killed");
    for refused in ["member remove 1 --force", "member replace 1 2"] {
        expect(refused, &servers[0], 1, &["start node 2"]);
    }
    start_all(&mut servers[1..]);
    expect("status --wait 60", &servers[0], 0, &[]);
    if kind == Kind::C {
        // `status` cannot tell whether a C leader has reconnected to its standby. Promoted before that, the standby does not
        // learn that it is a voter, and the leader loses its majority. So wait until a change reaches it.
        let admin = testutil::cluster(&servers[..1]);
        let unused = free_address().expect("a port");
        admin
            .add(3, &unused, dq_client::Role::Spare)
            .expect("added");
        let members = || admin.members_at(servers[1].address()).expect("it responds");
        wait_until(TIMEOUT, members, |all| all.len() == 3);
        admin.remove(3).expect("removed");
    }
    expect("member remove 1", &servers[0], 0, &["Healthy."]);
    servers[0].kill().expect("killed");
    assert_eq!(pool(&servers[1..], "db").number("SELECT a FROM t"), 7);
}

#[test]
fn only_voter_hands_over_on_dq() {
    only_voter_hands_over_when_it_is_removed(Kind::Dq);
}

#[test]
#[ignore = "needs C dqlite"]
fn only_voter_hands_over_on_c_dqlite() {
    only_voter_hands_over_when_it_is_removed(Kind::C);
}

#[test]
fn only_voter_hands_over_through_http() {
    let (mut voter, url) = http::start(1);
    let spare = start(Kind::Dq, Options::quick(2));
    pool([&voter], "db").run("CREATE TABLE t AS SELECT 7 AS a");
    expect(&format!("member add 2 {}", spare.address()), &voter, 0, &[]);
    let removed = http::ask(&url, "DELETE", "/remove", &[], r#"{"id": "1"}"#);
    assert_eq!(removed.status, 200, "{removed:?}");
    voter.kill().expect("killed");
    assert_eq!(pool([&spare], "db").number("SELECT a FROM t"), 7);
}

#[test]
fn http_refuses_a_removal_that_loses_the_majority() {
    let (mut servers, urls) = http::start_three();
    servers[2].kill().expect("killed");
    let remove = |id: u64| {
        http::ask(
            &urls[0],
            "DELETE",
            "/remove",
            &[],
            &format!(r#"{{"id": "{id}"}}"#),
        )
    };
    for needed in [1, 2] {
        let refused = wait_until(TIMEOUT, || remove(needed), |it| it.status != 503);
        assert_eq!(refused.status, 500, "{refused:?}");
        assert_contains!(refused.body, "node 3 at");
    }
    wait_until(TIMEOUT, || remove(3), |it| it.status == 200);
    pool(&servers[..2], "db").run("CREATE TABLE t (a)");
}

#[test]
fn status_of_a_removed_node_says_so() {
    let mut servers = testutil::voters(&[Kind::Dq; 2], &Options::default());
    // A leader that removes itself is sure to have stored the change.
    testutil::cluster(&servers).remove(1).expect("removed");
    servers[1].kill().expect("killed");
    expect("status", &servers[0], 2, &["Node 1 was removed"]);
}

#[test]
fn mistaken_addresses_are_named() {
    let (server, http) = http::start(1);
    dq_server(["status", "--server", &http]).fails_with("this is an HTTP port");
    for command in [
        "status",
        "backup --database db -",
        "export --database db --out -",
    ] {
        dq_server(command.split(' '))
            .args(["--server", &format!("http://{http}")])
            .fails_with("not a URL");
    }
    for command in ["remove", "lead", "replace 1"] {
        let arguments = format!("member {command} {}", server.address());
        expect(&arguments, &server, 2, &["expected a node id"]);
    }
}

#[test]
fn status_through_a_forwarded_port_does_not_suggest_recover() {
    let mut proxy = Proxy::start(|link| link.forward_bytes(|_| {}));
    let server = start(Kind::Dq, proxy.in_front_of(Options::quick(1)));
    expect("status --wait 60", &server, 0, &[]);
    proxy.refuse();
    for command in ["status", "member remove 1"] {
        let (_, text) = dq_server(command.split(' '))
            .args(["--server", &proxy.node])
            .ends();
        assert_contains!(text, "this machine cannot reach node 1");
        assert!(!text.contains("recover"), "{text}");
    }
}

#[test]
fn status_believes_the_newest_member_list() {
    let mut servers = [1, 2, 3, 4].map(|id| start(Kind::Dq, Options::quick(id)));
    let add = |id: usize, role| {
        format!(
            "member add {id} {} --role {role}",
            servers[id - 1].address()
        )
    };
    expect(&add(2, "voter"), &servers[0], 0, &[]);
    expect("member role 2 spare", &servers[0], 0, &[]);
    expect(&add(3, "voter"), &servers[0], 0, &[]);
    expect(&add(4, "standby"), &servers[0], 0, &[]);
    expect("member remove 1", &servers[0], 0, &[]);
    let listed = || testutil::cluster(&servers).members_at(servers[3].address());
    let ids = || Vec::from_iter(listed().iter().flatten().map(|it| it.id));
    wait_until(TIMEOUT, ids, |ids| *ids == [2, 3, 4]);
    servers[0].kill().expect("killed");
    servers[2].kill().expect("killed");
    // The spare has never heard of node 3, and the standby has to notice that its leader is gone.
    let given = [servers[1].address(), servers[3].address()].join(",");
    wait_until(
        TIMEOUT,
        || output(&["status", "--server", &given]),
        |text| text.contains("no majority: start node 3 at"),
    );
}

#[test]
fn replacing_a_spare_does_not_demote_its_successor() {
    let servers = [1, 2, 3].map(|id| start(Kind::Dq, Options::quick(id)));
    for (id, role) in [(2, "spare"), (3, "voter")] {
        let add = format!(
            "member add {id} {} --role {role}",
            servers[id - 1].address()
        );
        expect(&add, &servers[0], 0, &[]);
    }
    let text = dq_server([
        "member",
        "replace",
        "2",
        "3",
        "--server",
        servers[0].address(),
    ])
    .succeeds();
    let row = text
        .lines()
        .find(|line| line.contains(servers[2].address()));
    assert!(row.is_some_and(|row| row.contains("voter")), "{text}");
}

#[test]
fn members_are_replaced_and_moved() {
    let start = |id| start(Kind::Dq, Options::quick(id));
    let mut servers: Vec<Server> = (1..=3).map(start).collect();
    let add = format!("member add 2 {} --role voter", servers[1].address());
    expect(&add, &servers[0], 0, &["node 2"]);
    pool(&servers[..1], "db").run("CREATE TABLE t (a)");
    let size = "\"database_bytes\":8192,\"lag\":0";
    expect("status --json", &servers[1], 0, &[size]);

    // The leader is replaced by a node that waits to be added.
    let replace = format!("member replace 1 3 {}", servers[2].address());
    let done = ["node 3 has replaced node 1", servers[2].address()];
    expect(&replace, &servers[1], 0, &done);
    let (code, text) = dq_server(["status", "--server", servers[1].address()]).ends();
    assert!(code.is_some(), "a signal has ended it");
    assert!(!text.contains(servers[0].address()), "{text}");
    let unknown = ["node 9 is not a member"];
    expect("member replace 2 9", &servers[1], 1, &unknown);
    expect("member replace 9 3", &servers[1], 1, &unknown);
    let again = format!("member replace 2 4 {}", servers[2].address());
    expect(&again, &servers[1], 1, &["already belongs to a cluster"]);

    let spare = ["node 2 is a spare"];
    // The second time, it has the role already.
    for _ in 0..2 {
        expect("member role 2 spare", &servers[2], 0, &spare);
    }
    expect(
        "member role 3 voter",
        &servers[2],
        0,
        &["node 3 is a voter"],
    );
    expect("member role 3 spare", &servers[2], 1, &[]);
    servers[1].kill().expect("killed");
    let moved = [
        "node 2 is at 127.0.0.1:1",
        "unreachable: connect to 127.0.0.1:1",
    ];
    expect("member move 2 127.0.0.1:1", &servers[2], 0, &moved);
}

#[test]
fn a_node_that_fails_logs_its_last_events_as_json() {
    let first = start(Kind::Dq, Options::quick(1));
    // Another node has this id.
    let options = Options::quick(1).with(&["--log-format", "json", "--join", first.address()]);
    let second = Server::start(Kind::Dq, options);
    let log = match &second {
        Ok(second) => {
            testutil::wait_for_log(TIMEOUT, second, "before_failure");
            second.log()
        }
        // It exited before it responded.
        Err(error) => error.to_string(),
    };
    let events: Vec<&str> = log.lines().filter(|line| line.starts_with('{')).collect();
    assert_contains!(events.join("\n"), r#""level":"debug""#);
    let pool = pool([&first], "db");
    let valid = "SELECT min(json_valid(value) AND value ->> 'time' > '2026' AND value ->> 'message' <> '') \
                 FROM json_each(?)";
    let lines = format!("[{}]", events.join(","));
    let valid: Vec<i64> = pool
        .query(valid, (lines,), |row| row.get(0))
        .expect("valid JSON");
    assert_eq!(valid, [1], "{log}");
    let last = events.last().expect("some");
    assert_contains!(last, r#""level":"error""#, "belongs to the member");
}

/// Runs `dq-server` with these arguments, and returns its output.
fn output(arguments: &[&str]) -> String {
    dq_server(arguments).outcome().1
}

#[test]
fn packaged_and_documented_settings_are_options_of_the_program() {
    let packaged = include_str!("../../../../scripts/package/dq-server.toml");
    let packaged: Vec<&str> = packaged
        .lines()
        // Settings that are off have no space behind the mark.
        .map(|line| {
            line.strip_prefix('#')
                .filter(|rest| !rest.starts_with(' '))
                .unwrap_or(line)
        })
        .collect();
    let documented = include_str!("../../../../docs/REFERENCE.md");
    let (_, documented) = documented
        .split_once("## Configuration file\n")
        .expect("it is there");
    let documented = documented.split("\n## ").next().expect("a section").lines();
    let documented: Vec<&str> = documented
        .filter(|line| line.starts_with("    ") && line.contains(" = "))
        .collect();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("dq.toml");
    let file = path.to_str().expect("text");
    for settings in [packaged, documented] {
        assert!(settings.iter().filter(|line| line.contains(" = ")).count() >= 5);
        std::fs::write(&path, settings.join("\n")).expect("written");
        // The file is read before the wrong option is reported.
        let text = output(&["run", "--config", file, "--id", "0"]);
        assert!(text.contains("'--id") && !text.contains(file), "{text}");
    }

    let help = output(&["run", "--help"]);
    let containers = [
        include_str!("../../../../scripts/package/Containerfile"),
        include_str!("../../../../scripts/package/compose.yaml"),
    ];
    let words = containers
        .iter()
        .flat_map(|text| text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')));
    // It has no option, since other users can read a process's arguments.
    for name in words.filter(|word| word.starts_with("DQ_") && *word != "DQ_SECRET") {
        assert!(help.contains(&format!("[env: {name}=")), "{name}");
    }
}

#[test]
fn settings_that_cannot_work_are_named_with_their_value() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().to_str().expect("text");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("bound").to_string();
    for (option, value) in [
        ("--bind", "nowhere"),
        ("--bind", &taken),
        ("--http", &taken),
        ("--metrics", "4001"),
        ("--peers", "db1"),
        ("--join", "db1:http"),
        ("--snapshot-trailing", "3"),
    ] {
        // The address is in use, so that no mistake lets the node run.
        let text = output(&["run", "--dir", dir, "--address", &taken, option, value]);
        assert!(text.contains(option) && text.contains(value), "{text}");
    }
}

#[test]
fn help_fits_the_terminal() {
    let help = |arguments: &[&str]| {
        let text = dq_server(arguments).env("COLUMNS", "80").succeeds();
        // Clap does not wrap the usage line.
        let is_wide = |line: &&str| line.chars().count() > 80 && !line.starts_with("Usage:");
        assert_eq!(text.lines().find(is_wide), None, "{arguments:?}");
        text
    };
    for command in ["exec", "sql", "backup", "restore"] {
        assert!(help(&[command, "-h"]).len() < help(&[command, "--help"]).len());
    }
    assert!(help(&["run", "-h"]).lines().count() < 50);
    assert_contains!(help(&["run", "--help"]), "--snapshot-trailing", "DQ_DIR");
}

#[test]
fn environment_variables_take_units() {
    for (variable, value, expected) in [
        // With a valid value, only the missing options are reported.
        ("DQ_STATEMENT_TIMEOUT", "30s", "required arguments"),
        ("DQ_STATEMENT_TIMEOUT", "30000", "required arguments"),
        ("DQ_OLD_PAGES_MIB", "1G", "required arguments"),
        ("DQ_OLD_PAGES_MIB", "1K", "a whole number of MiB"),
        ("DQ_NETWORK_LATENCY_MS", "2h", "the maximum is 3600000 ms"),
    ] {
        let (_, text) = dq_server(["run"]).env(variable, value).outcome();
        assert_contains!(text, expected);
    }
}

/// An operator who knows only what `status` says.
struct Operator {
    servers: Vec<Server>,
    certificate: Files,
}

impl Operator {
    fn status(&self) -> String {
        let servers: Vec<&str> = self.servers.iter().map(Server::address).collect();
        let (servers, certificate) = (servers.join(","), self.certificate.arguments());
        let mut arguments = vec!["status", "--server", &servers];
        arguments.extend(certificate.iter().map(String::as_str));
        output(&arguments)
    }

    /// Waits until `status` says this, with anything in place of "…".
    #[track_caller]
    fn reads(&self, symptom: &str) {
        retry(TIMEOUT, || {
            let text = self.status();
            let mut rest = &*text;
            let says = symptom.split('…').all(|part| {
                let found = rest.split_once(part);
                rest = found.map_or("", |(_, behind)| behind);
                found.is_some()
            });
            says.then_some(()).ok_or(text)
        });
    }

    /// Waits until `status` wants nothing.
    #[track_caller]
    fn is_content(&self) {
        let is_well = |text: &String| {
            text.ends_with("\nHealthy. The cluster tolerates the loss of 1 voter.\n")
        };
        wait_until(TIMEOUT, || self.status(), is_well);
    }
}

#[test]
#[ignore = "needs root"]
fn each_symptom_has_a_way_out() {
    let disk = or_return!(SmallDisk::mount_or_skip("30g"));
    let directory = tempfile::tempdir().expect("a directory");
    let backups = directory.path().join("backups");
    fs::create_dir(&backups).expect("created");
    let authority = Authority::new();
    let issue = |id: u64, flaw| {
        let own = directory.path().join(id.to_string());
        authority.issue(&own, &["dq"], flaw)
    };
    let node = |id: u64, join: &[&str]| {
        let backups = backups.to_str().expect("text");
        let options = Options {
            parent_dir: (id == 3).then(|| disk.path().to_owned()),
            ..Options::with_roles(id).tls(&issue(id, Flaw::None))
        };
        let options = options.with(&[
            "--backup-every=1s",
            "--backup-changes-every=off",
            "--backup-to",
            backups,
        ]);
        start(Kind::Dq, options.with(join))
    };
    let first = node(1, &[]);
    let join = ["--join", first.address()];
    let others = [node(2, &join), node(3, &join)];
    let mut servers = vec![first];
    servers.extend(others);
    let mut operator = Operator {
        servers,
        certificate: issue(100, Flaw::None),
    };
    operator.is_content();

    operator.servers[1].kill().expect("killed");
    operator.reads("start node …");
    let stranger = Options {
        address: Some(operator.servers[1].address().to_owned()),
        ..Options::with_roles(1).tls(&issue(9, Flaw::None))
    };
    let stranger = start(Kind::Dq, stranger);
    operator.reads("its address leads to node …");
    drop(stranger);
    start_all(&mut operator.servers[1..2]);
    operator.is_content();
    kill_all(&mut operator.servers[1..3]);
    operator.reads("The cluster has no majority: start node …");
    start_all(&mut operator.servers[1..3]);
    operator.is_content();

    fs::remove_dir_all(&backups).expect("removed");
    fs::write(&backups, "").expect("written");
    operator.reads("the last backup failed");
    fs::remove_file(&backups).expect("removed");
    fs::create_dir(&backups).expect("created");
    operator.is_content();

    issue(2, Flaw::ExpiresIn(Duration::from_secs(20)));
    operator.reads("its certificate … expires in …");
    operator.reads("give node … a new certificate");
    issue(2, Flaw::None);
    operator.is_content();

    a_disk_becomes_full(&operator, &disk);
    // Only now is there a database, and its first backup claims the location.
    let owner = backups.join("dq-cluster");
    testutil::wait_for(TIMEOUT, "a backup", || owner.exists());
    two_disks_are_lost(&mut operator, &node);
    operator.reads("the last backup failed");
    fs::remove_file(owner).expect("removed");
    operator.is_content();

    let single = Options::default().tls(&issue(6, Flaw::None));
    operator.servers = vec![start(Kind::Dq, single.with(&["--insecure"]))];
    operator.reads("it still accepts connections without TLS");
    let config = Config::new().tls(operator.certificate.config());
    testutil::pool_with(config, &operator.servers, "db").run("CREATE TABLE t (a)");
    directory::restore(&operator.servers[0].data_dir(), &Default::default());
    operator.reads("has lost the data directory");
}

fn a_disk_becomes_full(operator: &Operator, disk: &SmallDisk) {
    disk.resize("64m");
    operator.reads("its disk has … free");
    let ballast = disk.path().join("ballast");
    fill(&ballast);
    let config = Config::new().tls(operator.certificate.config());
    let pool = testutil::pool_with(config, &operator.servers, "db");
    pool.run("CREATE TABLE t (a)");
    // Space that the node has set aside is used first.
    for _ in 0..20 {
        pool.run("INSERT INTO t VALUES (randomblob(1000000))");
    }
    operator.reads("the disk of node … is full");
    fs::remove_file(&ballast).expect("removed");
    disk.resize("30g");
    operator.is_content();
}

fn two_disks_are_lost(operator: &mut Operator, node: &dyn Fn(u64, &[&str]) -> Server) {
    kill_all(&mut operator.servers[1..3]);
    operator.reads("if the majority is permanently lost");
    operator.servers.truncate(1);
    let first = &mut operator.servers[0];
    first.stop().expect("it stops");
    let member = format!("{}={}", first.id(), first.address());
    let dir = first.data_dir();
    let dir = dir.to_str().expect("text");
    output(&["recover", dir, "--member", &member]);
    first.start_again().expect("it starts");
    let join = ["--join", first.address()];
    let new = [node(4, &join), node(5, &join)];
    operator.servers.extend(new);
}
