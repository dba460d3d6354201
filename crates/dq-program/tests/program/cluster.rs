//! Clusters of real processes: members come and go, leaders die, and no acknowledged write is lost.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server, find_in_path_or_skip, probe_leader};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, add_voters, cluster, fails_with, joined, kill_all, leader_of, patient, pool_with,
    repeat_during, retry, start, start_all, start_as, voters, wait_for, wait_for_log,
    wait_for_voters, wait_until,
};
use dq_blackbox::{directory, needs};
use dq_client::{Cluster, Config, Member, Outcome, Pool, Role};

fn pool(servers: &[Server]) -> Pool {
    pool_with(patient(), servers, "cluster")
}

/// Writes a row, retrying until it is acknowledged or its outcome is unknown. Returns its token if it was acknowledged.
fn write(pool: &Pool, token: i64) -> Option<i64> {
    retry(TIMEOUT, || {
        match pool.execute("INSERT INTO t VALUES (?)", (token,)) {
            Ok(_) => Ok(Some(token)),
            Err(error) if error.outcome() == Outcome::Unknown => Ok(None),
            Err(error) => Err(error),
        }
    })
}

fn tokens(pool: &Pool) -> BTreeSet<i64> {
    BTreeSet::from_iter(pool.rows("SELECT token FROM t"))
}

/// Writes, kills the leader, writes again and restarts it, round after round. No acknowledged row
/// may be missing, and in the end all dq nodes have the same pages.
fn leaders_die(kinds: &[Kind], rounds: usize) {
    needs!(kinds);
    let mut servers = voters(kinds, &Options::quick(1));
    let pool = pool(&servers);
    pool.run("CREATE TABLE t (token INTEGER PRIMARY KEY)");
    let mut acked = BTreeSet::new();
    let mut writes = (1..).map(|token| write(&pool, token));
    for round in 0..rounds {
        acked.extend(writes.by_ref().take(50).flatten());
        let leader = leader_of(&servers);
        servers[leader].kill().expect("it can be killed");
        acked.extend(writes.by_ref().take(50).flatten());
        servers[leader].start_again().expect("it starts again");
        let lost: Vec<_> = acked.difference(&tokens(&pool)).copied().collect();
        assert!(lost.is_empty(), "round {round}: lost {lost:?}");
    }
    let members = cluster(&servers).members().expect("they can be listed");
    assert!(
        members.iter().all(|member| member.role == Role::Voter),
        "{members:?}"
    );
    // C dqlite 1.11.1 dumps its last checkpoint plus a WAL, which cannot be compared byte by byte. Those nodes keep
    // running, because a restarted node needs a leader to learn the commit index.
    let is_dq = |server: &Server| server.kind() == Kind::Dq;
    let (ours, _others): (Vec<_>, Vec<_>) = servers.into_iter().partition(is_dq);
    wait_equal(&ours);
}

#[test]
fn failover_loses_no_writes_with_three_nodes() {
    leaders_die(&[Kind::Dq; 3], 4);
}

#[test]
fn failover_loses_no_writes_with_five_nodes() {
    leaders_die(&[Kind::Dq; 5], 2);
}

#[test]
fn each_node_serves_clients_that_only_read() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    let writer = pool(&servers);
    writer.run("CREATE TABLE t (token INTEGER PRIMARY KEY)");
    // Each has one connection, to one node.
    let connect = |server| pool_with(Config::new().read_only().pool_size(1), [server], "cluster");
    let nearby: Vec<Pool> = servers.iter().map(connect).collect();
    let mut acked = BTreeSet::new();
    for token in 0..60 {
        acked.extend(write(&writer, token));
        let reader = &nearby[token as usize % 3];
        assert!(tokens(reader).is_superset(&acked), "after {token}");
    }
    for reader in &nearby {
        fails_with(8, reader.execute("DELETE FROM t", ()));
        let mut session = reader.get().expect("it is there");
        session.execute_batch("BEGIN").expect("begun");
        let count = "SELECT count(*) FROM t";
        let before: i64 = session.query_one(count, ()).expect("read");
        acked.extend(write(&writer, 1000 + before));
        let again: i64 = session.query_one(count, ()).expect("read");
        assert_eq!(again, before, "a transaction reads one moment");
        session.execute_batch("COMMIT").expect("ended");
        let after: i64 = session.query_one(count, ()).expect("read");
        assert_eq!(after, before + 1);
    }

    // Their sessions outlive a leadership.
    let leader = leader_of(&servers);
    let other = (leader + 1) % 3;
    let mut session = nearby[other].get().expect("it is there");
    servers[leader].kill().expect("killed");
    acked.extend(write(&writer, 2000));
    let count = retry(TIMEOUT, || {
        session.query_one::<i64>("SELECT count(*) FROM t", ())
    });
    assert_eq!(count, acked.len() as i64);
}

#[test]
#[ignore = "needs C dqlite"]
fn failover_loses_no_writes_in_mixed_clusters() {
    leaders_die(&[Kind::Dq, Kind::C, Kind::C], 3);
    leaders_die(&[Kind::C, Kind::Dq, Kind::Dq], 3);
}

/// A client that is told there is no leader backs off for much longer than a transfer takes.
#[test]
fn clients_learn_the_next_leader_during_a_transfer() {
    const ENOUGH: Duration = Duration::from_millis(200);
    // With short timeouts, a busy machine causes an election, in which a node rightly knows no leader.
    let servers = voters(&[Kind::Dq; 3], &Options::default().latency_ms(1000));
    for _ in 0..10 {
        let before = leader_of(&servers);
        let after = &servers[(before + 1) % servers.len()];
        let asked = AtomicBool::new(false);
        let ask = || {
            let since = Instant::now();
            let name = probe_leader(servers[before].address()).expect("it answers");
            asked.store(true, Ordering::SeqCst);
            (name, since.elapsed())
        };
        let named = repeat_during([ask], || {
            while !asked.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
            if let Err(error) = cluster(&servers).transfer(Some(after.id())) {
                // The client stops waiting for a stalled node once that has been replaced.
                assert_eq!(
                    error.kind(),
                    dq_client::ErrorKind::LeadershipLost,
                    "{error}"
                );
            }
        });
        for (name, took) in named {
            assert!(
                !name.is_empty() || took >= ENOUGH,
                "told of no leader after {took:?}"
            );
        }
        after.wait_leader(after.address()).expect("it leads");
    }
}

/// Waits until the members from 1 on have these roles.
fn wait_roles(cluster: &Cluster<'_>, roles: [Role; 4]) {
    let members = || cluster.members().unwrap_or_default();
    wait_until(TIMEOUT, members, |members| {
        members.iter().map(|m| (m.id, m.role)).eq((1..).zip(roles))
    });
}

/// Starts four nodes with automatic roles, and waits until the last is the standby.
pub(crate) fn with_a_standby() -> Vec<Server> {
    let mut servers = vec![start(Kind::Dq, Options::with_roles(1))];
    let first = servers[0].address().to_owned();
    for id in 2..=4 {
        let options = Options::with_roles(id).with(&["--join", &first]);
        servers.push(start(Kind::Dq, options));
        // One after the other, so that the roles do not depend on the order of arrival.
        let cluster = cluster(&servers);
        let count = || cluster.members().unwrap_or_default().len();
        wait_for(TIMEOUT, "the node joins", || count() >= servers.len());
    }
    let voter = Role::Voter;
    wait_roles(&cluster(&servers), [voter, voter, voter, Role::Standby]);
    servers
}

#[test]
fn roles_are_assigned_and_a_dead_voter_is_replaced() {
    let mut servers = with_a_standby();
    let (cluster, voter) = (cluster(&servers), Role::Voter);
    servers[2].kill().expect("it can be killed");
    wait_roles(&cluster, [voter, voter, Role::Spare, voter]);

    // A clean stop transfers leadership, and the cluster continues.
    servers[0].stop().expect("it stops");
    pool(&servers).run("CREATE TABLE t (token INTEGER PRIMARY KEY)");
}

#[test]
fn lagging_members_get_a_snapshot() {
    let options = Options::quick(1).with(&["--snapshot-threshold=20", "--snapshot-trailing=20"]);
    let start = |id| start_as(id, &options);
    let mut servers: Vec<Server> = (1..=3).map(start).collect();
    let pool = pool(&servers);
    pool.run("CREATE TABLE t (token INTEGER PRIMARY KEY, body BLOB)");
    let fill = |from: i64| {
        for token in from..from + 120 {
            pool.run_with("INSERT INTO t VALUES (?, randomblob(3000))", (token,));
        }
    };
    // The log is compacted past the last entries of these two.
    fill(0);
    add_voters(&cluster(&servers), &servers[1..]);
    // And past the last entry that this one had when it was killed.
    servers[2].kill().expect("it can be killed");
    fill(1000);
    servers[2].start_again().expect("it starts again");
    wait_equal(&servers);
    // The received data is on their disks too.
    kill_all(&mut servers);
    start_all(&mut servers);
    wait_equal(&servers);
    assert_eq!(pool.number("SELECT count(*) FROM t"), 240);
}

#[test]
fn returning_member_catches_up_from_the_log_on_disk() {
    let options = Options::quick(1).with(&["--log-memory-kib", "256"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    let pool = pool(&servers);
    pool.run("CREATE TABLE t (token INTEGER PRIMARY KEY, body BLOB)");
    let away = (leader_of(&servers) + 1) % 3;
    servers[away].kill().expect("it can be killed");
    // Three segments, of which the leader keeps a quarter of a MiB in memory, and no snapshot is due.
    for token in 0..180 {
        pool.run_with("INSERT INTO t VALUES (?, randomblob(100000))", (token,));
    }
    servers[away].start_again().expect("it starts again");
    wait_equal(&servers);
    for server in &servers {
        let log = server.log();
        assert!(!log.contains("arrived"), "a snapshot was sent: {log}");
        assert!(!log.contains("cannot be read"), "{log}");
    }
}

/// Waits until all these nodes have the same pages.
fn wait_equal(servers: &[Server]) {
    let cluster = cluster(servers);
    wait_for(TIMEOUT, "the nodes have the same pages", || {
        // A node that has just been started may not have the database yet.
        let dump = |server: &Server| cluster.dump_from(server.address(), "cluster").ok();
        let dumps = servers
            .iter()
            .map(|server| Some(dump(server)?[0].data.clone()));
        let dumps: Vec<_> = dumps.collect();
        dumps[0].is_some() && dumps.iter().all(|dump| *dump == dumps[0])
    });
}

/// Runs writers concurrently with `act`, then checks that no acknowledged row is missing.
fn under_writers(servers: &mut Vec<Server>, act: impl FnOnce(&mut Vec<Server>)) {
    const WRITERS: i64 = 4;
    pool(servers).run("CREATE TABLE t (token INTEGER PRIMARY KEY)");
    let mut writers: Vec<Box<dyn FnMut() -> Option<i64> + Send>> = Vec::new();
    for mut token in 0..WRITERS {
        let pool = pool(servers);
        writers.push(Box::new(move || {
            token += WRITERS;
            write(&pool, token)
        }));
    }
    // The stock shell as well, a process for each row, without state from earlier rows.
    if let Some(shell) = find_in_path_or_skip("dqlite") {
        let addresses: Vec<&str> = servers.iter().map(Server::address).collect();
        let (addresses, mut token) = (addresses.join(","), 0);
        writers.push(Box::new(move || {
            token -= 1;
            let insert = format!("INSERT INTO t VALUES ({token})");
            // It gives up by itself after some seconds without a leader.
            let arguments = ["-s", &addresses, "cluster", &insert];
            let (succeeds, _) = Command::new(&shell).args(arguments).outcome();
            succeeds.then_some(token)
        }));
    }
    let acked = repeat_during(writers, || act(servers));
    let acked: BTreeSet<i64> = acked.into_iter().flatten().collect();
    assert!(!acked.is_empty());
    let lost: Vec<_> = acked.difference(&tokens(&pool(servers))).copied().collect();
    assert!(lost.is_empty(), "lost {lost:?}");
}

#[test]
#[ignore = "needs the dqlite shell"]
fn a_cluster_grows_to_seven_and_shrinks_to_one_under_writers() {
    let start = |id| start(Kind::Dq, Options::quick(id));
    let mut servers: Vec<Server> = (1..=7).map(start).collect();
    under_writers(&mut servers, |servers| {
        let cluster = cluster(&*servers);
        add_voters(&cluster, &servers[1..]);
        // The first ones are removed, so that leaders are among them.
        for server in &servers[..6] {
            retry(TIMEOUT, || {
                cluster.remove(server.id()).or_else(|error| {
                    let is_gone = |m: Vec<Member>| m.iter().all(|m| m.id != server.id());
                    let gone = cluster.members().is_ok_and(is_gone);
                    gone.then_some(()).ok_or(error)
                })
            });
        }
    });
    let members = cluster(&servers).members().expect("they can be listed");
    assert!(members.iter().map(|m| m.id).eq([7]), "{members:?}");
}

#[test]
#[ignore = "needs the dqlite shell"]
fn paused_leaders_and_followers_lose_no_acknowledged_write() {
    let mut servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    under_writers(&mut servers, |servers| {
        for round in 0..4 {
            // The leader and a follower in turn.
            let victim = (leader_of(servers) + round % 2) % 3;
            servers[victim].pause().expect("it can be paused");
            // Well beyond the election timeout of 300 ms.
            std::thread::sleep(Duration::from_millis(1500));
            servers[victim].resume().expect("it resumes");
        }
    });
    wait_equal(&servers);
}

#[test]
fn voters_spread_across_failure_domains_by_weight() {
    let places = [("1", "0"), ("1", "9"), ("2", "0"), ("2", "0"), ("3", "0")];
    let options = (1..).zip(places).map(|(id, (domain, weight))| {
        Options::stock(id).with(&["--failure-domain", domain, "--weight", weight])
    });
    let mut servers = joined(options);
    wait_for_voters(&servers, &[1, 3, 5]);
    let described = cluster(&servers).describe(servers[1].address());
    assert_eq!(described.expect("it responds").weight, 9);
    kill_all(&mut servers[..2]);
    pool(&servers).run_until_done("CREATE TABLE IF NOT EXISTS t (a)");
}

#[test]
fn demoted_member_is_promoted_only_as_the_last_candidate() {
    let mut servers = joined((1..=4).map(Options::stock));
    // Node 1 leads, so its successor has to know of the demotion.
    cluster(&servers).assign(1, Role::Standby).expect("demoted");
    wait_for_voters(&servers, &[2, 3, 4]);
    servers[3].kill().expect("killed");
    wait_for_voters(&servers, &[1, 2, 3]);
}

#[test]
fn follower_stops_if_the_majority_was_restored_from_older_copies() {
    let options = Options::default().with(&["--snapshot-threshold", "8"]);
    let mut servers = voters(&[Kind::Dq; 3], &options);
    let pool = pool(&servers);
    pool.run("CREATE TABLE t (token)");
    let copies = [0, 1].map(|at| {
        servers[at].pause().expect("paused");
        let files = directory::files(&servers[at].data_dir());
        servers[at].resume().expect("resumed");
        files
    });
    for token in 0..100 {
        write(&pool, token);
    }
    wait_for(TIMEOUT, "snapshots", || {
        directory::snapshots(&servers[2].data_dir()).len() > 1
    });
    kill_all(&mut servers);
    for (server, files) in servers.iter().zip(&copies) {
        directory::restore(&server.data_dir(), files);
    }
    start_all(&mut servers[..2]);
    pool.run_until_done("DELETE FROM t");
    // It may stop before it has responded to anything.
    let _ = servers[2].start_again();
    wait_for_log(
        TIMEOUT,
        &servers[2],
        "contradicts this node's committed log",
    );
    wait_for(TIMEOUT, "its exit", || servers[2].probe_leader().is_err());
    servers[2].kill().expect("it has gone");
    let (is_intact, report) = directory::check(&servers[2]);
    assert!(is_intact, "{report}");
}
