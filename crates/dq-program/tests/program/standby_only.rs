//! `--standby-only` and `--weight`: who gets a vote, and who leads.

use dq_blackbox::assert_contains;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, cluster, joined, leader_of, pool, start, wait_for, wait_for_log, wait_for_voters,
    wait_until,
};
use dq_client::Role;

const CAP: &str = "--standby-only";

fn ask(servers: &[Server], command: &[&str]) -> (Option<i32>, String) {
    let all = Vec::from_iter(servers.iter().map(Server::address)).join(",");
    dq_server(command).args(["--server", &all]).ends()
}

fn join(servers: &mut Vec<Server>, options: Options) {
    servers.push(start(
        Kind::Dq,
        options.with(&["--join", servers[0].address()]),
    ));
    let (code, text) = ask(servers, &["status", "--wait", "100"]);
    assert_eq!(code, Some(0), "{text}");
}

fn roles(servers: &[Server]) -> Vec<Role> {
    let members = cluster(servers).members().unwrap_or_default();
    members.iter().map(|it| it.role).collect()
}

#[test]
fn capped_node_never_votes_and_stays_capped_while_it_is_down() {
    let mut servers = joined((1..=3).map(Options::with_roles));
    join(
        &mut servers,
        Options::with_roles(4).with(&[CAP, "--failure-domain", "7"]),
    );
    for command in [
        &["member", "role", "4", "voter"][..],
        &["member", "lead", "4"],
    ] {
        let (code, text) = ask(&servers, command);
        assert_ne!(code, Some(0));
        assert_contains!(text, "capped at standby", CAP);
    }
    for at in 0..3 {
        servers[at].stop().expect("it stops");
        pool(&servers, "db").run_until_done("CREATE TABLE IF NOT EXISTS t (n)");
        assert_eq!(
            roles(&servers),
            [Role::Voter, Role::Voter, Role::Voter, Role::Standby]
        );
        servers[at].start_again().expect("it starts");
        assert_eq!(ask(&servers, &["status", "--wait", "100"]).0, Some(0));
    }
    assert!(!servers[3].log().contains("has a vote"));

    servers[3].kill().expect("it is killed");
    wait_for(TIMEOUT, "another leader", || {
        cluster(&servers).transfer(None).is_ok()
    });
    assert_contains!(
        ask(&servers, &["status", "--json"]).1,
        r#""role":"standby","standby_only":true"#
    );
    assert_contains!(
        ask(&servers, &["member", "role", "4", "voter"]).1,
        "capped at standby"
    );
}

#[test]
fn capped_node_gets_the_data_with_manual_roles_and_counts_towards_no_target() {
    let mut manual = vec![start(Kind::Dq, Options::quick(1))];
    join(&mut manual, Options::quick(2).with(&[CAP]));
    wait_until(
        TIMEOUT,
        || roles(&manual),
        |it| it == &[Role::Voter, Role::Standby],
    );
    wait_for(TIMEOUT, "the cap is known", || {
        cluster(&manual)
            .status_at(manual[0].address())
            .is_ok_and(|it| it.is_some_and(|it| it.report.capped == [2]))
    });
    let error = cluster(&manual)
        .assign(2, Role::Voter)
        .expect_err("it is capped");
    assert_contains!(error, "capped at standby");
    assert_contains!(
        ask(&manual, &["member", "remove", "1"]).1,
        "the others are capped"
    );

    let mut pair = joined((1..=2).map(Options::with_roles));
    join(&mut pair, Options::with_roles(3).with(&[CAP]));
    wait_until(
        TIMEOUT,
        || roles(&pair),
        |it| it == &[Role::Voter, Role::Standby, Role::Standby],
    );
}

#[test]
fn voter_that_gets_the_cap_keeps_its_vote_until_another_takes_it() {
    let mut servers = joined((1..=3).map(Options::with_roles));
    servers[2].stop().expect("it stops");
    servers[2].set_arguments(vec![CAP.to_owned()]);
    servers[2].start_again().expect("it starts");
    wait_for_log(TIMEOUT, &servers[2], "has a vote from before the cap");
    assert_contains!(
        ask(&servers, &["status", "--wait", "100"]).1,
        "keeps its vote"
    );
    wait_for_voters(&servers, &[1, 2, 3]);
    join(&mut servers, Options::with_roles(4));
    wait_until(
        TIMEOUT,
        || roles(&servers),
        |it| it == &[Role::Voter, Role::Voter, Role::Standby, Role::Voter],
    );
}

#[test]
fn capped_node_founds_no_cluster() {
    for options in [&[][..], &["--id", "1"]] {
        let (dir, address) = (
            tempfile::tempdir().expect("a directory"),
            free_address().expect("a port"),
        );
        let mut run = dq_server(["run", CAP, "--address", &address, "--dir"]);
        run.arg(dir.path())
            .args(options)
            .fails_with("cannot start a cluster");
    }
}

#[test]
fn heavy_leader_hands_over_and_becomes_a_standby() {
    let weighing = |id, weight| Options::with_roles(id).with(&["--weight", weight]);
    let mut servers = joined([weighing(1, "9"), weighing(2, "5"), weighing(3, "0")]);
    join(&mut servers, weighing(4, "5"));
    wait_until(
        TIMEOUT,
        || roles(&servers),
        |it| it == &[Role::Standby, Role::Voter, Role::Voter, Role::Voter],
    );
    assert_ne!(leader_of(&servers), 0);
}

#[test]
fn vote_of_a_pair_moves_both_ways_and_waits_for_a_long_write() {
    let servers = joined([1, 2].map(|id| Options::with_roles(id).with(&["--weight", "5"])));
    let weigh = |at: usize, weight| {
        cluster(&servers)
            .set_weight(servers[at].address(), weight)
            .expect("it is set")
    };
    let mut db = pool(&servers, "db").get().expect("a connection");
    db.execute_batch("BEGIN IMMEDIATE; CREATE TABLE t (n)")
        .expect("it begins");
    // A write counts as long after a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    weigh(1, 1);
    wait_for_voters(&servers, &[1, 2]);
    std::thread::sleep(std::time::Duration::from_secs(3));
    db.execute("COMMIT", ()).expect("it has kept its leader");
    wait_for_voters(&servers, &[2]);
    weigh(0, 0);
    wait_for_voters(&servers, &[1]);
}
