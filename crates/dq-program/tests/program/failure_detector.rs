//! Real nodes with default settings notice a crashed leader by its connections. The simulator checks the durations.

use std::time::Duration;

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{Sql, leader_of, patient, pool_with, voters};

/// Kills the leader of three, and returns whether a survivor has noticed that before its election timeout.
fn crash_is_detected(options: &Options, restarts_followers: bool) -> bool {
    let mut servers = voters(&[Kind::Dq; 3], options);
    pool_with(patient(), &servers, "db").run("CREATE TABLE t (n)");
    let leader = leader_of(&servers);
    if restarts_followers {
        for follower in [(leader + 1) % 3, (leader + 2) % 3] {
            let address = servers[leader].address().to_owned();
            servers[follower].stop().expect("it stops");
            servers[follower].start_again().expect("it starts");
            servers[follower].wait_leader(&address).expect("it follows");
        }
    }
    // Nothing shows from outside that the voters have received a fast heartbeat.
    std::thread::sleep(Duration::from_secs(2));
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
