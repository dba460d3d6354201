//! Real nodes with default settings notice a crashed leader by its connections. The simulator checks the durations.

use std::time::Duration;

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{Sql, TIMEOUT, leader_of, patient, pool_with, voters, wait_for};

/// Kills the leader of three, and returns whether a survivor has noticed that before its election timeout.
fn crash_is_detected(options: &Options, restarts_followers: bool) -> bool {
    let mut options = options.clone();
    options
        .environment
        .push(("RUST_LOG".into(), "info,dq_raft::driver=debug".into()));
    let mut servers = voters(&[Kind::Dq; 3], &options);
    pool_with(patient(), &servers, "db").run("CREATE TABLE t (n)");
    let leader = leader_of(&servers);
    let address = servers[leader].address().to_owned();
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        let (follower, mut earlier) = (&mut servers[follower], 0);
        if restarts_followers {
            follower.stop().expect("it stops");
            earlier = follower.log().len();
            follower.start_again().expect("it starts");
            follower.wait_leader(&address).expect("it follows");
        }
        if options.latency_ms.is_none() {
            wait_for(TIMEOUT, "a fast heartbeat arrives", || {
                follower.log()[earlier..].contains("the failure detector watches")
            });
        } else {
            // Nothing should arrive, so there is no event to wait for.
            std::thread::sleep(Duration::from_secs(1));
        }
    }
    servers.remove(leader).kill().expect("it can be killed");
    pool_with(patient(), &servers, "db").run("INSERT INTO t VALUES (1)");
    let mut logs = servers.iter().map(|server| server.log());
    logs.any(|log| log.contains("has closed its connections"))
}

#[test]
fn crash_is_detected_by_default() {
    assert!(crash_is_detected(&Options::default(), false));
}

#[test]
fn crash_is_detected_after_idle_followers_restart() {
    assert!(crash_is_detected(&Options::default(), true));
}

#[test]
fn latency_setting_turns_the_detector_off() {
    assert!(!crash_is_detected(
        &Options::default().latency_ms(50),
        false
    ));
}
