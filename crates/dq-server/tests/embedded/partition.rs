//! Cutting the nodes of a temporary cluster off.

#![cfg(target_os = "linux")]

use std::io::{ErrorKind as IoError, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dq_client::{ErrorKind, Outcome};
use dq_server::TemporaryCluster;

use crate::common::{TIMEOUT, execute};

const SUM: &str = "SELECT sum(n) FROM t";

#[test]
fn majority_goes_on_and_the_healed_node_catches_up() {
    let cluster = TemporaryCluster::start().unwrap();
    let old = cluster.leader().unwrap();
    let [alone, other] = [old, (old + 1) % 3].map(|index| cluster.node(index).unwrap());
    let (pool, reader) = (other.pool("d"), alone.reader("d").unwrap());
    execute(&pool, "CREATE TABLE t AS SELECT 1 AS n");
    cluster.heal(old).unwrap();
    for _ in 0..2 {
        cluster.cut_off(old).unwrap();
    }
    assert_ne!(cluster.leader().unwrap(), old);
    execute(&pool, "INSERT INTO t VALUES (10)");
    let stale = reader
        .timeout(Duration::from_millis(300))
        .query_one::<i64>(SUM, ());
    assert_eq!(stale.unwrap_err().kind(), ErrorKind::NoLeader);
    assert_eq!(reader.local().query_one::<i64>(SUM, ()).unwrap(), 1);

    cluster.heal(old).unwrap();
    assert_eq!(
        reader.timeout(TIMEOUT).query_one::<i64>(SUM, ()).unwrap(),
        11
    );
    assert_eq!(cluster.cut_off(3).unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn cut_outlasts_a_restart_and_two_leave_no_leader() {
    let cluster = TemporaryCluster::start().unwrap();
    cluster.cut_off(1).unwrap();
    cluster.kill(1).unwrap();
    let node = cluster.restart(1).unwrap();
    let unready = node.wait_ready(Duration::from_secs(1)).unwrap_err();
    assert_eq!(
        (unready.kind(), unready.outcome()),
        (ErrorKind::NoLeader, Outcome::NotDone)
    );
    cluster.cut_off(2).unwrap();
    assert_eq!(cluster.leader().unwrap_err().kind(), ErrorKind::NoLeader);
    cluster.heal(1).unwrap();
    node.wait_ready(TIMEOUT).unwrap();
}

/// A relay would acknowledge the bytes, and a closed socket would reset the connection.
#[test]
fn packets_are_lost_as_on_a_real_network() {
    let cluster = TemporaryCluster::start_with(1, |_, node| node).unwrap();
    let address = cluster.node(0).unwrap().address().parse().unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let limit = Duration::from_millis(300);
    (socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(limit))).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    cluster.cut_off(0).unwrap();
    stream.write_all(&[1]).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), IoError::TimedOut);
    let connect = || TcpStream::connect_timeout(&address, limit);
    assert_eq!(connect().unwrap_err().kind(), IoError::TimedOut);
    cluster.heal(0).unwrap();
    TcpStream::connect(address).unwrap();
}
