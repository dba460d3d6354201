//! Regression tests for bugs reported against C dqlite, run on dq. `UPSTREAM-BUGS.md` lists them.
//!
//! Each test is named after the correct behaviour and cites the reports. The nodes are real processes. Tests that need
//! partitions run them in network namespaces; see [`dq_blackbox::faults`].

mod statements;

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use dq_blackbox::faults::{self, Testbed};
use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::{self, Sql, StopOnDrop, TIMEOUT, kill_all, repeat_during, retry};
use dq_client::{MemStore, Member, Pool, Role, TxMode};

const DATABASE: &str = "app";

/// Runs a scenario on a separate thread, which stays in another network namespace, or reports that it is skipped.
fn in_networks(scenario: impl FnOnce() + Send) {
    needs!("sqlite3");
    faults::checked::in_networks_concurrently(&[Kind::Dq], scenario);
}

fn testbed(voters: usize, others: usize) -> Testbed {
    Testbed::start(voters, others, &["--roles", "off"], 1)
}

fn pool_of(addresses: &[String]) -> Pool {
    faults::connect(&faults::short_timeouts(), addresses, DATABASE)
}

/// Starts a cluster of voters with a table of ids.
fn testbed_with_table(voters: usize, others: usize) -> (Testbed, Pool) {
    let testbed = testbed(voters, others);
    let pool = pool_of(&testbed.addresses());
    pool.run_until_done("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY)");
    (testbed, pool)
}

/// Repeats a query until it is answered with a number.
#[track_caller]
fn ask(pool: &Pool, sql: &str) -> i64 {
    retry(TIMEOUT, || pool.query(sql, (), |row| row.get(0)))[0]
}

#[track_caller]
fn leader(testbed: &Testbed) -> usize {
    testbed.leader(TIMEOUT).expect("there is a leader")
}

#[track_caller]
fn wait_for_members(testbed: &Testbed, want: &[u64]) {
    retry(TIMEOUT, || {
        let members = testbed
            .cluster()
            .members()
            .map_err(|error| error.to_string())?;
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        let other = format!("{ids:?}, not {want:?}");
        (ids == want).then_some(()).ok_or(other)
    });
}

/// canonical/microk8s#5386: with one node of three powered off the others aborted transactions and
/// failed range reads until they were restarted, although they were a majority.
///
/// canonical/lxd#9891, canonical/go-dqlite#235: clients of a machine that vanished hung for minutes.
#[test]
fn a_node_without_power_stops_neither_writes_nor_reads_of_two() {
    in_networks(|| {
        let (testbed, pool) = testbed_with_table(3, 0);
        // First a follower, which no client needs to notice.
        let follower = (leader(&testbed) + 1) % 3;
        testbed.cut_from_all(follower);
        for id in 0..200 {
            pool.run_with("INSERT INTO t VALUES (?)", (id,));
            assert_eq!(ask(&pool, "SELECT count(*) FROM t"), id + 1);
        }
        testbed.heal();
        testbed.check_equal(DATABASE).expect("it catches up");
        // Then the leader, with open connections, which clients have to give up in time.
        let old = leader(&testbed);
        testbed.cut_from_all(old);
        pool.run_until_done("INSERT OR REPLACE INTO t VALUES (1000)");
        for id in 1001..1200 {
            pool.run_with("INSERT INTO t VALUES (?)", (id,));
        }
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 400);
        testbed.heal();
        testbed.check_equal(DATABASE).expect("it catches up");
        assert_ne!(leader(&testbed), old);
    });
}

/// canonical/raft#386: two leaders of one term, and stale reads; canonical/dqlite#258,
/// canonical/go-dqlite#207: a deposed leader kept serving reads.
#[test]
fn a_deposed_leader_gives_no_stale_reads() {
    for reads in ["quorum", "lease"] {
        in_networks(|| {
            let testbed = Testbed::start(3, 0, &["--roles", "off", "--reads", reads], 1);
            let pool = pool_of(&testbed.addresses());
            pool.run_until_done("CREATE TABLE IF NOT EXISTS t (value INTEGER)");
            pool.run_until_done("INSERT INTO t VALUES (0)");
            for round in 1..=5 {
                let old = leader(&testbed);
                // Clients that stay with the old leader in any case.
                let stay = [(); 4].map(|()| pool_of(&testbed.addresses()[old..=old]));
                let mut stay = stay.each_ref().map(|pool| pool.get().expect("it leads"));
                testbed.cut_from_nodes(old, true, round % 2 == 0);
                let pool = pool_of(&testbed.addresses_without(old));
                let done = AtomicI64::new(round - 1);
                let stop = AtomicBool::new(false);
                std::thread::scope(|scope| {
                    for session in &mut stay {
                        let (done, stop) = (&done, &stop);
                        scope.spawn(move || {
                            while !stop.load(Ordering::SeqCst) && !session.is_closed() {
                                let before = done.load(Ordering::SeqCst);
                                let read = session
                                    .query_row("SELECT value FROM t", (), |row| row.get::<i64>(0));
                                if let Ok(Some(value)) = read {
                                    assert!(value >= before, "{reads}: {value} after {before}");
                                }
                            }
                        });
                    }
                    let _stop = StopOnDrop(&stop);
                    pool.run_until_done(&format!("UPDATE t SET value = {round}"));
                    done.store(round, Ordering::SeqCst);
                    // A few more reads of the old leader's clients after that.
                    std::thread::sleep(Duration::from_millis(300));
                });
                testbed.heal();
                let value = ask(&pool_of(&testbed.addresses()), "SELECT value FROM t");
                assert_eq!(value, round);
            }
        });
    }
}

/// canonical/raft#250, canonical/raft#323: an uncommitted membership change could not be rolled back once a snapshot
/// had removed or included its entry, and the node failed an assertion.
///
/// canonical/dqlite#5: a snapshot could not be installed while a client had a transaction open.
#[test]
fn a_snapshot_takes_a_failed_membership_change_back() {
    in_networks(|| {
        let arguments = [
            "--roles=off",
            "--snapshot-threshold=20",
            "--snapshot-trailing=20",
        ];
        let mut testbed = Testbed::start(3, 1, &arguments, 1);
        let fourth = testbed.start_another();
        let pool = pool_of(&testbed.addresses()[..3]);
        pool.run_until_done("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, body BLOB)");
        let old = leader(&testbed);
        let there = pool_of(&[testbed.servers[old].address().to_owned()]);
        let mut session = there.get().expect("it leads");
        let mut transaction = session.begin(TxMode::Immediate).expect("it leads");
        transaction
            .execute("INSERT INTO t VALUES (-1, NULL)", ())
            .expect("not yet committed");

        testbed.cut_from_nodes(old, true, true);
        // It still believes that it is the leader, and appends the change, which can never commit.
        let fourth = &testbed.servers[fourth];
        let alone = there.cluster().timeout(Some(Duration::from_secs(2)));
        let result = alone.add(fourth.id(), fourth.address(), Role::Spare);
        assert!(result.is_err(), "no other node has agreed");

        let pool = pool_of(&testbed.addresses_without(old)[..2]);
        for id in 0..200 {
            pool.run_until_done(&format!(
                "INSERT OR REPLACE INTO t VALUES ({id}, randomblob(3000))"
            ));
        }
        testbed.heal();
        transaction
            .commit()
            .expect_err("its leader was deposed long ago");
        wait_for_members(&testbed, &[1, 2, 3]);
        // The fourth is not a member and has no such database.
        testbed.servers.truncate(3);
        testbed.check_equal(DATABASE).expect("it catches up");
        // The state on its disk is the same.
        testbed.kill(old);
        testbed.start_again(old);
        testbed.check_equal(DATABASE).expect("it catches up");
        wait_for_members(&testbed, &[1, 2, 3]);
        assert_eq!(ask(&pool, "SELECT count(*) FROM t WHERE id < 0"), 0);
    });
}

/// canonical/microk8s#2348, canonical/microk8s#2408, canonical/dqlite#323: a node was added, or
/// removed, while another was down, and the whole cluster went away.
#[test]
fn nodes_are_added_and_removed_while_another_is_down() {
    in_networks(|| {
        let (mut testbed, pool) = testbed_with_table(3, 1);
        let dead = (leader(&testbed) + 1) % 3;
        testbed.kill(dead);
        let fourth = testbed.start_another();
        testbed.add(fourth);
        pool.run("INSERT INTO t VALUES (1)");
        let id = testbed.servers[dead].id();
        testbed.cluster().remove(id).expect("it is removed");
        pool.run("INSERT INTO t VALUES (2)");
        let mut left: Vec<u64> = testbed.servers.iter().map(Server::id).collect();
        left.retain(|&other| other != id);
        wait_for_members(&testbed, &left);
        // The new one counts: without one of the old ones it is needed.
        let old = (0..3).find(|&node| node != dead && node != leader(&testbed));
        testbed.kill(old.expect("one is left"));
        pool.run_until_done("INSERT OR REPLACE INTO t VALUES (3)");
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 3);
    });
}

/// juju/juju#22988, canonical/microk8s#1197: a node was removed while it was down, came back believing that it was
/// still a member, and caused a split brain.
#[test]
fn a_member_removed_while_it_was_off_harms_no_cluster() {
    in_networks(|| {
        let (mut testbed, pool) = testbed_with_table(3, 0);
        let old = leader(&testbed);
        testbed.kill(old);
        pool.run_until_done("INSERT OR REPLACE INTO t VALUES (1)");
        let id = testbed.servers[old].id();
        retry(TIMEOUT, || testbed.cluster().remove(id));
        let now = leader(&testbed);
        testbed.start_again(old);
        // It asks for votes again and again, for several election timeouts; the leader stays, and
        // writes succeed.
        let end = Instant::now() + Duration::from_secs(2);
        let mut count = 1;
        while Instant::now() < end {
            count += 1;
            pool.run_with("INSERT INTO t VALUES (?)", (count,));
        }
        assert_eq!(leader(&testbed), now);
        // It does not lead and knows no leader, so no client gets anything from it.
        let there = faults::short_timeouts()
            .connect(MemStore::new([testbed.servers[old].address()]), DATABASE);
        if let Ok(there) = there {
            let rows = there.query("SELECT count(*) FROM t", (), |row| row.get::<i64>(0));
            assert_eq!(rows.expect("it was led to the leader"), [count]);
        }
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), count);
    });
}

/// juju/juju#15959, juju/juju#16129: a cluster was shrunk from three nodes to one, and the one that
/// was left had no quorum.
#[test]
fn cluster_keeps_working_after_shrinking_to_one_node() {
    in_networks(|| {
        let (mut testbed, pool) = testbed_with_table(3, 0);
        let last = leader(&testbed);
        for node in (0..3).filter(|&node| node != last) {
            let id = testbed.servers[node].id();
            testbed.cluster().remove(id).expect("it is removed");
            testbed.kill(node);
            pool.run_with("INSERT INTO t VALUES (?)", (id as i64,));
        }
        testbed.kill(last);
        testbed.start_again(last);
        pool.run_until_done("INSERT OR REPLACE INTO t VALUES (100)");
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 3);
    });
}

/// canonical/dqlite#192, canonical/dqlite#335: all nodes went down, or the leader was killed, and those
/// that came back never found a leader.
#[test]
fn two_of_three_nodes_find_a_leader_after_all_went_down() {
    in_networks(|| {
        let (mut testbed, pool) = testbed_with_table(3, 0);
        for id in 1..=3 {
            let old = leader(&testbed);
            kill_all(&mut testbed.servers);
            for node in (0..3).filter(|&node| node != old) {
                testbed.start_again(node);
            }
            pool.run_until_done(&format!("INSERT OR REPLACE INTO t VALUES ({id})"));
            assert_eq!(ask(&pool, "SELECT count(*) FROM t"), id);
            testbed.start_again(old);
            testbed.check_equal(DATABASE).expect("it catches up");
        }
    });
}

/// canonical/raft#279: two of four nodes were gone and the others tried to be elected, term after term;
/// one came back with an older term, all three had pre-votes for each other, and there was no leader.
#[test]
fn a_node_that_comes_back_with_an_older_term_helps_to_elect() {
    in_networks(|| {
        let (mut testbed, pool) = testbed_with_table(4, 0);
        let first = leader(&testbed);
        let follower = (first + 1) % 4;
        testbed.kill(follower);
        pool.run("INSERT INTO t VALUES (1)");
        testbed.kill(first);
        // Several election timeouts, in which two of four cannot elect a leader.
        std::thread::sleep(Duration::from_secs(2));
        assert_eq!(testbed.leader(Duration::ZERO), None);
        testbed.start_again(follower);
        pool.run_until_done("INSERT OR REPLACE INTO t VALUES (2)");
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 2);
    });
}

/// canonical/raft#203: a transfer failed when a heartbeat came at the wrong moment;
/// canonical/raft#302: after a promotion, a transfer and the end of the old leader, no further change
/// of the members was possible; canonical/dqlite#46: a row was not the one that its writer had been
/// told, after leadership had moved.
#[test]
fn transfers_under_writers_keep_every_acknowledged_row() {
    in_networks(|| {
        let testbed = testbed(3, 0);
        let pool = pool_of(&testbed.addresses());
        pool.run_until_done(
            "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY AUTOINCREMENT, token INTEGER)",
        );
        let next = &AtomicI64::new(1);
        let writers = [(); 4].map(|()| {
            let pool = pool_of(&testbed.addresses());
            move || {
                let token = next.fetch_add(1, Ordering::SeqCst);
                let done = pool.execute("INSERT INTO t (token) VALUES (?)", (token,));
                Some((done.ok()?.last_insert_id, token))
            }
        });
        let mut moved = 0;
        let outcomes = repeat_during(writers, || {
            for _ in 0..20 {
                let Some(now) = testbed.leader(TIMEOUT) else {
                    break;
                };
                let to = &testbed.servers[(now + 1) % 3];
                // The promotion that must not be left hanging by the transfer after it.
                let third = testbed.servers[(now + 2) % 3].id();
                let cluster = testbed.cluster();
                // It may be applied even though the client gets an error.
                let _ = cluster.assign(third, Role::Standby);
                let is_voter = |members: Vec<Member>| {
                    let mut voters = members.iter().filter(|m| m.role == Role::Voter);
                    voters.any(|m| m.id == third)
                };
                retry(TIMEOUT, || match cluster.assign(third, Role::Voter) {
                    Err(_) if cluster.members().is_ok_and(is_voter) => Ok(()),
                    promoted => promoted,
                });
                if cluster.transfer(Some(to.id())).is_ok() {
                    moved += 1;
                }
            }
        });
        assert!(moved >= 15, "only {moved} of 20 transfers were done");
        let members = testbed.cluster().members().expect("there is a leader");
        assert!(members.iter().all(|member| member.role == Role::Voter));
        // Use a pool that retries, since the other one is connected to a node that may no longer be the leader.
        let long_timeout_pool = testutil::pool(&testbed.servers, DATABASE);
        let rows: Vec<(i64, i64)> = long_timeout_pool.rows("SELECT id, token FROM t ORDER BY id");
        let outcomes: Vec<(i64, i64)> = outcomes.into_iter().flatten().collect();
        assert!(!outcomes.is_empty());
        for pair in outcomes {
            assert!(rows.binary_search(&pair).is_ok(), "{pair:?} is not there");
        }
        testbed.check_equal(DATABASE).expect("they agree");
    });
}

/// canonical/microk8s#5352: connections to one node were blocked for a while, and when they were not
/// any more it stayed sluggish until it was restarted.
#[test]
fn a_node_that_was_cut_off_for_a_while_serves_as_before() {
    in_networks(|| {
        let (testbed, pool) = testbed_with_table(3, 0);
        let node = (leader(&testbed) + 1) % 3;
        testbed.cut_from_nodes(node, false, true);
        testbed.network.set(0, node + 1, faults::CUT);
        for id in 0..100 {
            pool.run_until_done(&format!("INSERT OR REPLACE INTO t VALUES ({id})"));
        }
        testbed.heal();
        testbed.check_equal(DATABASE).expect("it catches up");
        testbed.lead(node);
        for id in 100..200 {
            pool.run_until_done(&format!("INSERT OR REPLACE INTO t VALUES ({id})"));
        }
        assert_eq!(ask(&pool, "SELECT count(*) FROM t"), 200);
    });
}

/// Keeps the table correct: each test in it has to exist.
#[test]
fn each_test_that_the_table_names_exists() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let table =
        std::fs::read_to_string(root.join("compat-tests/UPSTREAM-BUGS.md")).expect("it is there");
    let files = ["compat-tests/tests", "crates"]
        .map(|location| dq_blackbox::restored::files(&root.join(location)));
    let files = files.iter().flat_map(|files| files.values());
    let sources = files.filter(|path| path.extension().is_some_and(|end| end == "rs"));
    let read = |path| std::fs::read_to_string(path).expect("it can be read");
    let sources: String = sources.map(read).collect();
    let tests: std::collections::BTreeSet<&str> = sources
        .split("#[test]\n")
        .skip(1)
        .filter_map(|test| test.split_once("fn ")?.1.split('(').next())
        .collect();
    let names: Vec<&str> = table
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|text| text.matches('_').count() > 2)
        .collect();
    assert!(names.len() > 30, "{names:?}");
    for name in names {
        assert!(tests.contains(name), "there is no test {name}");
    }
}
