//! A node knows what it had synced, so damage to the end of its log, or an old copy of another node, loses no commit unnoticed.

use std::fs;

use dq_blackbox::assert_contains;
use dq_blackbox::directory;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, cluster, kill_all, lead_again, leader_of, pool, single, voters, wait_for_log,
    wait_until_current,
};

const MARK: &[u8] = b"the last row";

fn write_last_row(server: &Server) {
    pool([server], "db").run("INSERT INTO t VALUES ('the last ' || 'row')");
}

/// Applies `damage` to the open segment, from the last row on.
fn damage_last_row(server: &Server, damage: fn(&mut [u8])) {
    let files = directory::files(&server.data_dir()).into_iter();
    let mut open = files.filter(|(name, _)| name.starts_with("open-"));
    let found = open.find_map(|(name, content)| {
        let at = content.windows(MARK.len()).position(|it| it == MARK)?;
        Some((name, content, at))
    });
    let (name, mut content, at) = found.expect("the row is in the log");
    damage(&mut content[at..]);
    fs::write(server.data_dir().join(name), content).expect("it is written");
}

fn count(servers: &[Server]) -> i64 {
    pool(servers, "db").number("SELECT count(*) FROM t")
}

/// Returns three voters with one row, the leader first.
fn three() -> Vec<Server> {
    let mut servers = voters(&[Kind::Dq; 3], &Options::default().latency_ms(60));
    pool(&servers, "db").run("CREATE TABLE t AS SELECT 'first' AS v");
    servers.iter().for_each(wait_until_current);
    let leader = leader_of(&servers);
    servers.swap(0, leader);
    servers
}

#[test]
fn single_node_refuses_until_it_is_told_to_drop_the_damage() {
    let damages: [fn(&mut [u8]); 2] = [|rest| rest[0] ^= 1, |rest| rest.fill(0)];
    for damage in damages {
        let mut server = single(&[]);
        pool([&server], "db").run("CREATE TABLE t AS SELECT 'first' AS v");
        write_last_row(&server);
        server.kill().expect("it is killed");
        damage_last_row(&server, damage);
        let refusal = directory::is_refused(&mut server, "dq-synced");
        assert_contains!(refusal, "was synced up to entry", "--auto-recovery");

        server.set_arguments(vec!["--auto-recovery".to_owned()]);
        lead_again(&mut server);
        assert_eq!(count(&[server]), 1);
    }
}

#[test]
fn member_with_a_damaged_end_does_not_elect_one_that_lacks_the_commit() {
    let mut servers = three();
    servers[2].kill().expect("it is killed");
    write_last_row(&servers[0]);
    kill_all(&mut servers[..2]);
    damage_last_row(&servers[1], |rest| rest.fill(0));
    for server in &mut servers[1..] {
        server.start_again().expect("it starts");
    }
    let status = cluster(&servers[1..]).status_at(servers[1].address());
    assert!(status.expect("it responds").expect("dq").has_no_vote);

    servers[0].start_again().expect("it starts");
    assert_eq!(count(&servers), 2);
    wait_for_log(TIMEOUT, &servers[1], "the node votes again");
}

#[test]
fn member_keeps_its_commits_when_a_restored_machine_leads() {
    let mut servers = three();
    servers[2].kill().expect("it is killed");
    let image = directory::files(&servers[1].data_dir());
    (0..10).for_each(|_| write_last_row(&servers[0]));
    kill_all(&mut servers[..2]);
    directory::restore(&servers[1].data_dir(), &image);
    for server in &mut servers[1..] {
        server.start_again().expect("it starts");
    }
    assert_eq!(count(&servers[1..]), 1);

    // It may stop before it is seen to run.
    let _ = servers[0].start_again();
    wait_for_log(
        TIMEOUT,
        &servers[0],
        "contradicts this node's committed log",
    );
}
